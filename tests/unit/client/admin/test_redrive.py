"""Redrive: which dead letters are sent, what they contain, and that each is stored once."""

import asyncio
import random
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from ringlog.broker.groups.coordinator import EXPIRY_EVERY_MS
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
from ringlog.client.network.requests import Answer, AtLeader
from ringlog.client.protocol.groups import FetchCommittedRequest
from ringlog.client.protocol.messages import (
    FetchRequest,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
)
from ringlog.client.protocol.struct import Message
from ringlog.storage.records.codec import encode_batch
from tests.unit.broker.groups.office_bench import GROUP, TOPIC, described, fill, records_of
from tests.unit.client.steps_bench import Desk, fail, parked

LETTERS = f"{TOPIC}.{GROUP}.dlq"


def whole_result(desk: Desk, **named: object) -> RedriveResult:
    values = {"match": None, "rate": None, "dry_run": False, "on_progress": None, **named}
    return desk.go(desk.calls.redrive(TOPIC, GROUP, **values))  # type: ignore[arg-type]  # kwargs


def redrive(desk: Desk, **named: object) -> tuple[int, int, int]:
    found = whole_result(desk, **named)
    return found.redriven, found.unmatched, found.already


def parked_values(desk: Desk, *values: bytes) -> None:
    desk.bench.produce(encode_batch(values), topic=TOPIC)
    fail(desk, range(len(values)))


def noise(size_bytes: int) -> bytes:
    return random.Random(size_bytes).randbytes(size_bytes)


def test_dead_letters_are_redriven_once_unchanged_with_a_count_header() -> None:
    desk = Desk()
    parked(desk, 3)
    assert redrive(desk) == (3, 0, 0)
    back = records_of(desk.bench, TOPIC)[3:]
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
    assert redrive(desk) == (0, 0, 3)
    assert len(records_of(desk.bench, TOPIC)) == 6
    assert all(row.redriven for row in desk.go(desk.calls.list_dead_letters(TOPIC, GROUP)))


def test_redrive_progress_is_kept_while_the_dead_letter_topic_exists() -> None:
    desk = Desk(group_offsets_retention_ms=60_000)
    parked(desk, 3)
    redrive(desk, match=lambda letter: letter.offset)
    desk.bench.advance(2 * EXPIRY_EVERY_MS)
    with pytest.raises(UnknownGroup):
        described(desk.bench, GROUP)
    assert redrive(desk) == (1, 0, 2)
    desk.go(desk.calls.delete_topic(f"{TOPIC}.{GROUP}.dlq"))
    desk.bench.advance(2 * EXPIRY_EVERY_MS)
    with pytest.raises(UnknownGroup):
        described(desk.bench, f"{GROUP}.redrive")


def test_unmatched_dead_letters_remain_for_a_later_run() -> None:
    desk = Desk()
    parked(desk, 5)
    assert redrive(desk, match=lambda letter: letter.offset % 2) == (2, 3, 0)
    assert redrive(desk) == (3, 0, 2)
    values = sorted(record.value or b"" for record in records_of(desk.bench, TOPIC)[5:])
    assert values == [b"0", b"1", b"2", b"3", b"4"]


def test_dry_run_counts_and_sends_nothing() -> None:
    desk = Desk()
    parked(desk, 3)
    assert redrive(desk, dry_run=True) == (3, 0, 0)
    assert len(records_of(desk.bench, TOPIC)) == 3
    assert redrive(desk) == (3, 0, 0)


def test_batch_in_doubt_is_resent_by_the_next_run_and_stored_once() -> None:
    desk = Desk()
    parked(desk, 3)
    desk.lose = lambda body: isinstance(body, ProduceRequest)
    with pytest.raises(OutcomeUnknown, match="may have been redriven"):
        redrive(desk)
    desk.lose = lambda _body: False
    desk.bench.advance(40_000)
    assert redrive(desk) == (3, 0, 0)
    assert len(records_of(desk.bench, TOPIC)) == 6


def test_dead_letters_after_a_batch_in_doubt_go_in_a_separate_batch() -> None:
    desk = Desk()
    parked(desk, 3)
    desk.lose = lambda body: isinstance(body, ProduceRequest)
    with pytest.raises(OutcomeUnknown):
        redrive(desk)
    desk.lose = lambda _body: False
    fill(desk.bench, 2)
    fail(desk, (6, 7))
    desk.bench.advance(40_000)
    assert redrive(desk) == (5, 0, 0)
    back = [record.value for record in records_of(desk.bench, TOPIC)]
    assert back == [b"0", b"1", b"2"] * 2 + [b"0", b"1"] * 2


@pytest.mark.parametrize("doubt", ["a broker's bug", "an attempt was lost", "interrupted"])
def test_rejection_does_not_prove_that_a_batch_in_doubt_was_not_stored(
    monkeypatch: pytest.MonkeyPatch, doubt: str
) -> None:
    desk = Desk()
    parked(desk, 3)
    honest, interrupts = desk._answer, [KeyboardInterrupt()] * (doubt == "interrupted")

    def store_and_refuse(question: tuple[object, ...]) -> Answer:
        answer = honest(question)
        if not isinstance(answer.body, ProduceResponse):
            return answer
        if interrupts:
            raise interrupts.pop()
        error = InternalError("no") if doubt == "a broker's bug" else BatchTooLarge("no")
        body = ProduceResponse([ProduceResult(-1, -1, error.info())])
        return Answer(body, lost=doubt == "an attempt was lost")

    monkeypatch.setattr(desk, "_answer", store_and_refuse)
    with pytest.raises(OutcomeUnknown):
        redrive(desk)
    monkeypatch.undo()
    fill(desk.bench, 2)
    fail(desk, (6, 7))
    desk.bench.advance(40_000)
    assert redrive(desk) == (5, 0, 0)
    assert len(records_of(desk.bench, TOPIC)) == 10


def test_batch_stays_in_doubt_across_a_run_that_sends_nothing() -> None:
    desk = Desk()
    parked(desk, 3)
    desk.lose = lambda body: isinstance(body, ProduceRequest)
    with pytest.raises(OutcomeUnknown):
        redrive(desk)
    desk.lose = lambda _body: False
    desk.bench.advance(40_000)
    assert redrive(desk, match=lambda _letter: False) == (0, 3, 0)
    fill(desk.bench, 2)
    fail(desk, (6, 7))
    assert redrive(desk) == (5, 0, 0)
    assert len(records_of(desk.bench, TOPIC)) == 10


def three_partitions() -> Desk:
    desk = Desk(3)
    for partition in range(3):
        parked(desk, 2, partition=partition)
    return desk


@pytest.mark.parametrize(
    ("topic", "kind"),
    [(TOPIC, Message), (TOPIC, ProduceRequest), (LETTERS, Message), (LETTERS, FetchRequest)],
)
def test_unavailable_partitions_are_reported_after_the_others_finish(
    monkeypatch: pytest.MonkeyPatch, topic: str, kind: type[Message]
) -> None:
    desk = three_partitions()
    honest = desk._answer

    def answer(question: tuple[object, ...]) -> Answer:
        if question[0] in {AtLeader(topic, 0), AtLeader(topic, 1)} and isinstance(
            question[1], kind
        ):
            desk.bench.advance(31_000)  # longer than the session timeout
            return Answer(error=DeadlineExceeded("nobody leads it"), sent=False)
        return honest(question)

    monkeypatch.setattr(desk, "_answer", answer)
    with pytest.raises(DeadlineExceeded) as error:
        redrive(desk)
    assert (
        error.value.cause
        == "redrove 2 record(s); could not finish orders-0, orders-1: nobody leads it"
    )
    monkeypatch.undo()
    assert redrive(desk) == (4, 0, 2)
    assert [len(records_of(desk.bench, TOPIC, number)) for number in range(3)] == [4, 4, 4]


def test_unknown_outcome_is_reported_first_while_other_partitions_finish() -> None:
    desk = three_partitions()
    desk.bench.core.partitions.damage(desk.bench.partition(TOPIC, 0), PartitionDamaged("planted"))
    desk.lose = lambda body: isinstance(body, ProduceRequest) and body.partitions[0].partition == 1
    with pytest.raises(
        OutcomeUnknown, match=r"redrove 2 record\(s\); could not finish orders-0, orders-1: "
    ):
        redrive(desk)
    desk.lose = lambda _body: False
    fill(desk.bench, 2, 1)
    fail(desk, (4, 5), partition=1)
    desk.bench.advance(40_000)
    with pytest.raises(
        PartitionDamaged, match=r"redrove 4 record\(s\); could not finish orders-0: .*planted"
    ):
        redrive(desk)
    assert len(records_of(desk.bench, TOPIC, 1)) == 8


def test_run_with_a_rejected_batch_does_not_block_the_next_run() -> None:
    desk = Desk()
    parked_values(desk, noise(30_000))

    def lower_the_limit(_letter: object) -> bool:
        desk.bench.alter(TOPIC, max_message_bytes="20000")
        return True

    with pytest.raises(BatchTooLarge):
        redrive(desk, match=lower_the_limit)
    desk.bench.alter(TOPIC, max_message_bytes="40000")
    assert redrive(desk) == (1, 0, 0)
    assert len(records_of(desk.bench, TOPIC)) == 2


def test_interrupted_batch_is_completed_and_counted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    desk = Desk()
    parked(desk, 3)

    def interrupt(body: Message) -> bool:
        if isinstance(body, ProduceRequest):
            sends.append(body)
            if len(sends) == 1:
                raise KeyboardInterrupt
        return False

    sends: list[Message] = []
    desk.lose = interrupt
    with pytest.raises(KeyboardInterrupt):
        redrive(desk)
    (said,) = caplog.messages
    assert "ended early after 3 records; the next run resumes" in said
    assert redrive(desk) == (0, 0, 3)
    assert len(records_of(desk.bench, TOPIC)) == 6


def test_all_batches_of_a_large_redrive_are_stored() -> None:
    desk = Desk()
    parked(desk, 130)
    assert redrive(desk) == (130, 0, 0)
    back = [record.value for record in records_of(desk.bench, TOPIC)[130:]]
    assert back == [b"%d" % number for number in range(130)]


def test_record_that_fails_again_is_redriven_with_a_higher_count() -> None:
    desk = Desk()
    parked(desk, 1)
    redrive(desk)
    fail(desk, [1])
    assert redrive(desk) == (1, 0, 1)
    headers = records_of(desk.bench, TOPIC)[2].headers
    assert [value for name, value in headers if name == "ringlog.redrive.count"] == [b"2"]


def test_foreign_record_in_the_dead_letter_topic_is_not_redriven() -> None:
    desk = Desk()
    parked(desk, 1)
    letters = f"{TOPIC}.{GROUP}.dlq"
    (letter,) = records_of(desk.bench, letters)
    elsewhere = [
        (name, b"another" if name == "ringlog.dlq.topic" else value)
        for name, value in letter.headers
    ]
    desk.bench.produce(encode_batch([b"x"] * 2, headers=[elsewhere, ()]), topic=letters)
    assert redrive(desk) == (1, 0, 0)
    assert len(records_of(desk.bench, TOPIC)) == 2


def test_oversized_dead_letter_stays_and_does_not_block_others() -> None:
    desk = Desk()
    parked_values(desk, b"0", noise(30_000), b"2")
    desk.bench.alter(TOPIC, max_message_bytes="20000")
    dry, found = whole_result(desk, dry_run=True), whole_result(desk)
    assert (found.redriven, found.refused) == (dry.redriven, dry.refused) == (2, 1)
    assert [record.value for record in records_of(desk.bench, TOPIC)[3:]] == [b"0", b"2"]
    assert "the dead letter at offset 1 of" in found.why
    _, _, needed = found.why.rpartition(f"ringlog topic alter {TOPIC} --config max.message.bytes=")
    desk.bench.alter(TOPIC, max_message_bytes=needed)
    assert redrive(desk) == (1, 0, 2)


def test_batches_are_split_or_compressed_to_fit_the_topic_limit() -> None:
    desk = Desk()
    values = [*(noise(size_bytes) for size_bytes in range(9_000, 9_009)), b"y" * 500_000]
    parked_values(desk, *values)
    desk.bench.alter(TOPIC, max_message_bytes="20000")
    assert whole_result(desk) == RedriveResult(10, 0, 0, 0)
    assert [record.value for record in records_of(desk.bench, TOPIC)[10:]] == values


def test_dead_letters_of_missing_partitions_wait_until_partitions_are_added() -> None:
    desk = Desk(3)
    for partition in range(3):
        parked(desk, 2, partition=partition)
    desk.bench.delete(TOPIC)
    desk.bench.create(TOPIC, 2)
    found = whole_result(desk)
    assert (found.redriven, found.refused) == (4, 2)
    assert found.why.endswith(f"ringlog topic add-partitions {TOPIC} 3")
    desk.go(desk.calls.add_partitions(TOPIC, 3))
    assert redrive(desk) == (2, 0, 4)
    assert len(records_of(desk.bench, TOPIC, 2)) == 2


@pytest.mark.parametrize("rate", [0, 1e-320, 1e300])
def test_invalid_rate_is_rejected(rate: float) -> None:
    with pytest.raises(InvalidArgument, match="rate is"):
        redrive(Desk(), rate=rate)


def test_string_as_match_is_rejected_with_an_example_function() -> None:
    with pytest.raises(InvalidArgument, match="match is 'timeout'") as refusal:
        redrive(Desk(), match="timeout")
    assert "match=lambda letter: 'timeout' in letter.reason" in refusal.value.hint


def test_rate_limit_spreads_batches_evenly() -> None:
    desk = Desk()
    parked(desk, 8)
    times: list[int] = []

    def note(body: Message) -> bool:
        if isinstance(body, ProduceRequest):
            times.append(desk.bench.clock_ms)
        return False

    desk.lose = note
    assert redrive(desk, rate=8) == (8, 0, 0)
    assert len(times) == 4
    assert times[-1] - times[0] >= 750


def test_progress_is_reported_and_ends_at_the_total() -> None:
    desk = Desk(2)
    parked(desk, 3)
    told: list[tuple[int, int]] = []
    redrive(desk, on_progress=lambda done, total: told.append((done, total)))
    assert told[-1] == (3, 3)


@pytest.mark.parametrize("is_reset", [False, True])
def test_resetting_or_deleting_the_redrive_group_allows_another_redrive(*, is_reset: bool) -> None:
    desk = Desk()
    parked(desk, 3)
    redrive(desk)
    if is_reset:
        desk.go(
            desk.calls.reset_group(
                f"{GROUP}.redrive", f"{TOPIC}.{GROUP}.dlq", "earliest", force=False
            )
        )
    else:
        desk.go(desk.calls.delete_group(f"{GROUP}.redrive"))
    assert redrive(desk) == (3, 0, 0)
    assert len(records_of(desk.bench, TOPIC)) == 9


def test_run_that_only_closes_gaps_ignores_the_gap_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    desk = Desk()
    parked(desk, 8)
    redrive(desk, match=lambda letter: letter.offset % 2)
    monkeypatch.setattr(Ledger, "is_full", lambda ledger: ledger.unsettled_ranges > 1)
    assert redrive(desk, rate=4) == (4, 0, 4)


def test_purge_during_a_redrive_stops_it_with_an_explanation() -> None:
    desk = Desk()
    parked(desk, 3)

    def purge(body: Message) -> bool:
        if isinstance(body, FetchCommittedRequest) and not body.with_settled:  # during the join
            desk.bench.delete_records(2, topic=f"{TOPIC}.{GROUP}.dlq")
        return False

    desk.lose = purge
    assert "deleted during the redrive" in whole_result(desk).stopped
    assert redrive(desk) == (1, 0, 0)


class Later:
    """An awaitable that is not a coroutine, like a task or a future."""

    def __await__(self) -> Iterator[None]:
        yield


@pytest.mark.parametrize("make", [partial(asyncio.sleep, 0), Later, Later().__await__])
def test_awaitable_result_of_match_is_rejected(make: Callable[[], object]) -> None:
    desk = Desk()
    parked(desk, 3)
    with pytest.raises(InvalidArgument, match=r"match (gave|returned) a"):
        redrive(desk, match=lambda _: make())
    with pytest.raises(InvalidArgument, match="on_progress gave a coroutine"):
        redrive(desk, dry_run=True, on_progress=lambda *_: asyncio.sleep(0))
    assert redrive(desk) == (3, 0, 0)


def test_slow_match_works_until_it_exceeds_the_session_timeout() -> None:
    desk = Desk()
    parked(desk, 4)

    def taking(time_ms: int, _letter: object) -> bool:
        desk.bench.advance(time_ms)
        return True

    with pytest.raises(DeadlineExceeded, match=r"stalled for 40 s.*each call of match"):
        redrive(desk, match=partial(taking, 40_000))
    assert redrive(desk, match=partial(taking, 12_000)) == (4, 0, 0)


def test_batches_are_limited_by_size() -> None:
    desk = Desk()
    parked_values(desk, *[noise(100_000)] * 5)
    assert redrive(desk) == (5, 0, 0)
    assert sum(isinstance(one, ProduceRequest) for one in desk.asked) == 3
