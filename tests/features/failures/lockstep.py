"""Run the blocking `run` and `run_batches`, with their real threads, on a virtual event loop.

The threads and the loop take turns, so runs repeat exactly, and time passes only when all wait.
"""

import asyncio
import threading
from functools import partial
from types import SimpleNamespace

from ringlog.client import Consumer


class LockstepThread(threading.Thread):
    """A thread that runs only while the event loop waits for it."""

    def __init__(self, target, args=(), **_):
        super().__init__(name="lockstep", daemon=True)
        self.loop = getattr(threading.current_thread(), "loop", None) or asyncio.get_running_loop()
        self.ended = self.loop.create_future()
        self._work = partial(target, *args)
        self._own_turn = threading.Semaphore(0)
        self._loops_turn = threading.Semaphore(0)

    def start(self):
        super().start()
        self.loop.call_soon(self._resume)

    def run(self):
        self._own_turn.acquire()
        try:
            self.ended.set_result(self._work())
        except BaseException as error:  # noqa: BLE001 whoever awaits `ended` gets it
            self.ended.set_exception(error)
        self._loops_turn.release()

    def join(self, _timeout=None):
        block_on(self.ended)

    def block_on(self, awaitable):
        future = asyncio.ensure_future(awaitable, loop=self.loop)
        future.add_done_callback(self._resume)
        self._loops_turn.release()
        self._own_turn.acquire()
        return future.result()

    def _resume(self, _future=None):
        self._own_turn.release()
        self._loops_turn.acquire()


def block_on(awaitable):
    return threading.current_thread().block_on(awaitable)


def sleep(seconds):
    block_on(asyncio.sleep(seconds))


class _Semaphore(asyncio.Semaphore):
    def acquire(self):
        block_on(super().acquire())


def install(patch):
    threads = SimpleNamespace(Lock=threading.Lock, Thread=LockstepThread)
    patch.setattr("ringlog.client.consumer.handlers.worker_threads.WakeUps", lambda: _Semaphore(0))
    patch.setattr("ringlog.client.consumer.handlers.worker_threads.threading", threads)
    patch.setattr(
        "ringlog.client.consumer.handlers.worker_threads.time", SimpleNamespace(sleep=sleep)
    )


class BlockingConsumer:
    """The runners of `Consumer`, on the in-memory connections of an `AsyncConsumer`."""

    run = Consumer.run
    run_batches = Consumer.run_batches
    _run_workers = Consumer._run_workers
    _staging = Consumer._staging
    _closes_soon = False

    def __init__(self, consumer):
        self._consumer = consumer

    def __getattr__(self, name):
        return getattr(self._consumer, name)

    def _run(self, operation):
        return block_on(self._consumer._run(operation))
