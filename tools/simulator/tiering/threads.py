"""Runs a broker's blocking code deterministically.

Each job has a real thread, but that runs only within an event of its broker, while the event loop
waits. It hands control back whenever it would block, so the seed decides the order of all steps.
"""

import random
import threading
from collections.abc import Callable

from ringlog.broker.backup.threads import Threads
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.process import Process

SWITCH_US = 20


class _Killed(BaseException):
    """Unwinds a thread of a process that has exited."""


class _Thread(threading.Thread):
    def __init__(self, name: str, work: Callable[[], None]) -> None:
        super().__init__(name=name, daemon=True)
        self.turns = 0
        self._work = work
        self._error: Exception | None = None
        self._has_ended = False
        self._may_run = threading.Semaphore(0)
        self._has_blocked = threading.Semaphore(0)

    def run(self) -> None:
        self._may_run.acquire()
        try:
            self._work()
        except _Killed:
            pass
        except Exception as error:  # noqa: BLE001 `take_turn` raises it in the event loop
            self._error = error
        finally:
            self._has_ended = True
            self._has_blocked.release()

    def is_alive(self) -> bool:
        """Unlike the real thread's state, this does not depend on the operating system."""
        return not self._has_ended

    def take_turn(self) -> None:
        self.turns += 1
        self._may_run.release()
        self._has_blocked.acquire()
        if self._error is not None:
            raise self._error

    def end_turn(self) -> None:
        self._has_blocked.release()
        self._may_run.acquire()


class SimulatedThreads(Threads):
    """The threads of one process, from its start to its exit."""

    def __init__(self, process: Process, rng: random.Random) -> None:
        self._process = process
        self._rng = rng
        self._threads: list[_Thread] = []
        self._is_killed = False

    def start(self, name: str, work: Callable[[], None]) -> threading.Thread:
        """Call `work` on a new thread, from a later event."""

        def begin() -> None:
            self.check_alive()
            work()

        thread = _Thread(name, begin)
        thread.start()
        self._threads.append(thread)
        self._process.later(SWITCH_US, Kind.CALL, self._resume, (thread, 0))
        return thread

    def event(self) -> _Event:
        """Return a new event."""
        return _Event(self)

    def condition(self) -> _Condition:
        """Return a new condition variable."""
        return _Condition(self)

    def now_ms(self) -> int:
        """Return the time of the process's wall clock."""
        return self._process.clock.wall_ms()

    def monotonic_s(self) -> float:
        """Return the time of its monotonic clock."""
        return self._process.clock.monotonic_ms() / 1000

    def unique_id(self) -> str:
        """Return an id that is drawn from the seed."""
        return self._rng.randbytes(8).hex()

    def waker(self) -> Callable[[int], None]:
        """Return a function that ends the calling thread's next `block` after some microseconds."""
        self.check_alive()
        turn = (_current(), _current().turns)
        return lambda delay_us: self._process.later(delay_us, Kind.CALL, self._resume, turn)

    def block(self, timeout_s: float | None = None) -> None:
        """Hand control back to the event loop."""
        process, wake = self._process, self.waker()
        if timeout_s is not None:
            due_ms = process.clock.monotonic_ms() + int(timeout_s * 1000) + 1
            wake(process.clock.due_us(due_ms) - process.events.now_us)
        _current().end_turn()
        self.check_alive()

    def sleep(self, duration_us: int) -> None:
        """Block for some simulated time."""
        self.waker()(duration_us)
        self.block()

    def check_alive(self) -> None:
        """Keep a `finally` clause from making a request after the process has exited."""
        if self._is_killed:
            raise _Killed

    def kill(self) -> None:
        """End all threads where they are. Call this from the event loop."""
        self._is_killed = True
        while self._threads:
            if (thread := self._threads.pop()).is_alive():
                thread.take_turn()
            thread.join()

    def _resume(self, turn: tuple[_Thread, int]) -> None:
        thread, number = turn
        if thread.turns == number:  # otherwise something else has woken it first
            thread.take_turn()
            if not thread.is_alive():
                self._threads.remove(thread)


class _Condition:
    """It needs no lock, because only one thread runs at a time."""

    def __init__(self, threads: SimulatedThreads) -> None:
        self._threads = threads
        self._waiting: dict[_Thread, Callable[[int], None]] = {}

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_error: object) -> None:
        pass

    def wait(self, timeout_s: float | None = None) -> None:
        self._waiting[_current()] = self._threads.waker()
        self._threads.block(timeout_s)
        self._waiting.pop(_current(), None)

    def wait_for(self, predicate: Callable[[], bool]) -> bool:
        while not predicate():
            self.wait()
        return True

    def notify_all(self) -> None:
        for wake in self._waiting.values():
            wake(SWITCH_US)
        self._waiting.clear()


class _Event:
    def __init__(self, threads: SimulatedThreads) -> None:
        self._changed = _Condition(threads)
        self._is_set = False

    def set(self) -> None:
        self._is_set = True
        self._changed.notify_all()

    def clear(self) -> None:
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        if not self._is_set and timeout != 0:
            self._changed.wait(timeout)
        return self._is_set


def _current() -> _Thread:
    thread = threading.current_thread()
    assert isinstance(thread, _Thread), "the reactor has made a blocking call"
    return thread
