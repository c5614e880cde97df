"""The damage that this broker has met in the last month, also that which others have made good.

Owns what is kept of it, over restarts too. Must not know what damage costs
(`broker.replicas.damage`).

Invariants:
    DN1 A disk that errs again and again is seen by who asks, not only by who reads logs.
    DN2 What is kept is a convenience: lost, it begins anew. Of very many only the newest are kept.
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
    """One per broker, on the reactor thread."""

    def __init__(self, shell: Shell, directory: Directory) -> None:
        """Know of nothing before `start`; `directory` is the data directory."""
        self._shell = shell
        self._directory = directory
        self._rows: tuple[DamageMet, ...] = ()
        self._is_loaded = self._is_keeping = self._is_changed = False

    def start(self) -> None:
        """Remember what earlier runs have met."""

        def loaded(notes: _Notes | None, error: Exception | None) -> None:
            if notes is not None:
                self._rows = notes.rows + self._rows
            elif not isinstance(error, FileMissing):
                _log.warning("what damage was met before is forgotten: %s", error)
            self._is_loaded = True
            self._keep()

        def load() -> _Notes:
            return read_state(self._directory, STATE_NAME, _Notes, format=STATE_FORMAT)

        self._shell.run(load, loaded)

    def rows(self) -> tuple[DamageMet, ...]:
        """What was met within `KEPT_MS`, the oldest first."""
        since_ms = self._shell.now_ms() - KEPT_MS
        return tuple(row for row in self._rows if row.time_ms >= since_ms)

    def add(self, key: TopicPartition, error: Exception) -> None:
        """Damage was met just now."""
        met = DamageMet(self._shell.now_ms(), str(key), str(error)[:MAX_TEXT])
        self._rows = (*self.rows(), met)[-KEPT:]
        self._is_changed = True
        self._keep()

    def _keep(self) -> None:
        """Write down what is new, one time after the other."""
        if not self._is_loaded or self._is_keeping or not self._is_changed:
            return
        self._is_keeping, self._is_changed = True, False
        notes = _Notes(self._rows)

        def kept(_none: None, error: Exception | None) -> None:
            self._is_keeping = False
            if isinstance(error, LogDirFailed):
                self._shell.fatal(error)
            else:  # without space it is not kept (DN2)
                self._keep()

        self._shell.run(
            lambda: write_state(self._directory, STATE_NAME, notes, format=STATE_FORMAT), kept
        )
