"""Assigning records to handlers, waking idle workers and ending a run."""

import threading

from ringlog.client.consumer.handlers.scheduler import HandlerScheduler, serving
from ringlog.client.fetch.prefetch import RunningRecord
from ringlog.client.record import Record
from ringlog.client.runtime.signal_safe import Monitor
from tests.unit.client.group.scheduler_world import MAX_PROCESSING_MS, PrefetchedRecords, record


class FakeSemaphore:
    def __init__(self) -> None:
        self.rung = 0

    def release(self) -> None:
        self.rung += 1


class CountingMonitor(Monitor):  # type: ignore[misc]  # subclassed only to count calls
    """A monitor that counts how often the polling thread is notified."""

    notified = 0

    def notify_all(self) -> None:
        self.notified += 1


def ready_with(*records: Record) -> PrefetchedRecords:
    return PrefetchedRecords(*records, changed=CountingMonitor())


def scheduler_of(ready: PrefetchedRecords) -> tuple[HandlerScheduler, FakeSemaphore]:
    idle_semaphore = FakeSemaphore()
    return ready.scheduler(idle_semaphore), idle_semaphore


def offset_of(job: RunningRecord | None) -> int | None:
    return None if job is None else job.record.offset


def test_time_limit_starts_when_the_handler_starts() -> None:
    ready = ready_with(record(0), record(1))
    scheduler, _ = scheduler_of(ready)
    assert offset_of(scheduler.next(None, 5)) == 0
    assert ready.given == [(0, MAX_PROCESSING_MS)]


def test_record_no_longer_in_flight_is_not_started() -> None:
    ready = ready_with(record(0), record(1), record(2))
    ready.over = {0, 1}
    scheduler, _ = scheduler_of(ready)
    assert offset_of(scheduler.next(None, 5)) == 2


def test_nothing_starts_while_suspended_and_waiting_records_are_requeued() -> None:
    ready = ready_with(record(0, b"k"), record(1, b"k"), record(2, b"k"))
    scheduler, idle_semaphore = scheduler_of(ready)
    first = scheduler.next(None, 5)
    assert scheduler.next(None, 5) is None
    ready.is_open = False
    assert scheduler.next(first, 6) is None
    assert idle_semaphore.rung == 0
    assert ready.left() == [1, 2]


def test_idle_workers_are_woken_one_at_a_time_while_records_remain() -> None:
    ready = ready_with()
    scheduler, idle_semaphore = scheduler_of(ready)
    for _ in range(3):
        assert scheduler.next(None, 5) is None
    ready.prefetched.extend([record(0), record(1)])
    scheduler.wake_one()
    assert idle_semaphore.rung == 1
    assert offset_of(scheduler.next(None, 5)) == 0
    assert idle_semaphore.rung == 2
    assert offset_of(scheduler.next(None, 5)) == 1
    assert idle_semaphore.rung == 2, "nothing is left for the third"


def test_polling_thread_is_notified_when_the_queue_is_empty() -> None:
    word = CountingMonitor()
    scheduler, _ = scheduler_of(PrefetchedRecords(record(0), record(1), changed=word))
    scheduler.next(None, 5)
    assert word.notified == 0
    scheduler.next(None, 5)
    assert word.notified == 1


def test_ending_wakes_all_idle_workers_and_keeps_the_first_error() -> None:
    ready = ready_with()
    scheduler, idle_semaphore = scheduler_of(ready)
    for _ in range(3):
        scheduler.next(None, 5)
    error = SystemExit(3)
    scheduler.end(error)
    scheduler.end(KeyboardInterrupt())
    ready.prefetched.extend([record(0)])
    assert (idle_semaphore.rung, scheduler.is_over, scheduler.error) == (3, True, error)
    assert scheduler.next(None, 5) is None
    assert ready.left() == [0]


def test_handler_context_identifies_its_consumer() -> None:
    ready = ready_with()
    scheduler, _ = scheduler_of(ready)
    seen = []

    def work() -> None:
        scheduler.enter()
        seen.append(serving.get())

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert seen == [ready.prefetched]
    assert serving.get() is None
