"""Redrive: which dead letters are sent, what they contain, and that each is stored once."""

import asyncio
import random
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise

import pytest

from ringlog.broker.groups.expiry import EXPIRY_INTERVAL_MS
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.client.errors import (
    BatchTooLarge,
    DeadlineExceeded,
    InternalError,
    InvalidArgument,
    OutcomeUnknown,
    PartitionDamaged,
    UnknownGroup,
)
from ringlog.client.group_info import RedriveResult
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol.groups import (
    CommitOffsetsRequest,
    FetchCommittedRequest,
    SettleRequest,
)
from ringlog.client.protocol.messages import (
    FetchRequest,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
)
from ringlog.client.protocol.struct import Message
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    described,
    fill,
    records_of,
    restart_after_crash,
)
from tests.unit.client.admin_harness import AdminHarness, fail, make_dead_letters

LETTERS = f"{TOPIC}.{GROUP}.dlq"


def whole_result(harness: AdminHarness, **named: object) -> RedriveResult:
    values = {"match": None, "rate": None, "dry_run": False, "on_progress": None, **named}
    return harness.run(harness.calls.redrive(TOPIC, GROUP, **values))  # type: ignore[arg-type]  # kwargs


def redrive(harness: AdminHarness, **named: object) -> tuple[int, int, int]:
    found = whole_result(harness, **named)
    return found.redriven, found.unmatched, found.already


def dead_letter_values(harness: AdminHarness, *values: bytes) -> None:
    harness.bench.produce(encode_batch(values), topic=TOPIC)
    fail(harness, range(len(values)))


def noise(size_bytes: int) -> bytes:
    return random.Random(size_bytes).randbytes(size_bytes)


def test_dead_letters_are_redriven_once_unchanged_with_a_count_header() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)
    assert redrive(harness) == (3, 0, 0)
    back = records_of(harness.bench, TOPIC)[3:]
    assert [(record.key, record.value) for record in back] == [
        (b"k0", b"0"),
        (b"k1", b"1"),
        (b"k2", b"2"),
    ]
    headers = dict(back[0].headers)
    assert back[0].headers[0] == ("h", b"x")
    assert headers["ringlog.redrive.count"] == b"1"
    assert headers["ringlog.redrive.from"] == f"{TOPIC}.{GROUP}.dlq-0@0".encode()
    assert not [name for name in headers if name.startswith("ringlog.dlq.")]
    assert redrive(harness) == (0, 0, 3)
    assert len(records_of(harness.bench, TOPIC)) == 6
    assert all(row.redriven for row in harness.run(harness.calls.list_dead_letters(TOPIC, GROUP)))


def test_redrive_progress_is_kept_while_the_dead_letter_topic_exists() -> None:
    harness = AdminHarness(group_offsets_retention_ms=60_000)
    make_dead_letters(harness, 3)
    redrive(harness, match=lambda letter: letter.offset)
    harness.bench.advance(2 * EXPIRY_INTERVAL_MS)
    with pytest.raises(UnknownGroup):
        described(harness.bench, GROUP)
    assert redrive(harness, only_this_group=False) == (1, 0, 2)
    harness.run(harness.calls.delete_topic(f"{TOPIC}.{GROUP}.dlq"))
    harness.bench.advance(2 * EXPIRY_INTERVAL_MS)
    with pytest.raises(UnknownGroup):
        described(harness.bench, f"{GROUP}.redrive")


def test_unmatched_dead_letters_remain_for_a_later_run() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 5)
    assert redrive(harness, match=lambda letter: letter.offset % 2) == (2, 3, 0)
    assert redrive(harness) == (3, 0, 2)
    values = sorted(record.value or b"" for record in records_of(harness.bench, TOPIC)[5:])
    assert values == [b"0", b"1", b"2", b"3", b"4"]


def test_dry_run_counts_and_sends_nothing() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)
    assert redrive(harness, dry_run=True) == (3, 0, 0)
    assert len(records_of(harness.bench, TOPIC)) == 3
    assert redrive(harness) == (3, 0, 0)


def test_batch_in_doubt_is_resent_by_the_next_run_and_stored_once() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)
    harness.lose = lambda body: isinstance(body, ProduceRequest)
    with pytest.raises(OutcomeUnknown, match="may have been redriven"):
        redrive(harness)
    harness.lose = lambda _body: False
    harness.bench.advance(40_000)
    assert redrive(harness) == (3, 0, 0)
    assert len(records_of(harness.bench, TOPIC)) == 6


def test_dead_letters_after_a_batch_in_doubt_go_in_a_separate_batch() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)
    harness.lose = lambda body: isinstance(body, ProduceRequest)
    with pytest.raises(OutcomeUnknown):
        redrive(harness)
    harness.lose = lambda _body: False
    fill(harness.bench, 2)
    fail(harness, (6, 7))
    harness.bench.advance(40_000)
    assert redrive(harness) == (5, 0, 0)
    back = [record.value for record in records_of(harness.bench, TOPIC)]
    assert back == [b"0", b"1", b"2"] * 2 + [b"0", b"1"] * 2


@pytest.mark.parametrize("doubt", ["a broker's bug", "an attempt was lost", "interrupted"])
def test_rejection_does_not_prove_that_a_batch_in_doubt_was_not_stored(
    monkeypatch: pytest.MonkeyPatch, doubt: str
) -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)
    original, interrupts = harness._answer, [KeyboardInterrupt()] * (doubt == "interrupted")

    def store_and_refuse(question: tuple[object, ...]) -> Response:
        response = original(question)
        if not isinstance(response.body, ProduceResponse):
            return response
        if interrupts:
            raise interrupts.pop()
        error = InternalError("no") if doubt == "a broker's bug" else BatchTooLarge("no")
        body = ProduceResponse([ProduceResult(-1, -1, error.info())])
        return Response(body, lost=doubt == "an attempt was lost")

    monkeypatch.setattr(harness, "_answer", store_and_refuse)
    with pytest.raises(OutcomeUnknown):
        redrive(harness)
    monkeypatch.undo()
    fill(harness.bench, 2)
    fail(harness, (6, 7))
    harness.bench.advance(40_000)
    assert redrive(harness) == (5, 0, 0)
    assert len(records_of(harness.bench, TOPIC)) == 10


def test_batch_stays_in_doubt_across_a_run_that_sends_nothing() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)
    harness.lose = lambda body: isinstance(body, ProduceRequest)
    with pytest.raises(OutcomeUnknown):
        redrive(harness)
    harness.lose = lambda _body: False
    harness.bench.advance(40_000)
    assert redrive(harness, match=lambda _letter: False) == (0, 3, 0)
    fill(harness.bench, 2)
    fail(harness, (6, 7))
    assert redrive(harness) == (5, 0, 0)
    assert len(records_of(harness.bench, TOPIC)) == 10


def three_partitions() -> AdminHarness:
    harness = AdminHarness(3)
    for partition in range(3):
        make_dead_letters(harness, 2, partition=partition)
    return harness


@pytest.mark.parametrize(
    ("topic", "kind"),
    [(TOPIC, Message), (TOPIC, ProduceRequest), (LETTERS, Message), (LETTERS, FetchRequest)],
)
def test_unavailable_partitions_are_reported_after_the_others_finish(
    monkeypatch: pytest.MonkeyPatch, topic: str, kind: type[Message]
) -> None:
    harness = three_partitions()
    original = harness._answer

    def answer(question: tuple[object, ...]) -> Response:
        if question[0] in {AtLeader(topic, 0), AtLeader(topic, 1)} and isinstance(
            question[1], kind
        ):
            harness.bench.advance(31_000)  # longer than the session timeout
            return Response(error=DeadlineExceeded("no leader"), sent=False)
        return original(question)

    monkeypatch.setattr(harness, "_answer", answer)
    with pytest.raises(DeadlineExceeded) as error:
        redrive(harness)
    assert (
        error.value.cause == "redrove 2 record(s); could not finish orders-0, orders-1: no leader"
    )
    monkeypatch.undo()
    assert redrive(harness) == (4, 0, 2)
    assert [len(records_of(harness.bench, TOPIC, number)) for number in range(3)] == [4, 4, 4]


def test_unknown_outcome_is_reported_first_while_other_partitions_finish() -> None:
    harness = three_partitions()
    harness.bench.core.partitions.damage(
        harness.bench.partition(TOPIC, 0), PartitionDamaged("planted")
    )
    harness.lose = lambda body: (
        isinstance(body, ProduceRequest) and body.partitions[0].partition == 1
    )
    with pytest.raises(
        OutcomeUnknown, match=r"redrove 2 record\(s\); could not finish orders-0, orders-1: "
    ):
        redrive(harness)
    harness.lose = lambda _body: False
    fill(harness.bench, 2, 1)
    fail(harness, (4, 5), partition=1)
    harness.bench.advance(40_000)
    with pytest.raises(
        PartitionDamaged, match=r"redrove 4 record\(s\); could not finish orders-0: .*planted"
    ):
        redrive(harness)
    assert len(records_of(harness.bench, TOPIC, 1)) == 8


def test_run_with_a_rejected_batch_does_not_block_the_next_run() -> None:
    harness = AdminHarness()
    dead_letter_values(harness, noise(30_000))

    def lower_the_limit(_letter: object) -> bool:
        harness.bench.alter(TOPIC, max_message_bytes="20000")
        return True

    with pytest.raises(BatchTooLarge):
        redrive(harness, match=lower_the_limit)
    harness.bench.alter(TOPIC, max_message_bytes="40000")
    assert redrive(harness) == (1, 0, 0)
    assert len(records_of(harness.bench, TOPIC)) == 2


def test_interrupted_batch_is_completed_and_counted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)

    def interrupt(body: Message) -> bool:
        if isinstance(body, ProduceRequest):
            sends.append(body)
            if len(sends) == 1:
                raise KeyboardInterrupt
        return False

    sends: list[Message] = []
    harness.lose = interrupt
    with pytest.raises(KeyboardInterrupt):
        redrive(harness)
    (message,) = caplog.messages
    assert "ended early after 3 records; the next run resumes" in message
    assert redrive(harness) == (0, 0, 3)
    assert len(records_of(harness.bench, TOPIC)) == 6


def test_all_batches_of_a_large_redrive_are_stored() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 130)
    assert redrive(harness) == (130, 0, 0)
    back = [record.value for record in records_of(harness.bench, TOPIC)[130:]]
    assert back == [b"%d" % number for number in range(130)]


def test_record_that_fails_again_is_redriven_with_a_higher_count() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 1)
    redrive(harness)
    fail(harness, [1])
    assert redrive(harness) == (1, 0, 1)
    headers = records_of(harness.bench, TOPIC)[2].headers
    assert [value for name, value in headers if name == "ringlog.redrive.count"] == [b"2"]


def test_foreign_record_in_the_dead_letter_topic_is_not_redriven() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 1)
    letters = f"{TOPIC}.{GROUP}.dlq"
    (letter,) = records_of(harness.bench, letters)
    elsewhere = [
        (name, b"another" if name == "ringlog.dlq.topic" else value)
        for name, value in letter.headers
    ]
    harness.bench.produce(encode_batch([b"x"] * 2, headers=[elsewhere, ()]), topic=letters)
    assert redrive(harness) == (1, 0, 0)
    assert len(records_of(harness.bench, TOPIC)) == 2


def test_oversized_dead_letter_stays_and_does_not_block_others() -> None:
    harness = AdminHarness()
    dead_letter_values(harness, b"0", noise(30_000), b"2")
    harness.bench.alter(TOPIC, max_message_bytes="20000")
    dry, found = whole_result(harness, dry_run=True), whole_result(harness)
    assert (found.redriven, found.refused) == (dry.redriven, dry.refused) == (2, 1)
    assert [record.value for record in records_of(harness.bench, TOPIC)[3:]] == [b"0", b"2"]
    assert "the dead letter at offset 1 of" in found.why
    _, _, needed = found.why.rpartition(f"ringlog topic alter {TOPIC} --config max.message.bytes=")
    harness.bench.alter(TOPIC, max_message_bytes=needed)
    assert redrive(harness) == (1, 0, 2)


def test_batches_are_split_or_compressed_to_fit_the_topic_limit() -> None:
    harness = AdminHarness()
    values = [*(noise(size_bytes) for size_bytes in range(9_000, 9_009)), b"y" * 500_000]
    dead_letter_values(harness, *values)
    harness.bench.alter(TOPIC, max_message_bytes="20000")
    assert whole_result(harness) == RedriveResult(10, 0, 0, 0)
    assert [record.value for record in records_of(harness.bench, TOPIC)[10:]] == values


def test_dead_letters_of_missing_partitions_wait_until_partitions_are_added() -> None:
    harness = AdminHarness(3)
    for partition in range(3):
        make_dead_letters(harness, 2, partition=partition)
    harness.bench.delete(TOPIC)
    harness.bench.create(TOPIC, 2)
    found = whole_result(harness)
    assert (found.redriven, found.refused) == (4, 2)
    assert found.why.endswith(f"ringlog topic add-partitions {TOPIC} 3")
    harness.run(harness.calls.add_partitions(TOPIC, 3))
    assert redrive(harness) == (2, 0, 4)
    assert len(records_of(harness.bench, TOPIC, 2)) == 2


@pytest.mark.parametrize("rate", [0, 1e-320, 1e300])
def test_invalid_rate_is_rejected(rate: float) -> None:
    with pytest.raises(InvalidArgument, match="rate is"):
        redrive(AdminHarness(), rate=rate)


def test_string_as_match_is_rejected_with_an_example_function() -> None:
    with pytest.raises(InvalidArgument, match="match is 'timeout'") as refusal:
        redrive(AdminHarness(), match="timeout")
    assert "match=lambda letter: 'timeout' in letter.reason" in refusal.value.hint


def test_rate_limit_spreads_batches_evenly() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 8)
    times: list[int] = []

    def note(body: Message) -> bool:
        if isinstance(body, ProduceRequest):
            times.append(harness.bench.clock_ms)
        return False

    harness.lose = note
    assert redrive(harness, rate=8) == (8, 0, 0)
    assert len(times) == 4
    assert times[-1] - times[0] >= 750


def test_progress_is_reported_and_ends_at_the_total() -> None:
    harness = AdminHarness(2)
    make_dead_letters(harness, 3)
    reported: list[tuple[int, int]] = []
    redrive(harness, on_progress=lambda done, total: reported.append((done, total)))
    assert reported[-1] == (3, 3)


@pytest.mark.parametrize("is_reset", [False, True])
def test_resetting_or_deleting_the_redrive_group_allows_another_redrive(*, is_reset: bool) -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)
    redrive(harness)
    if is_reset:
        harness.run(
            harness.calls.reset_group(
                f"{GROUP}.redrive", f"{TOPIC}.{GROUP}.dlq", "earliest", force=False
            )
        )
    else:
        harness.run(harness.calls.delete_group(f"{GROUP}.redrive"))
    assert redrive(harness) == (3, 0, 0)
    assert len(records_of(harness.bench, TOPIC)) == 9


def test_run_that_only_closes_gaps_ignores_the_gap_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 8)
    redrive(harness, match=lambda letter: letter.offset % 2)
    monkeypatch.setattr(Ledger, "is_full", lambda ledger, _limit: ledger.unsettled_ranges > 1)
    assert redrive(harness, rate=4) == (4, 0, 4)


def test_purge_during_a_redrive_stops_it_with_an_explanation() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)

    def purge(body: Message) -> bool:
        last_two = list(map(type, harness.requests[-2:]))
        if last_two == [FetchCommittedRequest, CommitOffsetsRequest]:  # the end of the join
            harness.bench.delete_records(2, topic=f"{TOPIC}.{GROUP}.dlq")
        return False

    harness.lose = purge
    assert "deleted during the redrive" in whole_result(harness).stopped
    assert redrive(harness) == (1, 0, 0)


class PlainAwaitable:
    """An awaitable that is not a coroutine, like a task or a future."""

    def __await__(self) -> Iterator[None]:
        yield


@pytest.mark.parametrize(
    "make", [partial(asyncio.sleep, 0), PlainAwaitable, PlainAwaitable().__await__]
)
def test_awaitable_result_of_match_is_rejected(make: Callable[[], object]) -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 3)
    with pytest.raises(InvalidArgument, match=r"match (gave|returned) a"):
        redrive(harness, match=lambda _: make())
    with pytest.raises(InvalidArgument, match="on_progress returned a coroutine"):
        redrive(harness, dry_run=True, on_progress=lambda *_: asyncio.sleep(0))
    assert redrive(harness) == (3, 0, 0)


def test_slow_match_works_until_it_exceeds_the_session_timeout() -> None:
    harness = AdminHarness()
    make_dead_letters(harness, 4)

    def taking(time_ms: int, _letter: object) -> bool:
        harness.bench.advance(time_ms)
        return True

    with pytest.raises(DeadlineExceeded, match=r"stalled for 40 s.*each call of match"):
        redrive(harness, match=partial(taking, 40_000))
    assert redrive(harness, match=partial(taking, 12_000)) == (4, 0, 0)


def test_batches_are_limited_by_size() -> None:
    harness = AdminHarness()
    dead_letter_values(harness, *[noise(100_000)] * 5)
    assert redrive(harness) == (5, 0, 0)
    assert sum(isinstance(one, ProduceRequest) for one in harness.requests) == 3


def sent_values(harness, count, partition=0):
    return [int(one.value) for one in records_of(harness.bench, TOPIC, partition)[count:]]


def with_letters(partitions, count):
    harness = AdminHarness(partitions)
    for partition in range(partitions):
        make_dead_letters(harness, count, partition=partition)
    return harness


def test_round_trips_do_not_grow_with_partitions_or_with_letters_of_one_batch():
    def round_trips(partitions, count):
        harness = with_letters(partitions, count)
        calls = []
        call_all = harness.call_all
        harness.call_all = lambda asked, **more: calls.append(asked) or call_all(asked, **more)
        assert redrive(harness) == (partitions * count, 0, 0)
        assert sent_values(harness, count, partitions - 1) == list(range(count))
        return len(calls)

    assert round_trips(4, 130) == round_trips(1, 1)


def test_the_rate_is_for_all_partitions_together():
    harness = with_letters(3, 4)
    times = []
    harness.lose = lambda body: (
        isinstance(body, ProduceRequest) and times.append(harness.bench.clock_ms)
    )
    assert redrive(harness, rate=8) == (12, 0, 0)
    assert len(times) == 6
    assert all(later - earlier >= 250 for earlier, later in pairwise(times))


def end_at_request(harness, number, error):
    """Raise an error when a request has arrived. GeneratorExit is a kill: nothing cleans up."""
    left = iter(range(number, -1000, -1))

    def end(body):
        if isinstance(body, ProduceRequest | SettleRequest) and next(left) == 0:
            raise error

    harness.lose = end


@pytest.mark.parametrize("error", [KeyboardInterrupt, GeneratorExit])
@pytest.mark.parametrize("number", range(14))
def test_a_filtered_run_that_ends_at_any_request_sends_each_once(monkeypatch, error, number):
    monkeypatch.setattr("ringlog.client.admin.redrive_partition.BLOCK", 8)
    monkeypatch.setattr("ringlog.client.admin.redrive_partition.BATCH_BYTES", 700)
    harness = with_letters(2, 14)
    end_at_request(harness, number, error)
    with pytest.raises(error):
        redrive(harness, match=lambda letter: letter.offset % 3)
    if error is GeneratorExit:
        harness.bench.advance(40_000)
    redrive(harness, match=lambda letter: letter.offset % 3)
    for partition in range(2):
        assert sent_values(harness, 14, partition) == [n for n in range(14) if n % 3]


@pytest.mark.parametrize("second_kill", [None, 1, 2, 4])
@pytest.mark.parametrize("restarts", [False, True])
def test_the_last_batch_of_a_killed_run_of_0_7_0_is_stored_once(monkeypatch, restarts, second_kill):
    def is_wanted(letter):
        return letter.offset != 5

    def kill_at(request):
        end_at_request(harness, request, GeneratorExit)
        with pytest.raises(GeneratorExit):
            redrive(harness, match=is_wanted)
        if restarts:
            harness.bench = restart_after_crash(
                harness.bench, harness.internal_client, CrashMode.KILL
            )
        harness.bench.advance(70_000)

    harness = with_letters(1, 200)
    with monkeypatch.context() as patch:
        patch.setattr("ringlog.client.admin.redrive_partition.BLOCK", 64)
        patch.setattr("ringlog.client.admin.redrive_member.LARGE_BLOCKS", "")
        kill_at(4)
    assert len(sent_values(harness, 200)) == 127
    if second_kill is not None:
        kill_at(second_kill)
    harness.requests.clear()
    redrive(harness, match=is_wanted)
    assert sent_values(harness, 200) == [n for n in range(200) if n != 5]
    assert sum(isinstance(one, ProduceRequest) for one in harness.requests) <= 2
    assert redrive(harness) == (1, 0, 199)
