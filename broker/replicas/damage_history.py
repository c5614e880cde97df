"""A persistent record of the damage that this broker found in the last 30 days.

Repaired damage is included, so that `ringlog doctor` can reveal a disk that fails repeatedly. Only
the newest entries are kept. The file is not essential: if it is lost, the history starts empty.
"""

import logging

import msgspec

from ringlog.broker.runtime.interface import Runtime
from ringlog.client.protocol.replicas import DamageMet
from ringlog.storage.errors import FileMissing, LogDirFailed
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import read_state, write_state
from ringlog.storage.types import TopicPartition

STATE_NAME = "damage-notes"
STATE_FORMAT = 1

MAX_ENTRIES = 100
MAX_AGE_MS = 30 * 86_400_000
MAX_TEXT = 300

_log = logging.getLogger(__name__)


class _SavedHistory(msgspec.Struct, frozen=True):
    rows: tuple[DamageMet, ...] = ()


class DamageHistory:
    """The damage history of one broker. Runs on the reactor thread."""

    def __init__(self, shell: Runtime, directory: Directory) -> None:
        """The history is empty until `start`. `directory` is the data directory."""
        self._runtime = shell
        self._directory = directory
        self._entries: tuple[DamageMet, ...] = ()
        self._is_loaded = self._is_saving = self._is_changed = False

    def start(self) -> None:
        """Load the history saved by earlier runs."""

        def loaded(history: _SavedHistory | None, error: Exception | None) -> None:
            if history is not None:
                self._entries = history.rows + self._entries
            elif not isinstance(error, FileMissing):
                _log.warning("could not load the damage history; starting a new one: %s", error)
            self._is_loaded = True
            self._save()

        def load() -> _SavedHistory:
            return read_state(self._directory, STATE_NAME, _SavedHistory, format=STATE_FORMAT)

        self._runtime.run(load, loaded)

    def entries(self) -> tuple[DamageMet, ...]:
        """Return the entries of the last `MAX_AGE_MS`, oldest first."""
        since_ms = self._runtime.now_ms() - MAX_AGE_MS
        return tuple(row for row in self._entries if row.time_ms >= since_ms)

    def add(self, key: TopicPartition, error: Exception) -> None:
        """Record damage that was just found."""
        entry = DamageMet(self._runtime.now_ms(), str(key), str(error)[:MAX_TEXT])
        self._entries = (*self.entries(), entry)[-MAX_ENTRIES:]
        self._is_changed = True
        self._save()

    def _save(self) -> None:
        """Save the history if it has changed. Only one write runs at a time."""
        if not self._is_loaded or self._is_saving or not self._is_changed:
            return
        self._is_saving, self._is_changed = True, False
        history = _SavedHistory(self._entries)

        def kept(_none: None, error: Exception | None) -> None:
            self._is_saving = False
            if isinstance(error, LogDirFailed):
                self._runtime.fatal(error)
            else:  # a write that failed on a full disk is not retried
                self._save()

        self._runtime.run(
            lambda: write_state(self._directory, STATE_NAME, history, format=STATE_FORMAT), kept
        )
