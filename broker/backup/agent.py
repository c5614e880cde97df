"""The thread that makes backups while this broker is the controller.

It is an ordinary client of the cluster, so no produce request ever waits for it. Its state is the
newest checkpoint in the store, from which any broker can continue.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from ringlog.broker.backup.rounds import Round
from ringlog.broker.backup.source import Source
from ringlog.broker.backup.uploader import Writer
from ringlog.broker.cluster.context import Context
from ringlog.broker.network.connections import COORDINATOR_ID
from ringlog.broker.network.internal_client import own_address
from ringlog.client.errors import RinglogError
from ringlog.client.network.io_thread import Client
from ringlog.client.protocol.backup import BackupStatus
from ringlog.client.runtime.config import ClientConfig
from ringlog.copying.archive import Archive
from ringlog.copying.formats import Checkpoint, Copy
from ringlog.copying.stores import open_store
from ringlog.registry.errors import RegistryError
from ringlog.registry.features import BACKUP
from ringlog.storage.errors import StorageError

PAUSE_S = 0.2
"""The shortest time between two rounds."""
RETRY_S = 10
EXPIRY_INTERVAL_S = 86_400
STOP_S = 1

_log = logging.getLogger(__name__)


class _Interrupted(Exception):
    """The broker is stopping, or is no longer the controller."""


class BackupAgent:
    """Runs rounds on a thread of its own."""

    def __init__(self, context: Context) -> None:
        """Raise ConfigError if the store cannot be used. It is not contacted yet."""
        self._context = context
        self._config = config = context.config
        self._state = context.backup
        self._archive = Archive(open_store(config.object_store), context.cluster_id)
        address = own_address(context.listen, context.advertise)
        credentials = context.keys.credentials if context.keys else None
        self._client = Client(
            ClientConfig((address,), client_id=COORDINATOR_ID, credentials=credentials)
        )
        self._interval_s = config.backup_interval_ms / 1000
        self._writer: Writer | None = None
        self._last = Checkpoint()
        self._incomplete_spans: set[str] = set()
        self._round_due_s = self._expiry_due_s = self._read_due_s = 0.0
        self._wake, self._stop = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, name="ringlog-backup", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._state.wake = self._wake.set
        self._context.registry.subscribe(self._wake.set)
        self._thread.start()

    def stop(self) -> None:
        """Ask the thread to end. The unfinished part of a round is done again by the next one."""
        self._stop.set()
        self._wake.set()

    def close(self) -> None:
        """End the thread, but do not wait for a store that hangs."""
        self.stop()
        self._client.close(0)
        if self._thread.is_alive():
            self._thread.join(STOP_S)

    def now_ms(self) -> int:
        """Return the Unix time."""
        return time.time_ns() // 1_000_000

    def allowance(self) -> Callable[[int], bool]:
        """Return a function that limits the rate of reads, and is true for one interval."""
        end_s = time.monotonic() + self._interval_s

        def may_go_on(size_bytes: int) -> bool:
            now_s = time.monotonic()
            cost_s = size_bytes / self._config.backup_bytes_per_second
            self._read_due_s = max(self._read_due_s + cost_s, now_s - 0.1)
            self._pause(self._read_due_s - now_s)
            return now_s < end_s

        return may_go_on

    def _is_controller(self) -> bool:
        members = self._context.registry.membership()
        return members.connected and members.controller_id == self._context.broker_id

    def _pause(self, seconds: float = 0) -> None:
        if self._stop.wait(max(0, seconds)) or not self._is_controller():
            raise _Interrupted

    def _run(self) -> None:
        while not self._stop.is_set():
            self._wake.clear()
            wait_s = self._round_due_s - time.monotonic()
            if not self._is_controller():
                self._writer, self._round_due_s, self._state.status = None, 0, BackupStatus()
                self._wake.wait()
            elif wait_s > 0 and self._state.wanted_ms <= self._last.complete_ms:
                self._wake.wait(wait_s)
            else:
                with suppress(_Interrupted):
                    self._attempt()
                    self._pause(PAUSE_S * (10 if self._state.status.problems else 1))

    def _attempt(self) -> None:
        """Run a round and, if due, delete expired objects. Report what fails."""
        self._state.wanted_ms = 0  # a client that still waits asks again
        try:
            self._make_checkpoint()
            self._expire()
        except _Interrupted:
            self._writer = None
            raise
        except Exception as error:  # noqa: BLE001 the backup must outlive any failure
            self._pause()
            if not isinstance(error, RinglogError | StorageError | RegistryError):
                _log.exception("unexpected exception in the backup; please report this bug")
            self._writer = None
            self._round_due_s = time.monotonic() + min(RETRY_S, self._interval_s)
            cause, hint = getattr(error, "cause", error), getattr(error, "hint", "")
            self._report((f"{cause}; {hint}" if hint else str(cause),))

    def _make_checkpoint(self) -> None:
        began_s, numbers = time.monotonic(), self._archive.numbers()
        newest = numbers[0] if numbers else 0
        if self._writer is None or newest != self._last.number:
            self._context.registry.require_feature_level(BACKUP)
            self._archive.probe()
            found = self._archive.checkpoints(lambda error: _log.warning("backup: %s", error))
            self._last = next(found, Checkpoint())
            self._writer = Writer(self._archive, Source(self._client), self._context.rng)
            self._report(self._state.status.problems)
        self._writer.number = newest + 1
        work = Round(self._config, self._writer, self._last, self)
        checkpoint = work.run(self._context.registry.view, self._is_spoiled)
        self._pause()
        self._archive.add_checkpoint(checkpoint)
        self._last = checkpoint
        self._round_due_s = 0 if work.has_backlog else began_s + self._interval_s
        self._report(checkpoint.problems)

    def _is_spoiled(self, copy: Copy) -> bool:
        is_incomplete = any(span.name in self._incomplete_spans for span in copy.spans)
        return is_incomplete or copy.began_ms < self._state.renew_ms

    def _expire(self) -> None:
        if time.monotonic() < self._expiry_due_s:
            return
        retention_ms = self._config.backup_retention_ms
        self._expiry_due_s = time.monotonic() + min(EXPIRY_INTERVAL_S, retention_ms / 7_000)
        before_ms = self.now_ms() - retention_ms
        self._incomplete_spans = self._archive.expire(self._last.number, before_ms, self._pause)
        copies = (one.done for one in self._last.topics if one.done)
        if self._incomplete_spans and any(map(self._is_spoiled, copies)):
            _log.warning("the backup lacks objects, so some topics are copied again")
            self._round_due_s = 0

    def _report(self, problems: tuple[str, ...]) -> None:
        last = self._last
        if problems and problems != self._state.status.problems:
            _log.warning("the backup is incomplete: %s", "; ".join(problems))
        self._state.status = replace(
            self._state.status,
            checkpoint=last.number,
            time_ms=last.time_ms,
            complete_ms=last.complete_ms,
            topics=sum(one.done is not None for one in last.topics),
            size_bytes=sum(one.done.size_bytes for one in last.topics if one.done),
            problems=problems,
        )
