"""Running handlers on several threads and acknowledging their records."""

import asyncio
import threading
from collections import defaultdict
from collections.abc import Callable

import pytest

from ringlog.client.consumer.handlers.scheduler import HandlerScheduler
from ringlog.client.consumer.handlers.worker_threads import Workers
from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.client.group.failure_reasons import Reason, reason_of, text_of
from ringlog.client.record import Record
from ringlog.client.runtime.handler_sends import HAS_WORKERS
from ringlog.client.runtime.signal_safe import Monitor
from tests.unit.client.group.scheduler_world import PrefetchedRecords, record

FAR_S = 20


class RecordingConsumer:
    def __init__(self) -> None:
        self.said: list[tuple[str, int, object]] = []
        self.counts = True

    def ack(self, record: Record) -> bool:
        self.said.append(("ack", record.offset, None))
        return True

    def nack(self, record: Record, delay_ms: int | None = None, reason: Reason = "") -> bool:
        self.said.append(("nack", record.offset, text_of(reason)))
        return self.counts


def handle_all(
    ready: PrefetchedRecords,
    consumer: RecordingConsumer,
    handler: Callable[[Record], object],
    concurrency: int = 1,
) -> None:
    """Run the workers until every record has been started or the run ends."""
    with Workers(consumer, handler, concurrency, ready.scheduler) as scheduler, ready.changed:
        while ready.prefetched and not scheduler.is_over:
            ready.changed.wait(FAR_S)


def test_handler_return_acks_and_exception_nacks_with_its_reason() -> None:
    consumer = RecordingConsumer()

    def handler(one: Record) -> None:
        if one.offset == 1:
            raise ValueError("no")

    handle_all(PrefetchedRecords(*map(record, range(3))), consumer, handler)
    assert consumer.said == [("ack", 0, None), ("nack", 1, "ValueError: no"), ("ack", 2, None)]


def test_handler_returning_a_coroutine_fails_its_record() -> None:
    consumer = RecordingConsumer()
    ready = PrefetchedRecords(*map(record, range(3)))
    with pytest.raises(InvalidArgument, match="never awaited"):
        handle_all(ready, consumer, lambda _one: asyncio.sleep(0))
    assert consumer.said == [("nack", 0, "the handler returned a coroutine")]
    assert ready.left() == [1, 2]


def test_handler_returning_a_generator_fails_its_record() -> None:
    consumer = RecordingConsumer()
    with pytest.raises(InvalidArgument, match="never iterated"):
        handle_all(PrefetchedRecords(record(0)), consumer, lambda one: (one for _ in range(1)))
    assert consumer.said == [("nack", 0, "the handler returned a generator")]


def test_records_of_a_key_stay_in_order() -> None:
    keys = (b"a", b"b", b"c")
    order: dict[str, list[int]] = defaultdict(list)
    ready = PrefetchedRecords(*(record(offset, keys[offset % 3]) for offset in range(300)))
    # Records queued for a key are finished before the end, by the same worker.
    everything = threading.Semaphore(0)

    def handler(one: Record) -> None:
        order[str(one.key)].append(one.offset)
        everything.release()

    with Workers(RecordingConsumer(), handler, 4, ready.scheduler):
        assert all(everything.acquire(timeout=FAR_S) for _ in range(300))
    assert [len(one) for one in order.values()] == [100] * 3
    assert all(one == sorted(one) for one in order.values())


def test_slow_record_blocks_only_its_own_key() -> None:
    ready = PrefetchedRecords(*(record(offset, b"%d" % (offset % 5)) for offset in range(50)))
    others, everything = threading.Semaphore(0), threading.Semaphore(0)
    seen: list[int] = []

    def handler(one: Record) -> None:
        if one.offset == 0:
            assert all(others.acquire(timeout=FAR_S) for _ in range(40))
        seen.append(one.offset)
        others.release()
        everything.release()

    with Workers(RecordingConsumer(), handler, 2, ready.scheduler):
        assert all(everything.acquire(timeout=FAR_S) for _ in range(50))
    assert sorted(seen) == list(range(50))
    assert sorted(seen[:40]) == [one for one in range(50) if one % 5]


def test_records_without_a_key_are_handled_concurrently() -> None:
    together = threading.Barrier(3)
    handle_all(
        PrefetchedRecords(*map(record, range(3))),
        RecordingConsumer(),
        lambda _one: together.wait(FAR_S),
        3,
    )
    assert not together.broken


def test_polling_error_lets_running_handlers_finish_and_starts_no_more() -> None:
    consumer, changed = RecordingConsumer(), Monitor()
    ready = PrefetchedRecords(changed=changed)
    crews: list[HandlerScheduler] = []
    begun = threading.Event()

    def handler(_one: Record) -> None:
        begun.set()
        with changed:
            while not crews[0].is_over:
                assert changed.wait(FAR_S)

    def read() -> None:
        with Workers(consumer, handler, 1, ready.scheduler) as scheduler:
            crews.append(scheduler)
            with changed:
                ready.prefetched.extend([record(offset) for offset in range(5)])
                scheduler.wake_one()
            assert begun.wait(FAR_S)
            raise RuntimeError("the broker is gone")

    with pytest.raises(RuntimeError):
        read()
    assert consumer.said == [("ack", 0, None)]
    assert ready.left() == [1, 2, 3, 4]


def test_hung_handler_is_abandoned(caplog: pytest.LogCaptureFixture) -> None:
    consumer, begun, goes_on = RecordingConsumer(), threading.Event(), threading.Event()
    ready = PrefetchedRecords(record(0), max_processing_ms=1)

    def handler(_one: Record) -> None:
        begun.set()
        goes_on.wait(FAR_S)

    with Workers(consumer, handler, 1, ready.scheduler):
        assert begun.wait(FAR_S)
    assert consumer.said == []
    assert "1 of its handlers" in caplog.text
    goes_on.set()


class Silent(Exception):
    def __str__(self) -> str:
        raise RuntimeError("nothing to show")


def test_unprintable_exception_is_reported_by_its_type() -> None:
    consumer = RecordingConsumer()

    def handler(_one: Record) -> None:
        raise Silent

    handle_all(PrefetchedRecords(record(0), record(1)), consumer, handler)
    assert consumer.said == [("nack", at, f"{__name__}.Silent") for at in (0, 1)]


@pytest.mark.parametrize("error", [SystemExit(3), BaseException(), KeyboardInterrupt()])
@pytest.mark.parametrize("concurrency", [1, 3])
@pytest.mark.own_process
def test_base_exception_ends_the_run(error: BaseException, concurrency: int) -> None:
    consumer = RecordingConsumer()
    ready = PrefetchedRecords(*(record(offset, b"k") for offset in range(9)))

    def handler(one: Record) -> None:
        if one.offset == 1:
            raise error

    def read() -> None:
        with Workers(consumer, handler, concurrency, ready.scheduler) as scheduler, ready.changed:
            while not scheduler.is_over:
                ready.changed.wait(FAR_S)

    with pytest.raises(type(error)) as raised:
        read()
    assert raised.value is error
    assert consumer.said == [("ack", 0, None), ("nack", 1, reason_of(error))]
    assert ready.left() == list(range(2, 9))
    assert not HAS_WORKERS  # although the error's traceback still refers to the worker


@pytest.mark.parametrize("most", [0, 2])
def test_failed_thread_start_stops_all_workers_and_loses_no_record(
    monkeypatch: pytest.MonkeyPatch, most: int
) -> None:
    consumer, ready = RecordingConsumer(), PrefetchedRecords(*map(record, range(50)))
    started: list[threading.Thread] = []
    handled: list[Record] = []
    start = threading.Thread.start

    def start_within_limit(thread: threading.Thread) -> None:
        if len(started) == most:
            raise RuntimeError("can't start new thread")
        started.append(thread)
        start(thread)

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start_within_limit)
        with pytest.raises(RinglogError, match=f"no thread can be started: .* {most} of the 3"):
            handle_all(ready, consumer, handled.append, 3)
    assert not any(thread.is_alive() for thread in started)
    assert ready.core.backlog.handlers == 0
    assert sorted(consumer.said) == sorted(("ack", one.offset, None) for one in handled)
    handle_all(ready, consumer, handled.append, 3)
    assert sorted(one.offset for one in handled) == list(range(50))


def test_thread_of_a_handler_that_closes_exits_after_its_ack() -> None:
    consumer, ready = RecordingConsumer(), PrefetchedRecords(*map(record, range(3)))
    threads: list[threading.Thread] = []
    closes = threading.Event()

    def close(_one: Record) -> None:
        threads.append(threading.current_thread())
        ready.is_open = False
        closes.set()

    with Workers(consumer, close, 1, ready.scheduler, closes.is_set):
        assert closes.wait(FAR_S)
        threads[0].join(FAR_S)
        assert not threads[0].is_alive()
    assert (consumer.said, ready.left()) == ([("ack", 0, None)], [1, 2])
