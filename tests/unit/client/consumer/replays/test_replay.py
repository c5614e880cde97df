"""The bounds of a replay, tested with an in-memory consumer."""

from collections.abc import Generator, Iterable, Mapping
from types import SimpleNamespace
from typing import cast

import pytest

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.consumer.core import ConsumerCore
from ringlog.client.consumer.replays.replay import Bound, Replay
from ringlog.client.errors import (
    CorruptRecord,
    DeadlineExceeded,
    DeserializationFailed,
    InvalidArgument,
    OffsetOutOfRange,
    RinglogError,
)
from ringlog.client.fetch.requests import COMMITTED_END, LOG_END
from ringlog.client.health import Health
from ringlog.client.network.operations import Operation
from ringlog.client.network.requests import Response
from ringlog.client.protocol.messages import DELETED_TIME
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

BASE_MS = 1_700_000_000_000


class ListReader:
    """Two partitions, with offsets 2 to 9 and 0 to 4. The records are a second apart."""

    starts = (2, 0)
    tops = (10, 5)
    _skipped_count = 0
    _on_lost = None
    _config = ConsumerConfig(value_deserializer=bytes)
    _client = SimpleNamespace(
        network=SimpleNamespace(metadata=SimpleNamespace(gaps=lambda *_: ())),
        config=SimpleNamespace(request_timeout_ms=3_000),
    )
    beyond = 2
    """The number of records appended after the replay started."""

    def __init__(self) -> None:
        self._lookups = self._positions = self._assignment = self._poller = self
        self.positions = list(self.starts)
        self.paused: set[int] = set()
        self.polls = 0
        self.closed = False
        self.stuck_at: int | None = None

    def __enter__(self) -> ListReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.closed = True

    def partitions_of(self, topics: list[str]) -> Operation[list[TopicPartition]]:
        yield from ()
        assert topics == ["t"]
        return [TopicPartition("t", 1), TopicPartition("t", 0)]

    def filter_by(self, _wanted, *, keeps_runs):
        assert not keeps_runs

    def look_up_starts(self, _partitions):
        pass

    def assign(self, _partitions: object) -> Operation[None]:
        yield from ()

    def known(self) -> dict[TopicPartition, int]:
        return {TopicPartition("t", number): at for number, at in enumerate(self.positions)}

    def find_each(
        self, partitions: Iterable[TopicPartition], target: int
    ) -> Operation[dict[TopicPartition, int]]:
        yield from ()
        special = {COMMITTED_END: self.tops, LOG_END: self.tops, DELETED_TIME: (-1, -1)}
        found = special.get(target, self.starts)
        return {one: found[one.partition] for one in partitions}

    def find_times(
        self, times: Mapping[TopicPartition, int]
    ) -> Operation[dict[TopicPartition, int | None]]:
        yield from ()
        found: dict[TopicPartition, int | None] = {}
        for one, time_ms in times.items():
            offset = max(self.starts[one.partition], -((BASE_MS - time_ms) // 1_000))
            found[one] = offset if offset < self.tops[one.partition] else None
        return found

    def seek(self, _topic: str, partition: int, offset: int) -> None:
        self.positions[partition] = offset

    def position(self, _topic: str, partition: int) -> Operation[int]:
        yield from ()
        return self.positions[partition]

    def extend_ends(self, ends):
        yield from ()
        return ends

    def waits_for_transaction(self):
        return False

    def possibly_at_end(self, ends: Mapping[TopicPartition, int]) -> list[TopicPartition]:
        return list(ends)

    def pause(self, partition: TopicPartition) -> None:
        self.paused.add(partition.partition)

    def health(self) -> Health:
        return Health("waiting", 0, "t-0: no leader", "")

    def _do_poll(self, _timeout: float, _most: int) -> Operation[list[Record]]:
        yield from ()
        self.polls += 1
        for number in {0, 1} - self.paused:
            # Each poll returns three records, regardless of the bound.
            first = self.positions[number]
            last = min(first + 3, self.tops[number] + self.beyond)
            if self.stuck_at is not None and first >= self.stuck_at:
                continue
            self.positions[number] = last
            return [
                Record("t", number, offset, BASE_MS + 1_000 * offset, None, b"", ())
                for offset in range(first, last)
            ]
        return []


def replay(
    start: Bound = None, end: Bound = None, *, reader: ListReader | None = None
) -> Generator[Record]:
    """Run a replay by position, the way `Consumer.replay` does."""
    return drive(Replay("t", start, end, timeout_ms=3_000, exact=False), reader or ListReader())


def drive(replay: Replay, reader: ListReader) -> Generator[Record]:
    with reader:
        done(replay.begin(cast("ConsumerCore", reader)))
        while (records := done(replay.next_records(cast("ConsumerCore", reader)))) is not None:
            yield from records


def done[T](call: Operation[T]) -> T:
    """Run an operation that never waits, and return its result. Its requests fail."""
    try:
        action = next(call)
        call.send([Response(error=DeadlineExceeded("no leader"))] * len(action.requests))
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("it waits")


def places(start: Bound = None, end: Bound = None) -> list[tuple[int, int]]:
    return [(one.partition, one.offset) for one in replay(start, end)]


ALL = [*((0, offset) for offset in range(2, 10)), *((1, offset) for offset in range(5))]


@pytest.mark.parametrize(
    ("start", "end", "expected"),
    [
        (None, None, ALL),
        ({0: 4, 1: 3}, {0: 6, 1: 4}, [(0, 4), (0, 5), (1, 3)]),
        ({0: 8}, {1: 1}, [(0, 8), (0, 9), (1, 0)]),
        (None, {0: 3, 1: 0}, [(0, 2)]),
        (BASE_MS + 3_500, BASE_MS + 4_500, [(0, 4), (1, 4)]),
        (0, BASE_MS + 1_000, [(1, 0)]),
        (BASE_MS + 7_000, None, [(0, 7), (0, 8), (0, 9)]),
        (None, BASE_MS + 99_000, ALL),
        (BASE_MS + 99_000, None, []),
        ({0: 5, 1: 5}, {0: 5, 1: 2}, []),
        ({0: 9, 1: 5}, {0: 200}, [(0, 9)]),
        ({}, {}, ALL),
    ],
)
def test_replay_returns_exactly_the_records_between_its_bounds(
    start: Bound, end: Bound, expected: list[tuple[int, int]]
) -> None:
    assert places(start, end) == expected


def test_start_beyond_the_log_end_raises() -> None:
    reader = ListReader()
    with pytest.raises(OffsetOutOfRange, match="offset 998 is beyond the end of t-0"):
        list(replay({0: 998, 1: 998}, {0: 999, 1: 999}, reader=reader))
    assert reader.polls == 0


def test_empty_range_does_not_wait() -> None:
    reader = ListReader()
    assert not list(replay({0: 5, 1: 5}, {0: 5, 1: 2}, reader=reader))
    assert reader.polls == 0


@pytest.mark.parametrize("call", ["_do_poll", "position"])
def test_deleted_start_offset_raises(monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    """The first call after the broker's response raises the error, whichever call that is."""

    def gone(*_: object) -> None:
        raise OffsetOutOfRange("gone", hint="seek")

    monkeypatch.setattr(ListReader, call, gone)
    with pytest.raises(
        OffsetOutOfRange, match=r"gone \(pass an offset within that range as `start`"
    ):
        places({0: 1})
    with pytest.raises(
        OffsetOutOfRange, match=r"gone \(retention or delete_records removed records"
    ):
        places(None)


def test_nothing_is_read_before_the_first_record_is_asked_for() -> None:
    reader = ListReader()
    records = replay(reader=reader)
    assert reader.polls == 0
    assert next(records).offset == 2
    assert not reader.closed
    records.close()
    assert reader.closed


def test_the_reader_is_closed_at_the_end() -> None:
    reader = ListReader()
    assert len(list(replay(reader=reader))) == len(ALL)
    assert reader.closed


@pytest.mark.parametrize(
    "bound", ["first", 1.5, True, [1], -1, {-1: 0}, {"0": 0}, {0: "0"}, {0: -1}]
)
def test_invalid_bound_is_rejected_at_once(bound: Bound) -> None:
    for arguments in ((bound, None), (None, bound)):
        name = "start" if arguments[0] is bound else "end"
        with pytest.raises(InvalidArgument, match=rf"{name}(\[0\])? is "):
            replay(*arguments)


def test_a_partition_that_does_not_exist_is_refused() -> None:
    for bounds in (({2: 0}, None), (None, {0: 1, 2: 0})):
        with pytest.raises(InvalidArgument, match=r"has 2 partitions, so \[2\] is out of range"):
            places(*bounds)


def test_replay_without_progress_fails_with_the_cause() -> None:
    reader = ListReader()
    reader.stuck_at = 5
    seen = []
    with pytest.raises(DeadlineExceeded, match="no progress: t-0: no leader"):
        seen += [one.offset for one in replay({0: 2, 1: 5}, reader=reader)]
    assert seen == []
    assert reader.polls == 1 + 4


def test_a_replay_ends_at_the_end_of_the_log() -> None:
    reader = ListReader()
    reader.beyond = 0
    assert len(list(replay(reader=reader))) == len(ALL)


def test_each_record_restarts_the_progress_timeout() -> None:
    reader = ListReader()
    records = replay({0: 2, 1: 5}, reader=reader)
    assert [next(records).offset for _ in range(3)] == [2, 3, 4]
    reader.stuck_at = 5
    with pytest.raises(DeadlineExceeded):
        next(records)
    assert reader.polls == 1 + 4


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (DeserializationFailed("bad", record=Record("t", 1, 2, 0, None, b"", ())), "{0: 4, 1: 3}"),
        (CorruptRecord("bad", hint="seek past it"), "start={0: 4, 1: 0}"),
    ],
)
def test_seek_hint_is_rewritten_in_terms_of_start(error: RinglogError, advice: str) -> None:
    replay, cause = Replay("t", {0: 7}, {0: 4}, timeout_ms=1), ValueError()
    reader = cast("ConsumerCore", ListReader())
    done(replay.begin(reader))
    with pytest.raises(type(error)) as raised, replay._rewriting_hints(reader):
        raise error from cause
    assert advice in raised.value.hint
    assert raised.value.__cause__ is cause
