"""End a worker process that can no longer start any job, so that something replaces it.

A hung call gets a spare handler in its place. This is for when those have run out too, or when an
async function blocks its event loop. Neither can be interrupted from outside, so the process exits
without cleaning up. The group treats that as a crash, and finds a record that always causes one.

A worker that makes one call at a time has no spares. It knows which record hangs, so it is left to
fail that record and restart itself. Any service also restarts itself for a dead connection. That is
a guess, so it first starts no more calls, and lets the running calls end.
"""

import asyncio
import faulthandler
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from ringlog.client import AsyncConsumer, ClientClosed, Consumer
from ringlog.client.group import processing_limits
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.worker.dead_connection import DeadConnection

CHECK_S = 0.5
GRACE_S = 5.0
"""How long `/healthz` fails before the exit. A call that returns meanwhile prevents the exit."""

log = logging.getLogger("ringlog.worker")


class Watchdog:
    """Watches one consumer from a thread of its own."""

    def __init__(
        self,
        is_hung: Callable[[], bool],
        connection: DeadConnection | None,
        *,
        may_restart_hung: bool,
    ) -> None:
        """`is_hung` says whether handlers that are all late have run for too long."""
        self._is_hung = is_hung
        self._connection = connection
        self._may_restart_hung = may_restart_hung
        self.problem = ""
        """Why the worker is stuck, or empty."""
        self._stopped = threading.Event()
        self._timer_lock = threading.Lock()
        self._loop_ran_s = time.monotonic()

    @contextmanager
    def watching(
        self,
        consumer: Consumer | AsyncConsumer,
        restart: Callable[[int], None],
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> Iterator[None]:
        """Watch while the block runs. `restart` gets the number of an outage's restarts."""
        self._note_loop()
        thread = threading.Thread(
            target=self._watch, args=(consumer, restart, loop), name="ringlog-watchdog", daemon=True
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
        self,
        consumer: Consumer | AsyncConsumer,
        restart: Callable[[int], None],
        loop: asyncio.AbstractEventLoop | None,
    ) -> None:
        # Checks are counted, not timed, so that a process that was suspended gets its grace too.
        failed_checks = 0
        is_paused = False
        while not self._stopped.wait(CHECK_S):
            self.postpone_hard_exit(consumer)
            connection = self._connection
            # A few bad records can keep a driver's errors going while the connection works.
            is_failing = consumer._has_failing_calls  # noqa: SLF001 health also reports the brokers
            if connection is not None and connection.is_due and is_failing and not is_paused:
                log.warning(
                    "restarting, because a driver's errors go on and its connection may be dead; "
                    "running calls end first"
                )
                is_paused = True
                with suppress(ClientClosed):
                    consumer.pause()
            if connection is not None and is_paused and not consumer._has_timely_calls:  # noqa: SLF001 as above
                restart(connection.restarts + 1)
                return
            blocked = self._find_blocked_loop(consumer, loop)
            self.problem = blocked or self._find_hung_handlers(consumer)
            failed_checks = failed_checks + 1 if self.problem else 0
            if failed_checks * CHECK_S <= GRACE_S:
                continue
            if blocked or not self._may_restart_hung:
                self._report("exiting")
                os._exit(Exit.FAILED)
            self._report("restarting")
            restart(0)
            return

    def _report(self, action: str) -> None:
        log.critical("%s, because %s; give the function's calls timeouts", action, self.problem)
        faulthandler.dump_traceback(2)

    def _find_blocked_loop(
        self, consumer: Consumer | AsyncConsumer, loop: asyncio.AbstractEventLoop | None
    ) -> str:
        if loop is not None:
            loop.call_soon_threadsafe(self._note_loop)
            limit_ms = consumer.group_settings().get("max_processing_ms")
            blocked_ms = 1000 * (time.monotonic() - self._loop_ran_s - CHECK_S)
            if isinstance(limit_ms, int) and blocked_ms > limit_ms:
                return f"the event loop has been blocked for more than {limit_ms} ms"
        return ""

    def _find_hung_handlers(self, consumer: Consumer | AsyncConsumer) -> str:
        health = consumer.health()
        return health.why if health.hint == processing_limits.HINT and self._is_hung() else ""

    def _note_loop(self) -> None:
        self._loop_ran_s = time.monotonic()
