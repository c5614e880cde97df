"""Assigning records to handlers, waking idle workers and ending a run."""

import threading

from ringlog.client.consumer.scheduler import Crew, serving
from ringlog.client.fetch.prefetch import Turn
from ringlog.client.record import Record
from ringlog.client.runtime.signal_safe import Monitor
from tests.unit.client.group.crew_world import MAX_PROCESSING_MS, Ready, record


class Bell:
    def __init__(self) -> None:
        self.rung = 0

    def release(self) -> None:
        self.rung += 1


class Word(Monitor):  # type: ignore[misc]  # subclassed only to count calls
    """A monitor that counts how often the polling thread is notified."""

    told = 0

    def notify_all(self) -> None:
        self.told += 1


def ready_with(*records: Record) -> Ready:
    return Ready(*records, changed=Word())


def crew_of(ready: Ready) -> tuple[Crew, Bell]:
    bell = Bell()
    return ready.crew(bell), bell


def offset_of(turn: Turn | None) -> int | None:
    return None if turn is None else turn.record.offset


def test_time_limit_starts_when_the_handler_starts() -> None:
    ready = ready_with(record(0), record(1))
    crew, _ = crew_of(ready)
    assert offset_of(crew.next(None, 5)) == 0
    assert ready.given == [(0, MAX_PROCESSING_MS)]


def test_record_no_longer_in_flight_is_not_started() -> None:
    ready = ready_with(record(0), record(1), record(2))
    ready.over = {0, 1}
    crew, _ = crew_of(ready)
    assert offset_of(crew.next(None, 5)) == 2


def test_nothing_starts_while_suspended_and_waiting_records_are_requeued() -> None:
    ready = ready_with(record(0, b"k"), record(1, b"k"), record(2, b"k"))
    crew, bell = crew_of(ready)
    first = crew.next(None, 5)
    assert crew.next(None, 5) is None
    ready.is_open = False
    assert crew.next(first, 6) is None
    assert bell.rung == 0
    assert ready.left() == [1, 2]


def test_idle_workers_are_woken_one_at_a_time_while_records_remain() -> None:
    ready = ready_with()
    crew, bell = crew_of(ready)
    for _ in range(3):
        assert crew.next(None, 5) is None
    ready.ahead.extend([record(0), record(1)])
    crew.wake_one()
    assert bell.rung == 1
    assert offset_of(crew.next(None, 5)) == 0
    assert bell.rung == 2
    assert offset_of(crew.next(None, 5)) == 1
    assert bell.rung == 2, "nothing is left for the third"


def test_polling_thread_is_notified_when_the_queue_is_empty() -> None:
    word = Word()
    crew, _ = crew_of(Ready(record(0), record(1), changed=word))
    crew.next(None, 5)
    assert word.told == 0
    crew.next(None, 5)
    assert word.told == 1


def test_ending_wakes_all_idle_workers_and_keeps_the_first_error() -> None:
    ready = ready_with()
    crew, bell = crew_of(ready)
    for _ in range(3):
        crew.next(None, 5)
    error = SystemExit(3)
    crew.end(error)
    crew.end(KeyboardInterrupt())
    ready.ahead.extend([record(0)])
    assert (bell.rung, crew.is_over, crew.error) == (3, True, error)
    assert crew.next(None, 5) is None
    assert ready.left() == [0]


def test_handler_context_identifies_its_consumer() -> None:
    ready = ready_with()
    crew, _ = crew_of(ready)
    seen = []

    def work() -> None:
        crew.enter()
        seen.append(serving.get())

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert seen == [ready.ahead]
    assert serving.get() is None
