"""A persistent record of the damage that this broker found in the last 30 days.

Repaired damage is included, so that `ringlog doctor` can reveal a disk that fails repeatedly. Only
the newest entries are kept. The file is not essential: if it is lost, the history starts empty.
"""

import logging

import msgspec

from ringlog.broker.runtime.interface import Shell
from ringlog.client.protocol.replicas import DamageMet
from ringlog.storage.errors import FileMissing, LogDirFailed
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import read_state, write_state
from ringlog.storage.types import TopicPartition

STATE_NAME = "damage-notes"
STATE_FORMAT = 1

KEPT = 100
KEPT_MS = 30 * 86_400_000
MAX_TEXT = 300

_log = logging.getLogger(__name__)


class _Notes(msgspec.Struct, frozen=True):
    rows: tuple[DamageMet, ...] = ()


class DamageNotes:
    """The damage history of one broker. Runs on the reactor thread."""

    def __init__(self, shell: Shell, directory: Directory) -> None:
        """The history is empty until `start`. `directory` is the data directory."""
        self._shell = shell
        self._directory = directory
        self._rows: tuple[DamageMet, ...] = ()
        self._is_loaded = self._is_keeping = self._is_changed = False

    def start(self) -> None:
        """Load the history saved by earlier runs."""

        def loaded(notes: _Notes | None, error: Exception | None) -> None:
            if notes is not None:
                self._rows = notes.rows + self._rows
            elif not isinstance(error, FileMissing):
                _log.warning("could not load the damage history; starting a new one: %s", error)
            self._is_loaded = True
            self._keep()

        def load() -> _Notes:
            return read_state(self._directory, STATE_NAME, _Notes, format=STATE_FORMAT)

        self._shell.run(load, loaded)

    def rows(self) -> tuple[DamageMet, ...]:
        """Return the entries of the last `MAX_AGE_MS`, oldest first."""
        since_ms = self._shell.now_ms() - KEPT_MS
        return tuple(row for row in self._rows if row.time_ms >= since_ms)

    def add(self, key: TopicPartition, error: Exception) -> None:
        """Record damage that was just found."""
        met = DamageMet(self._shell.now_ms(), str(key), str(error)[:MAX_TEXT])
        self._rows = (*self.rows(), met)[-KEPT:]
        self._is_changed = True
        self._keep()

    def _keep(self) -> None:
        """Save the history if it has changed. Only one write runs at a time."""
        if not self._is_loaded or self._is_keeping or not self._is_changed:
            return
        self._is_keeping, self._is_changed = True, False
        notes = _Notes(self._rows)

        def kept(_none: None, error: Exception | None) -> None:
            self._is_keeping = False
            if isinstance(error, LogDirFailed):
                self._shell.fatal(error)
            else:  # a write that failed on a full disk is not retried
                self._keep()

        self._shell.run(
            lambda: write_state(self._directory, STATE_NAME, notes, format=STATE_FORMAT), kept
        )
