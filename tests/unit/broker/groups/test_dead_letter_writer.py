"""The steps of a dead-letter copy, its producer sequence, and retries after failures."""

import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from ringlog.broker.groups import dead_letter_writer
from ringlog.broker.groups.dead_letter_writer import (
    INITIAL_BACKOFF_MS,
    MAX_BACKOFF_MS,
    SLOW_RESPONSE_MS,
    STEP_TIMEOUT_MS,
    DeadLetter,
    DeadLetterWriter,
    ProducerSequence,
    encode_dead_letter,
)
from ringlog.broker.network.internal_client import OnResponse
from ringlog.broker.runtime.timers import HeapTimer, TimerHeap
from ringlog.client.errors import (
    DiskFull,
    ErrorInfo,
    InvalidTimestamp,
    NotLeader,
    OffsetOutOfRange,
    OutOfOrderSequence,
    RegistryUnavailable,
    RinglogError,
    UnknownTopic,
)
from ringlog.client.network.requests import Response, Route
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import Record, decode_records, encode_batch
from ringlog.storage.types import Buffer, Offset

UUID = b"u" * 16
SOURCE = encode_batch([b"a", b"b"], keys=[b"k", None], headers=[(("h", b"1"),)] * 2, base_offset=7)


class World:
    """A fake clock, internal client and coordinator for one partition's dead letters."""

    def __init__(self, *offsets: int) -> None:
        self.clock_ms = 0
        self.timers = TimerHeap()
        self.waiting = list(offsets)
        self.has_topic = True
        self.numbers: dict[int, ProducerSequence] = {}
        self.log: list[str] = []
        self.troubled_groups: list[str] = []
        self.refreshed: list[list[str]] = []
        self.asked: list[tuple[m.Message, Sequence[Buffer], OnResponse]] = []
        self.numbering: list[Callable[[RinglogError | None], None]] = []
        self.begin: Callable[[Callable[[], None]], None] = lambda job: job()
        self.writer = DeadLetterWriter(self, self, self, random.Random(1))

    def run(
        self, topic: str, fn: Callable[[], Any], on_done: Callable[[Any, Exception | None], None]
    ) -> None:
        def job() -> None:
            try:
                result = fn()
            except StorageError as error:
                on_done(None, error)
            else:
                on_done(result, None)

        del topic
        self.begin(job)

    def now_ms(self) -> int:
        return 1_700_000_000_000

    def monotonic_ms(self) -> int:
        return self.clock_ms

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> HeapTimer:
        return self.timers.call_at(monotonic_ms, callback)

    def advance(self, by_ms: int) -> None:
        self.clock_ms += by_ms
        self.timers.run_due(self.clock_ms)

    def request(
        self,
        route: Route,
        body: m.Message,
        frames: Sequence[Buffer] = (),
        *,
        timeout_ms: int,
        on_done: OnResponse,
    ) -> None:
        del route, timeout_ms
        self.asked.append((body, frames, on_done))

    def refresh(self, topics: Sequence[str]) -> None:
        self.refreshed.append(list(topics))

    def close(self) -> None:
        """Do nothing."""

    def next_dead_letter(
        self, group_id: str, topic_uuid: bytes, partition: int
    ) -> DeadLetter | None:
        if not self.waiting:
            return None
        offset = self.waiting[0]
        numbers = self.numbers.get(offset)
        where = ("t", topic_uuid, partition, offset)
        why = (4, "no good", "m", 1_000)
        return DeadLetter(*where, group_id, "t.g.dlq", *why, numbers, has_topic=self.has_topic)

    def log_sequence(
        self,
        dead_letter: DeadLetter,
        numbers: ProducerSequence,
        on_done: Callable[[RinglogError | None], None],
    ) -> None:
        self.numbers[dead_letter.offset] = numbers
        self.log.append(f"number {dead_letter.offset}")
        self.numbering.append(on_done)

    def on_stored(self, dead_letter: DeadLetter) -> None:
        self.waiting.remove(dead_letter.offset)
        self.log.append(f"parked {dead_letter.offset}")

    def on_expired(self, dead_letter: DeadLetter, log_start: int) -> None:
        self.waiting.remove(dead_letter.offset)
        self.log.append(f"gone below {log_start}")

    def on_read_failed(self, dead_letter: DeadLetter) -> None:
        """Do nothing, since these tests never truncate a log."""

    def on_failure(self, group_id: str) -> None:
        self.troubled_groups.append(group_id)

    def look(self) -> None:
        self.writer.start(self, "g", UUID, 0)

    def read(self, frame: bytes = SOURCE) -> None:
        _, _, on_done = self.asked.pop()
        on_done(Response(body=m.FetchResponse([m.FetchResult(9, 0, 0)]), frames=[frame]))

    def refuse_read(self, error: RinglogError) -> None:
        _, _, on_done = self.asked.pop()
        on_done(Response(error=error))

    def out_of_range(self, log_start: int) -> None:
        _, _, on_done = self.asked.pop()
        row = m.FetchResult(log_start, log_start, -1, OffsetOutOfRange("not here").info())
        on_done(Response(body=m.FetchResponse([row])))

    def numbered(self, error: RinglogError | None = None) -> None:
        self.numbering.pop()(error)

    def write(self, error: ErrorInfo | None = None) -> bytes:
        body, frames, on_done = self.asked.pop()
        assert isinstance(body, m.ProduceRequest)
        assert body.acks == m.ACKS_ALL
        on_done(Response(body=m.ProduceResponse([m.ProduceResult(0, 0, error)])))
        return bytes(frames[0])


def test_record_is_read_sequenced_and_written_before_it_is_finished() -> None:
    world = World(7)
    world.look()
    world.look()
    assert len(world.asked) == 1
    world.read()
    assert (world.log, world.asked) == (["number 7"], [])
    world.numbered()
    assert world.log == ["number 7"]
    (copied,) = decode_records(world.write())
    assert world.log == ["number 7", "parked 7"]
    assert (copied.key, copied.value, copied.headers[0]) == (b"k", b"a", ("h", b"1"))
    assert world.asked == []


def test_origin_headers_follow_the_original_headers() -> None:
    record = Record(Offset(7), 55, None, b"\xff\x00", (("ringlog.dlq.topic", b"mine"), ("h", None)))
    dead_letter = DeadLetter("t", UUID, 3, 7, "g", "d", 4, "ä", "m", 99, None)
    (copied,) = decode_records(
        encode_dead_letter(record, dead_letter, ProducerSequence(5 << 20, 0, 2), 77)
    )
    assert copied.timestamp == 77
    assert copied.headers[:2] == record.headers
    assert copied.headers[2:] == tuple(
        (f"ringlog.dlq.{name}", value.encode())
        for name, value in {
            "topic": "t",
            "partition": "3",
            "offset": "7",
            "timestamp_ms": "55",
            "group": "g",
            "member": "m",
            "attempts": "4",
            "reason": "ä",
            "parked_ms": "99",
        }.items()
    )
    assert (copied.key, copied.value) == (None, b"\xff\x00")


def test_copies_of_a_partition_are_sequential_and_share_a_producer_id() -> None:
    world = World(7, 8)
    world.look()
    headers = []
    for _ in range(2):
        world.read()
        world.numbered()
        headers.append(read_header(world.write()))
    assert [header.base_sequence for header in headers] == [0, 1]
    assert len({header.producer_id for header in headers}) == 1
    assert headers[0].producer_id % (1 << 20) == 0


def test_logged_sequence_is_reused() -> None:
    world = World(7)
    world.numbers[7] = ProducerSequence(77 << 20, 0, 5)
    world.look()
    world.read()
    header = read_header(world.write())
    assert (header.producer_id, header.base_sequence) == (77 << 20, 5)
    assert world.log == ["parked 7"]


def test_failed_step_is_reported_and_retried_with_backoff() -> None:
    world = World(7)
    world.look()
    pause_ms = INITIAL_BACKOFF_MS
    for _ in range(8):
        world.refuse_read(DiskFull("no room"))
        failure = world.writer.failure("g", UUID, 0)
        assert failure is not None
        assert failure.cause == "no room"
        world.advance(pause_ms - 1)
        assert world.asked == []
        world.advance(1)
        assert len(world.asked) == 1
        pause_ms = min(2 * pause_ms, MAX_BACKOFF_MS)
    world.read()
    world.numbered()
    world.write()
    assert world.writer.failure("g", UUID, 0) is None


def test_slow_response_is_reported_before_the_request_times_out() -> None:
    world = World(7)
    world.look()
    world.advance(SLOW_RESPONSE_MS - 1)
    assert world.writer.failure("g", UUID, 0) is None
    world.advance(1)
    failure = world.writer.failure("g", UUID, 0)
    assert failure is not None
    assert failure.cause == "the leader of t-0 has not responded for 3 s"
    assert world.troubled_groups == ["g"]
    world.refuse_read(DiskFull("no room"))
    assert world.troubled_groups == ["g"], "the failure is reported only once"
    world.has_topic = False
    world.advance(INITIAL_BACKOFF_MS)
    world.advance(SLOW_RESPONSE_MS)
    failure = world.writer.failure("g", UUID, 0)
    assert failure is not None
    assert "the controller has not responded" in failure.cause


def test_answered_request_is_not_reported_as_slow() -> None:
    world = World(7)
    world.look()
    world.read()
    world.advance(SLOW_RESPONSE_MS)
    assert world.writer.failure("g", UUID, 0) is None


def test_missing_topic_is_created_first_or_the_failure_is_reported() -> None:
    world = World(7)
    world.has_topic = False
    world.look()
    assert world.writer.failure("g", UUID, 0) is None, "creating the topic is not a failure"
    body, _, on_done = world.asked.pop()
    assert body == g.PrepareGroupRequest("g", ["t"], "t.g.dlq", STEP_TIMEOUT_MS)
    on_done(Response(error=RegistryUnavailable("no registry")))
    assert isinstance(failure := world.writer.failure("g", UUID, 0), RegistryUnavailable)
    assert failure.cause.startswith("cannot create or grow dead-letter topic 't.g.dlq'")
    assert (world.log, world.asked) == ([], [])
    world.advance(INITIAL_BACKOFF_MS)
    _, _, on_done = world.asked.pop()
    on_done(Response(body=g.PrepareGroupResponse(["t.g.dlq"])))
    world.read()
    world.numbered()
    world.write()
    assert world.log == ["number 7", "parked 7"]
    assert world.writer.failure("g", UUID, 0) is None


def test_metadata_is_refreshed_when_the_topic_disappears() -> None:
    world = World(7)
    world.look()
    world.read()
    world.numbered()
    world.write(UnknownTopic("no such topic").info())
    assert world.refreshed == [["t", "t.g.dlq"]]
    world.has_topic = False
    world.advance(INITIAL_BACKOFF_MS)
    ((body, _, _),) = world.asked
    assert isinstance(body, g.PrepareGroupRequest)


def test_forgotten_producer_id_is_replaced() -> None:
    world = World(7)
    world.look()
    world.read()
    world.numbered()
    first = world.numbers[7]
    world.write(OutOfOrderSequence("gap").info())
    assert world.numbers[7].producer_id != first.producer_id
    world.numbered()
    assert read_header(world.write()).producer_id == world.numbers[7].producer_id


def test_expired_record_is_skipped_and_the_next_copy_starts_a_new_sequence() -> None:
    world = World(7, 8)
    world.numbers[7] = ProducerSequence(77 << 20, 0, 0)
    world.look()
    world.out_of_range(log_start=8)
    assert world.log == ["gone below 8"]
    world.read()
    world.numbered()
    assert read_header(world.write()).base_sequence == 0


def test_unused_sequence_number_leaves_no_gap() -> None:
    world = World(7, 8)
    world.look()
    world.read()
    world.numbered()
    world.write(DiskFull("no room").info())
    world.advance(INITIAL_BACKOFF_MS)
    world.out_of_range(log_start=8)
    assert world.writer.failure("g", UUID, 0) is None, "the next record has not failed"
    world.read()
    world.numbered()
    header = read_header(world.write())
    assert header.base_sequence == 0
    assert header.producer_id != world.numbers[7].producer_id


@pytest.mark.parametrize("frame", [b"", SOURCE[:-1], encode_batch([b"x"], base_offset=3)])
def test_response_without_the_record_is_a_failure_and_writes_nothing(frame: bytes) -> None:
    world = World(7)
    world.look()
    world.read(frame)
    assert world.writer.failure("g", UUID, 0) is not None
    assert (world.log, world.asked) == ([], [])


def test_sequence_that_could_not_be_logged_is_not_used() -> None:
    world = World(7)
    world.look()
    world.read()
    world.numbered(DiskFull("no"))
    assert world.asked == []


def test_dropped_writer_takes_no_further_steps() -> None:
    world = World(7)
    world.look()
    reading = world.asked[-1]
    world.writer.drop()
    world.read()
    world.look()
    world.advance(10_000)
    assert (world.asked, world.log) == ([], [])
    assert reading is not None


def test_metadata_is_refreshed_when_a_partition_moves() -> None:
    world = World(7)
    world.look()
    world.read()
    world.numbered()
    world.write(DiskFull("no room").info())
    assert world.refreshed == []
    world.advance(INITIAL_BACKOFF_MS)
    world.refuse_read(NotLeader("elsewhere"))
    assert world.refreshed == [["t", "t.g.dlq"]]


def test_copy_has_no_timestamp_if_the_leader_clock_is_far_behind() -> None:
    world = World(7)
    world.look()
    world.read()
    world.numbered()
    (copied,) = decode_records(world.write(InvalidTimestamp("ahead").info()))
    assert copied.timestamp > 0
    world.advance(INITIAL_BACKOFF_MS)
    world.read()
    (copied,) = decode_records(world.write())
    assert (copied.timestamp, world.log[-1]) == (-1, "parked 7")


def test_record_beyond_the_leader_end_offset_is_not_treated_as_expired() -> None:
    world = World(7)
    world.look()
    world.out_of_range(log_start=3)
    assert isinstance(world.writer.failure("g", UUID, 0), OffsetOutOfRange)
    world.advance(INITIAL_BACKOFF_MS)
    world.read()
    assert world.log == ["number 7"]


def test_copy_is_not_rewritten_when_logging_its_completion_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(dead_letter: DeadLetter) -> None:
        if refusals:
            raise refusals.pop()
        World.on_stored(world, dead_letter)

    world, refusals = World(7), [NotLeader("the other of two is away")] * 2
    monkeypatch.setattr(world, "on_stored", refuse)
    world.look()
    world.read()
    world.numbered()
    world.write()
    world.advance(MAX_BACKOFF_MS)
    assert isinstance(world.writer.failure("g", UUID, 0), NotLeader)
    world.advance(MAX_BACKOFF_MS)
    assert (world.log, world.asked) == (["number 7", "parked 7"], [])


def test_copy_restarts_if_its_sequence_was_not_committed() -> None:
    world = World(7)
    world.look()
    world.read()
    world.numbers.clear()
    world.numbered(DiskFull("no room"))
    assert not world.asked
    world.advance(MAX_BACKOFF_MS)
    world.read()
    world.numbered()
    world.write()
    assert world.log == ["number 7", "number 7", "parked 7"]


@pytest.mark.parametrize("jobs_before_the_drop", [0, 1, 2])
def test_decoding_and_encoding_run_on_workers_and_are_ignored_after_a_drop(
    monkeypatch: pytest.MonkeyPatch, jobs_before_the_drop: int
) -> None:
    world = World(7)
    jobs: list[Callable[[], None]] = []
    world.begin = jobs.append
    world.look()
    steps: list[Callable[[], None]] = [world.read, world.numbered]
    for done, step in enumerate(steps):
        with monkeypatch.context() as on_the_reactor:
            on_the_reactor.delattr(dead_letter_writer, "decode_records")
            on_the_reactor.delattr(dead_letter_writer, "encode_batch")
            step()
        if done == jobs_before_the_drop:
            world.writer.drop()
        jobs.pop()()
        if world.writer.is_dropped:
            assert (world.numbering, world.asked) == ([], [])
            return
    world.write()
    assert world.log == ["number 7", "parked 7"]


def test_record_with_too_many_headers_is_reported_as_a_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ringlog.storage.records.codec.MAX_HEADER_COUNT", 9)
    world = World(7)
    world.look()
    world.read()
    world.numbered()
    assert "cannot be copied: more than 9 headers" in str(world.writer.failure("g", UUID, 0))
