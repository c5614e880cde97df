"""Groups rewind when a log has lost records, and only then."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec
import pytest

from ringlog.broker.groups.ack_handler import HIGH_WATERMARK_WAIT_MS
from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.dead_letters.writer import MAX_BACKOFF_MS
from ringlog.broker.groups.log import GroupLog
from ringlog.broker.groups.log_ends import BRIEF_WAIT_MS, Key, LatestEnd, LatestEnds, LogEndTracker
from ringlog.broker.groups.state.commands import (
    Command,
    OffsetCommitted,
    Settled,
    decode_commands,
    encode_commands,
)
from ringlog.broker.groups.state.ledger import CopySequence, Ledger
from ringlog.client.errors import BrokerStopping, Busy, FencedMember, UnknownMember, error_from
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.leader_epochs import EpochOffsets
from ringlog.client.protocol.replicas import WatchEndsRequest
from tests.unit.broker.core_bench import FakeReply
from tests.unit.broker.groups import ledger_driver
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    LoopbackClient,
    ScriptedMember,
    committed,
    described,
    fill,
    group_broker,
    nack,
    records_of,
    restart_after_crash,
)

OLD = ((1, 20),)
"""The epoch and end offset that a member read before the crash."""

DLQ = f"{TOPIC}.{GROUP}.dlq"


class TruncationScenario:
    """A log with 20 records in epoch 1, only 10 of them flushed, and a member reading it."""

    def __init__(self, mode: str = "ordered", *, policy: str = "os") -> None:
        self.bench, self.client, self.uuid = group_broker(1)
        fill(self.bench, 10)
        self.bench.alter(TOPIC, **{"flush.policy": policy})
        fill(self.bench, 10)
        self.user = ScriptedMember(self.bench)
        self.user.join(group_mode=mode)
        self.user.begin()

    def power_cut(self, new: int = 25, client: LoopbackClient | None = None) -> None:
        """Simulate a power failure, restart the broker and produce new records."""
        self.client = client or LoopbackClient()
        self.bench = self.user.bench = restart_after_crash(self.bench, self.client)
        fill(self.bench, new)
        self.bench.advance(100)

    def leave(self) -> None:
        self.user.heartbeat(epoch=g.LEAVING)

    def join(self) -> None:
        self.user.join()
        self.bench.advance(100)
        self.user.heartbeat()

    def ack(self, acked: list[int], read: EpochOffsets) -> FakeReply:
        row = g.SettlePartition(self.uuid, 0, acked, [], 0, read=read)
        return self._ask(m.ApiKey.SETTLE, g.SettleRequest(GROUP, "m", self.user.epoch, [row]))

    def commit(self, offset: int, read: EpochOffsets = ()) -> FakeReply:
        row = g.CommitPartition(TOPIC, self.uuid, 0, offset, read=read)
        body = g.CommitOffsetsRequest(GROUP, "m", self.user.epoch, [row])
        return self._ask(m.ApiKey.COMMIT_OFFSETS, body)

    def _ask(self, api: m.ApiKey, body: m.Message) -> FakeReply:
        reply = self.bench.send(api, body)
        self.bench.settle()
        return reply

    @property
    def progress(self) -> tuple[int, int]:
        """The partition's (committed offset, rewound count)."""
        (row,) = described(self.bench).partitions
        return row.committed, row.rewound

    def granted(self) -> g.LedgerView | None:
        """Return the ledger in the member's next grant, or None if it gets no new grant."""
        before = self.user.epoch
        self.user.heartbeat()
        return self.user.held[self.uuid, 0].ledger if self.user.epoch > before else None


def client_failing(kind: type[m.Message], client: LoopbackClient | None = None) -> LoopbackClient:
    """Return an internal client that fails requests of the given type."""
    client = client or LoopbackClient()
    client.refuse = lambda body: Busy("later") if isinstance(body, kind) else None
    return client


def hold_back(
    monkeypatch: pytest.MonkeyPatch, client: LoopbackClient, kind: type[m.Message]
) -> list[Callable[[], None]]:
    """Delay the first response to this request type until the returned callback is called."""
    ask = client.request
    late: list[Callable[[], None]] = []
    held: list[m.Message] = []

    def slowly(*asked: Any, **named: Any) -> None:
        if isinstance(asked[1], kind) and not held:
            held.append(asked[1])
            on_done = named["on_done"]
            named["on_done"] = lambda answer: late.append(lambda: on_done(answer))
        ask(*asked, **named)

    monkeypatch.setattr(client, "request", slowly)
    return late


def refuse(monkeypatch: pytest.MonkeyPatch, kind: type[Command]) -> None:
    """Make appends of the given command type fail."""
    change = CoordinatorContext.change

    def unless(context: CoordinatorContext, group_id: str, commands: Sequence[Command]) -> None:
        if any(isinstance(one, kind) for one in commands):
            raise Busy("too much waits for its commit")
        change(context, group_id, commands)

    monkeypatch.setattr(CoordinatorContext, "change", unless)


@pytest.mark.parametrize("new", [3, 10, 25])
def test_idle_group_rewinds_to_the_first_new_record(
    new: int, caplog: pytest.LogCaptureFixture
) -> None:
    lives = TruncationScenario()
    lives.user.settle(lives.uuid, [0, 20])
    lives.leave()
    lives.power_cut(new)
    lives.power_cut(1)  # the truncation is now two epochs old
    lives.join()
    assert lives.progress == (10, 10)
    assert "orders-0 has lost its records from offset 10 on" in caplog.text


def test_group_rewinds_when_another_group_already_watches_the_partition() -> None:
    lives = TruncationScenario()
    lives.user.settle(lives.uuid, [0, 20])
    lives.leave()
    lives.power_cut()
    ScriptedMember(lives.bench, "other", "others").join()
    lives.bench.advance(100)
    lives.join()
    assert lives.progress == (10, 10)


def test_owner_gets_a_new_grant_with_the_state_below_the_truncation() -> None:
    lives = TruncationScenario()
    lives.user.settle(lives.uuid, [0, 4, 5, 15], [nack(4, 1), nack(15, 1)])
    lives.power_cut()
    ledger = lives.granted()
    assert ledger is not None
    assert (ledger.committed, ledger.settled) == (4, [5, 10])
    assert [(one.start, one.attempt) for one in ledger.retries] == [(4, 2)]
    assert lives.ack([4, 5, 10, 35], ((2, 35),)).result(g.SettleResponse).results[0].committed == 35
    lives.bench.alter(TOPIC, **{"flush.policy": "majority"})
    fill(lives.bench, 1)
    lives.power_cut()
    assert (lives.granted(), lives.progress) == (None, (35, 5)), (
        "the rewind happens once and is stored"
    )


@pytest.mark.parametrize("by_name", [False, True])
def test_acks_for_lost_records_do_not_apply_to_new_ones(*, by_name: bool) -> None:
    lives = TruncationScenario()
    lives.power_cut()
    assert lives.granted() is None, "the ledger has no state for them"
    if by_name:
        error = lives.commit(20, OLD).result(g.CommitOffsetsResponse).results[0].error
    else:
        error = lives.ack([0, 20], OLD).result(g.SettleResponse).results[0].error
    assert error is not None
    assert isinstance(error_from(error), FencedMember)
    lives.ack([0, 20], OLD)  # a duplicate, which must not revoke the new grant
    epoch = lives.user.epoch
    assert lives.granted() is not None
    assert (lives.user.epoch, lives.progress) == (epoch + 1, (0, 0))


@pytest.mark.parametrize("leased", [5, 20])
def test_shared_member_that_leased_or_fetched_lost_records_must_rejoin(leased: int) -> None:
    lives = TruncationScenario("shared")
    lives.user.acquire(leased)
    lives.bench.settle()
    lives.power_cut()
    assert isinstance(lives.ack([0, leased], OLD if leased == 5 else ()).error, UnknownMember)
    lives.join()
    reply = lives.user.acquire(100)
    lives.bench.settle()
    ranges = reply.result(g.AcquireResponse).ranges
    assert [(one.start, one.end, one.attempt) for one in ranges] == [(0, 35, 1)]


def test_leader_change_without_data_loss_rewinds_nothing() -> None:
    lives = TruncationScenario(policy="majority")
    lives.user.settle(lives.uuid, [0, 15])
    for end in (45, 70):
        lives.power_cut()
        assert lives.ack([15, end], OLD).result(g.SettleResponse).results[0].error is None
        assert (lives.granted(), lives.progress) == (None, (end, 0))


def test_reset_after_a_leader_change_is_kept() -> None:
    lives = TruncationScenario(policy="majority")
    lives.leave()
    lives.power_cut()
    reset = ga.ResetGroupRequest(GROUP, TOPIC, lives.uuid, [ga.ResetPartition(0, 40)], force=False)
    lives.bench.request(m.ApiKey.RESET_GROUP, reset, m.Done)
    lives.join()
    assert lives.progress == (40, 0)


def test_reset_offset_is_rewound_by_a_later_truncation() -> None:
    lives = TruncationScenario()
    lives.leave()
    reset = ga.ResetGroupRequest(GROUP, TOPIC, lives.uuid, [ga.ResetPartition(0, 20)], force=False)
    lives.bench.request(m.ApiKey.RESET_GROUP, reset, m.Done)
    lives.power_cut()
    lives.join()
    assert lives.progress == (10, 10)


def test_forward_commit_waits_for_the_truncation_check() -> None:
    lives, client = TruncationScenario(policy="majority"), client_failing(WatchEndsRequest)
    lives.power_cut(client=client)
    assert isinstance(lives.commit(40).error, Busy)
    client.refuse = lambda _body: None
    lives.bench.advance(1_000)
    assert lives.commit(40).result(g.CommitOffsetsResponse).results[0].error is None
    lives.power_cut()
    assert lives.progress == (40, 0)


def test_nothing_is_rewound_if_the_leader_reported_no_epoch() -> None:
    lives, client = TruncationScenario(policy="majority"), LoopbackClient()
    client.reports_epochs = False
    lives.power_cut(client=client)
    lives.user.settle(lives.uuid, [0, 45])
    lives.power_cut()
    assert lives.progress == (45, 0)


def test_rewind_is_retried_if_it_cannot_be_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    lives = TruncationScenario()
    lives.user.settle(lives.uuid, [0, 20])
    refuse(monkeypatch, OffsetCommitted)
    lives.power_cut()
    reply = lives.ack([20, 35], ())
    lives.bench.advance(HIGH_WATERMARK_WAIT_MS)
    assert isinstance(reply.error, Busy)
    assert lives.progress == (20, 0)
    monkeypatch.undo()
    lives.bench.advance(100)
    assert lives.progress == (10, 10)


def test_nothing_is_leased_before_the_truncation_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the leases would look like leases on lost records."""
    lives = TruncationScenario("shared", policy="majority")
    refuse(monkeypatch, Settled)
    lives.power_cut()
    assert isinstance(lives.user.acquire(100).error, Busy)


def test_update_for_one_partition_leases_nothing_from_an_unchecked_one() -> None:
    bench, _, _ = group_broker(2)
    user = ScriptedMember(bench)
    user.join(group_mode="shared")
    user.begin()
    client = client_failing(WatchEndsRequest)
    bench = user.bench = restart_after_crash(bench, client)
    for partition in (0, 1):
        fill(bench, 3, partition)
    waiting = user.acquire(100, wait_ms=5_000)
    client.refuse = lambda _body: None
    bench.advance(1_000)  # one response reports both partitions
    assert waiting.result(g.AcquireResponse).ranges
    assert len(described(bench).members) == 1, "nothing was lost, so no member is removed"


def test_end_offset_from_an_old_leader_does_not_lower_the_ledger_epoch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lives, client = TruncationScenario(policy="majority"), client_failing(WatchEndsRequest)
    fetch_latest = LogEndTracker.fetch_latest

    def of_the_first_life(
        catalog: LogEndTracker,
        asked: Mapping[Key, str],
        then: Callable[[LatestEnds], None],
        **_: bool,
    ) -> None:
        fetch_latest(
            catalog, asked, lambda _: late.append(lambda: then({(lives.uuid, 0): LatestEnd(20, 1)}))
        )

    late: list[Callable[[], None]] = []
    monkeypatch.setattr(LogEndTracker, "fetch_latest", of_the_first_life)
    lives.power_cut(client=client)
    reply = lives.commit(20)
    client.refuse = lambda _body: None
    lives.bench.advance(1_000)
    lives.user.settle(lives.uuid, [30, 45])
    late[0]()
    lives.user.settle(lives.uuid, [20, 30])
    assert reply.result(g.CommitOffsetsResponse).results[0].error is None
    assert lives.progress == (45, 0)


def scenario_with_dead_letters() -> TruncationScenario:
    """Set up an empty group that has yet to dead-letter records 8 to 11."""
    lives = TruncationScenario()
    client_failing(m.FetchRequest, lives.client)
    lives.user.settle(lives.uuid, [0, 8], [nack(at, 1, kind=g.REJECT) for at in range(8, 12)])
    lives.leave()
    return lives


@pytest.mark.parametrize("new", [0, 25])
def test_empty_group_does_not_dead_letter_records_that_reused_lost_offsets(new: int) -> None:
    lives, client = scenario_with_dead_letters(), client_failing(g.PrepareGroupRequest)
    lives.bench.advance(100)
    lives.bench.delete(DLQ)  # so that nothing is read before the new records exist
    lives.bench = restart_after_crash(lives.bench, client)
    if new:
        fill(lives.bench, new)
    client.refuse = lambda _body: None
    lives.bench.advance(2 * MAX_BACKOFF_MS)
    assert [one.value for one in records_of(lives.bench, DLQ)] == [b"8", b"9"]
    asked = len(client.asked)
    lives.bench.advance(4 * MAX_BACKOFF_MS)
    assert len(client.asked) == asked, "no copies or watches remain"


def test_reset_does_not_attribute_lost_pending_dead_letters_to_new_records() -> None:
    lives, client = scenario_with_dead_letters(), client_failing(g.PrepareGroupRequest)
    lives.bench.advance(100)
    lives.bench.delete(DLQ)
    lives.power_cut(client=client)
    reset = ga.ResetGroupRequest(GROUP, TOPIC, lives.uuid, [ga.ResetPartition(0, 5)], force=False)
    with pytest.raises(Busy):
        lives.bench.request(m.ApiKey.RESET_GROUP, reset, m.Done)
    lives.bench.advance(100)
    lives.bench.request(m.ApiKey.RESET_GROUP, reset, m.Done)
    client.refuse = lambda _body: None
    lives.bench.advance(2 * MAX_BACKOFF_MS)
    assert [one.value for one in records_of(lives.bench, DLQ)] == [b"8", b"9"]


def test_in_progress_copy_of_a_lost_record_does_not_finish_a_new_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lives = TruncationScenario()
    late = hold_back(monkeypatch, lives.client, m.ProduceRequest)
    lives.user.settle(lives.uuid, [0, 12], [nack(12, 1, kind=g.REJECT)])
    lives.bench.advance(100)
    # The coordinator survives, as in a cluster, and learns of a leader with only 10 records.
    monkeypatch.setattr(LogEndTracker, "epoch", lambda _book, _key: 2)
    monkeypatch.setattr(LogEndTracker, "end_of", lambda _book, _key, _epoch: 10)
    assert lives.progress == (10, 2)
    lives.user.heartbeat()
    lives.user.settle(lives.uuid, [], [nack(12, 1, kind=g.REJECT)])
    late[0]()
    lives.bench.advance(100)
    assert len(records_of(lives.bench, DLQ)) == 2


@pytest.mark.parametrize("by_describe", [False, True])
def test_empty_group_rewinds_when_it_is_queried(*, by_describe: bool) -> None:
    lives = TruncationScenario()
    lives.user.settle(lives.uuid, [0, 20])
    lives.leave()
    lives.power_cut()
    assert (lives.progress[0] if by_describe else committed(lives.bench)[0]) == 10


def test_description_has_end_offsets_when_leadership_confirmation_is_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Confirmation takes time when the partition has replicas on other brokers."""
    lives = TruncationScenario()
    lives.leave()
    lives.power_cut()
    confirm, waiting = GroupLog.confirm, list[Callable[[], None]]()
    monkeypatch.setattr(GroupLog, "confirm", lambda *of: waiting.append(partial(confirm, *of)))
    reply = lives.bench.send(m.ApiKey.DESCRIBE_GROUP, ga.DescribeGroupRequest(GROUP))
    lives.bench.settle()
    waiting.pop()()
    lives.bench.settle()
    assert reply.result(ga.DescribeGroupResponse).partitions[0].high_watermark == 35


@pytest.mark.parametrize("stops", [False, True])
def test_query_waits_only_briefly_for_an_unresponsive_leader(*, stops: bool) -> None:
    lives = TruncationScenario()
    lives.leave()
    lives.power_cut(client=client_failing(WatchEndsRequest))
    reply = lives.bench.send(m.ApiKey.DESCRIBE_GROUP, ga.DescribeGroupRequest(GROUP))
    if stops:
        lives.bench.stop()
        assert isinstance(reply.error, BrokerStopping)
    else:
        lives.bench.settle()
        lives.bench.advance(BRIEF_WAIT_MS)
        assert reply.result(ga.DescribeGroupResponse).partitions[0].committed == 0


@pytest.mark.usefixtures("crashed_before")
def test_truncation_clears_state_from_its_offset_and_snapshots_agree() -> None:
    steps = ledger_driver.LedgerDriver()
    rejected = [ledger_driver.failure(at, None, g.REJECT) for at in (3, 13)]
    steps.settle([1, 3, 8, 12], *rejected, ledger_driver.nack(4), ledger_driver.nack(14))
    steps.run(steps.ledger.set_copy_sequence([13], CopySequence(7, 0, 0)))
    steps.crash(30)
    steps.run([OffsetCommitted(ledger_driver.UUID, 0, 0, -1, "", log_epoch=5, cut=10)])
    copy = Ledger(ledger_driver.UUID, 0)
    for command in steps.ledger.snapshot():
        copy.apply(command)
    for ledger in (steps.ledger, copy):
        assert (ledger.settled.flat(), ledger.parking.flat()) == ([1, 3, 8, 10], [3, 4])
        assert (ledger.retries.flat(), ledger.copies, ledger.careful_until) == (
            [0, 1, 4, 5],
            {},
            10,
        )
        assert (ledger.log_epoch, ledger.rewound) == (5, 2)
    copy = Ledger(ledger_driver.UUID, 0)
    copy.apply(steps.ledger.snapshot()[0])
    assert copy.log_epoch == 5, "even without finished ranges"


def test_ack_logged_by_an_older_coordinator_makes_the_epoch_unknown() -> None:
    ledger = ledger_driver.LedgerDriver().ledger
    ledger.apply(Settled(ledger_driver.UUID, 0, [], log_epoch=3))
    older = encode_commands([])[:1] + msgspec.msgpack.encode(
        [[22, ledger_driver.UUID, 0, [0, 9], 0]]
    )
    (command,) = decode_commands(older)
    assert isinstance(command, Settled)
    ledger.apply(command)
    assert (ledger.committed, ledger.log_epoch) == (9, -1)


@pytest.mark.parametrize(
    ("committed", "before", "is_taken"), [(0, 20, False), (0, 10, True), (20, 20, True)]
)
def test_commit_that_would_skip_new_records_is_rejected_but_keeps_the_grant(
    committed: int, before: int, *, is_taken: bool
) -> None:
    lives = TruncationScenario()
    lives.power_cut()
    lives.commit(committed)
    lives.granted()
    row = g.CommitPartition(TOPIC, lives.uuid, 0, 22, read_before=((1, before),))
    body = g.CommitOffsetsRequest(GROUP, "m", lives.user.epoch, [row])
    lives._ask(m.ApiKey.COMMIT_OFFSETS, body)
    assert lives.progress == (22 if is_taken else committed, 0)
    assert lives.granted() is None


def test_grant_includes_the_log_epoch() -> None:
    lives = TruncationScenario()
    lives.commit(20)
    lives.power_cut()
    ledger = lives.granted()
    assert ledger is not None
    assert (ledger.committed, ledger.log_epoch) == (10, 2)
