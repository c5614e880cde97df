"""End a worker process that can no longer start any job, so that something replaces it.

A hung call gets a spare handler in its place. This is for when those have run out too, or when an
async function blocks its event loop. Neither can be interrupted from outside, so the process exits
without cleaning up. The group treats that as a crash, and finds a record that always causes one.
"""

import asyncio
import faulthandler
import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.group import processing_limits
from ringlog.tools.cli.exits import Exit

CHECK_S = 0.5
GRACE_S = 5.0
"""How long `/healthz` fails before the exit. A call that returns meanwhile prevents the exit."""

log = logging.getLogger("ringlog.worker")


class Watchdog:
    """Watches one consumer from a thread of its own."""

    def __init__(self) -> None:
        self.problem = ""
        """Why the worker is stuck, or empty."""
        self._stopped = threading.Event()
        self._timer_lock = threading.Lock()
        self._loop_ran_s = time.monotonic()

    @contextmanager
    def watching(
        self, consumer: Consumer | AsyncConsumer, loop: asyncio.AbstractEventLoop | None = None
    ) -> Iterator[None]:
        """Watch while the block runs."""
        self._note_loop()
        thread = threading.Thread(
            target=self._watch, args=(consumer, loop), name="ringlog-watchdog", daemon=True
        )
        thread.start()
        try:
            yield
        finally:
            self._stopped.set()
            thread.join()
            with self._timer_lock:
                faulthandler.cancel_dump_traceback_later()

    def postpone_hard_exit(self, consumer: Consumer | AsyncConsumer) -> None:
        """Exit with 1 unless this is called again in time. Call it before the first job too.

        A call that holds the GIL, such as a runaway regular expression, also stops the watching
        thread. The timer of `faulthandler` needs no GIL.
        """
        limit_ms = consumer.group_settings().get("max_processing_ms")
        with self._timer_lock:
            if isinstance(limit_ms, int) and not self._stopped.is_set():
                faulthandler.dump_traceback_later(limit_ms / 1000 + GRACE_S, file=2, exit=True)

    def _watch(
        self, consumer: Consumer | AsyncConsumer, loop: asyncio.AbstractEventLoop | None
    ) -> None:
        # Checks are counted, not timed, so that a process that was suspended gets its grace too.
        failed_checks = 0
        while not self._stopped.wait(CHECK_S):
            self.postpone_hard_exit(consumer)
            self.problem = self._find_problem(consumer, loop)
            failed_checks = failed_checks + 1 if self.problem else 0
            if failed_checks * CHECK_S > GRACE_S:
                log.critical(
                    "exiting, because %s; give the function's calls timeouts", self.problem
                )
                faulthandler.dump_traceback(2)
                os._exit(Exit.FAILED)

    def _find_problem(
        self, consumer: Consumer | AsyncConsumer, loop: asyncio.AbstractEventLoop | None
    ) -> str:
        if loop is not None:
            loop.call_soon_threadsafe(self._note_loop)
            limit_ms = consumer.group_settings().get("max_processing_ms")
            blocked_ms = 1000 * (time.monotonic() - self._loop_ran_s - CHECK_S)
            if isinstance(limit_ms, int) and blocked_ms > limit_ms:
                return f"the event loop has been blocked for more than {limit_ms} ms"
        health = consumer.health()
        return health.why if health.hint == processing_limits.HINT else ""

    def _note_loop(self) -> None:
        self._loop_ran_s = time.monotonic()
