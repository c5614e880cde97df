"""A follower below half of its disk reserve stores no records, but still applies deletions."""

import pytest

from ringlog.broker.replicas.disk_space import RECOVERY_MEASUREMENTS
from ringlog.client.errors import DiskFull, OffsetNotAvailable, RequestTimedOut
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from ringlog.client.topic_info import NO_SPACE
from ringlog.replication.messages import Append, Message, Payload
from ringlog.replication.raft import Raft
from ringlog.storage.types import Offset
from tests.unit.broker.core_bench import FakeReply, batch
from tests.unit.broker.plans_bench import apply, four_brokers, held_by, plan
from tests.unit.broker.replicated import Replicated, Waiter

HELD, END = 4, 7
"""The log end offsets of the full follower and of the other replicas."""


def set_reserve(cluster: Replicated, number: int, reserve_bytes: int) -> None:
    cluster.bench(number).core._space.reserve_bytes = reserve_bytes


def fallen_behind(value: bytes = b"v") -> Replicated:
    """Return a cluster with one record per segment, where broker 3 is full from offset `HELD`."""
    cluster = Replicated()
    for offset in range(END):
        if offset == HELD:
            set_reserve(cluster, 3, 1 << 60)
        cluster.produce(value if offset >= HELD else b"v")
        for number in cluster.brokers:
            cluster.partition_on(number).close_segment(cluster.bench(number).now_ms())
    cluster.advance(1_000)
    return cluster


def delete(cluster: Replicated, before: int) -> None:
    waiter = Waiter()
    cluster.partition_on(cluster.leader).delete_records(Offset(before), waiter)
    cluster.until(lambda: waiter.ends)
    assert waiter.ends == [None]


def segments(cluster: Replicated, number: int) -> list[int]:
    """Return the base offsets of the segment files that contain records."""
    directory = cluster.bench(number).disk.directory().subdirectory("t-0")
    bases = [int(name[:-4]) for name in directory.names() if name.endswith(".log")]
    return sorted(base for base in bases if base < cluster.partition_on(number).log.written.offset)


def assert_it_catches_up(cluster: Replicated, log_start: int) -> None:
    set_reserve(cluster, 3, 0)
    log = cluster.partition_on(3).log
    cluster.until(lambda: log.durable == cluster.partition_on(cluster.leader).log.end)
    assert log.log_start == log_start


@pytest.mark.parametrize("log_start", [2, HELD, HELD + 1, END])
def test_full_follower_deletes_records_for_any_log_start(log_start: int) -> None:
    cluster = fallen_behind()
    assert segments(cluster, 3) == list(range(HELD))
    delete(cluster, log_start)
    cluster.until(lambda: segments(cluster, 3) == list(range(log_start, HELD)), 2_000)
    assert_it_catches_up(cluster, log_start)


@pytest.mark.parametrize("log_start", [2, END])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_full_follower_deletes_records_after_a_leader_change_and_restart(
    log_start: int, is_restarted: bool
) -> None:
    cluster = fallen_behind()
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    cluster.until(lambda: cluster.leaders() == [2] and cluster.partition_on(2).is_ready)
    if is_restarted:
        cluster.kill(3)
        delete(cluster, log_start)
        cluster.start(3)
        set_reserve(cluster, 3, 1 << 60)
        cluster.settle()
    else:
        delete(cluster, log_start)
    cluster.until(lambda: segments(cluster, 3) == list(range(log_start, HELD)), 5_000)
    assert_it_catches_up(cluster, log_start)


def test_ignored_batches_count_against_neither_memory_nor_disk() -> None:
    cluster = fallen_behind(bytes(100_000))
    bench = cluster.bench(3)
    assert bench.core.metrics.unstored_bytes_now == 0
    assert bench.core._space.free_bytes == bench.disk.free_bytes()


def test_full_follower_is_not_sent_the_same_records_repeatedly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = fallen_behind()
    sent: list[Payload] = []
    on_message = Raft.on_message

    def noted(
        raft: Raft, sender: str, message: Message, payload: Payload, *args: int, **named: int
    ) -> object:
        if isinstance(message, Append):
            sent.append(payload)
        return on_message(raft, sender, message, payload, *args, **named)

    monkeypatch.setattr(Raft, "on_message", noted)
    cluster.advance(3_000)
    assert set(sent) == {()}


def test_full_leader_stores_batches_it_already_accepted_and_deletes_records() -> None:
    cluster = Replicated(1)
    cluster.bench(1).hold_flushes = True
    first = cluster.bench(1).send_produce(batch(b"a"))
    cluster.settle()
    second = cluster.bench(1).send_produce(batch(b"b"))
    cluster.settle()
    set_reserve(cluster, 1, 1 << 60)
    cluster.bench(1).hold_flushes = False
    cluster.until(lambda: first.done and second.done)
    assert cluster.partition_on(1).high_watermark == 2
    delete(cluster, 2)
    assert segments(cluster, 1) == []


def test_replica_on_a_full_disk_can_be_moved_away() -> None:
    cluster = four_brokers()
    set_reserve(cluster, 2, 1 << 60)
    cluster.produce(b"c")
    cluster.advance(1_500)
    assert list(cluster.controller.core.cluster.space.full()) == [2]
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.until(lambda: held_by(cluster) == [1, 3, 4])


# -- no majority has space

ABOVE_HALF = 3 << 39
"""A reserve that leaves a simulated disk below the reserve, but above half of it."""


def problems(cluster: Replicated) -> list[str]:
    """Return the problems that the brokers report, which must be the same on all of them."""
    replies = [
        bench.send(m.ApiKey.DESCRIBE_CLUSTER, c.DescribeClusterRequest())
        for bench in cluster.brokers.values()
    ]
    cluster.settle()
    first, *others = (reply.result(c.DescribeClusterResponse).troubles for reply in replies)
    assert all(other == first for other in others)
    return [f"{row.topic}-{row.partition} {row.trouble}" for row in first]


@pytest.mark.parametrize("reserve_bytes", [ABOVE_HALF, 1 << 60])
@pytest.mark.parametrize(
    ("count", "full", "away", "named"),
    [
        (3, [2, 3], [], "brokers 2, 3"),
        (3, [3], [2], "broker 3"),
        (3, [2, 3], [2], "broker 3"),
        (2, [2], [], "broker 2"),
    ],
)
def test_without_a_majority_with_space_records_are_rejected_but_deletes_commit(
    count: int, full: list[int], away: list[int], named: str, reserve_bytes: int
) -> None:
    cluster = Replicated(count)
    cluster.produce(b"a")
    for number in full:
        set_reserve(cluster, number, reserve_bytes)
    cluster.advance(1_500)
    for number in away:
        cluster.kill(number)
    cluster.advance(500)
    with pytest.raises(DiskFull, match=f"t-0 .* no disk space on {named}"):
        cluster.bench(1).produce(batch(b"b"), acks=1)
    assert cluster.partition_on(1).log.end.offset == 1
    assert problems(cluster) == [f"t-0 rejects records: no disk space on {named}"]
    delete(cluster, 1)
    set_reserve(cluster, full[-1], 0)
    cluster.advance(1_000 * (RECOVERY_MEASUREMENTS + 1))
    assert (problems(cluster), cluster.produce(b"b")) == ([], [1])


@pytest.mark.parametrize(
    ("count", "full", "away"), [(3, [3], []), (3, [3], [3]), (3, [3], [2, 3]), (5, [2], [3, 4, 5])]
)
def test_no_disk_full_error_when_a_majority_is_missing_for_another_reason(
    count: int, full: list[int], away: list[int]
) -> None:
    cluster = Replicated(count)
    for number in full:
        set_reserve(cluster, number, 1 << 60)
    cluster.advance(1_500)
    for number in away:
        cluster.kill(number)
    cluster.settle()
    cluster.bench(1).produce(batch(b"a"), acks=1)
    assert cluster.partition_on(1).log.end.offset == 1


def test_new_leader_reports_that_it_waits_for_a_full_follower() -> None:
    cluster = fallen_behind()
    cluster.kill(1)
    cluster.until(lambda: cluster.leaders() == [2])
    cluster.advance(1_000)
    reported = "not confirmed yet.* no disk space on broker 3; free some there, or restart"
    with pytest.raises(OffsetNotAvailable, match=reported):
        cluster.partition_on(2).readable_from(Offset(0))
    with pytest.raises(OffsetNotAvailable, match=reported):
        cluster.bench(2).offset_at(m.EARLIEST)
    assert problems(cluster) == ["t-0 rejects records: no disk space on broker 3"]
    set_reserve(cluster, 3, 0)
    cluster.until(lambda: cluster.partition_on(2).is_ready, 2_000)


def test_follower_does_not_claim_to_know_why_records_were_deleted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO")
    cluster = Replicated()
    cluster.produce(b"a")
    delete(cluster, 1)
    cluster.advance(1_000)
    causes = [line.split(" removed the")[0] for line in caplog.messages if " removed the" in line]
    assert sorted(causes) == [
        "partition t-0: a request",
        *["partition t-0: retention or a request"] * 2,
    ]


def test_full_replica_is_not_described_as_following() -> None:
    cluster = Replicated()

    def condition() -> str:
        answer = cluster.bench(1).request(
            m.ApiKey.DESCRIBE_TOPIC, m.DescribeTopicRequest("t"), m.DescribeTopicResponse
        )
        row = answer.partitions[0]
        return row.conditions[list(row.replicas).index(3)]

    assert condition() == "following"
    set_reserve(cluster, 3, 1 << 60)
    cluster.advance(1_500)
    assert condition() == NO_SPACE


# -- the majority needs a lagging follower


def send_delete(cluster: Replicated, before: int) -> FakeReply:
    body = m.DeleteRecordsRequest("t", b"", 0, before, 30_000)
    return cluster.bench(cluster.leader).send(m.ApiKey.DELETE_RECORDS, body)


@pytest.mark.parametrize("is_asked_before", [False, True])
def test_delete_blocked_by_a_full_follower_names_it(is_asked_before: bool) -> None:
    cluster = fallen_behind()
    cluster.bench(2).hold_flushes = True
    if not is_asked_before:
        cluster.kill(2)
    reply = send_delete(cluster, END)
    if is_asked_before:
        cluster.advance(3_000)
        assert not reply.done, "a slow disk is not a full one"
        cluster.kill(2)
    cluster.advance(2_000)
    reported = "no disk space on broker 3; free some there, or restart.* delete a topic"
    with pytest.raises(RequestTimedOut, match=reported):
        reply.result(m.DeleteRecordsResponse)
    set_reserve(cluster, 3, 0)
    cluster.until(lambda: cluster.partition_on(1).log.log_start == END)


@pytest.mark.parametrize("before", [m.LATEST, END])
def test_new_leader_deletes_nothing_before_it_knows_its_commit_position(before: int) -> None:
    cluster = fallen_behind()
    cluster.kill(1)
    cluster.kill(2)
    cluster.start(2)
    cluster.until(lambda: cluster.leaders() == [2])
    cluster.advance(1_000)
    reply = send_delete(cluster, before)
    cluster.settle()
    with pytest.raises(OffsetNotAvailable, match="no disk space on broker 3"):
        reply.result(m.DeleteRecordsResponse)


def test_lowering_retention_succeeds_but_frees_nothing_and_status_says_so() -> None:
    cluster = fallen_behind()
    cluster.kill(2)
    cluster.advance(1_000)
    body = m.AlterTopicRequest("t", {"retention.bytes": "0"}, 10_000)
    reply = cluster.bench(cluster.shared.controller_id).send(m.ApiKey.ALTER_TOPIC, body)
    cluster.settle()
    reply.result(m.Done)
    cluster.partition_on(1).apply_retention(cluster.bench(1).now_ms())
    cluster.advance(2_000)
    assert segments(cluster, 3) == list(range(HELD))
    status = cluster.bench(1).request(
        m.ApiKey.DESCRIBE_CLUSTER, c.DescribeClusterRequest(), c.DescribeClusterResponse
    )
    (warning,) = (text for text in status.warnings if "no space" in text)
    assert "remove other programs" in warning
    assert warning.endswith("a lagging replica on it"), "gossip does not truncate the hint"
