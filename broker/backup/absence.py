"""What a broker without an object store does for the backup.

As controller, it reports that the backup has stopped if the cluster remembers one. It also records
that someone has turned the backup off.

A record without the time of a complete checkpoint may be that of a backup which was ended by
removing the setting. Such a cluster gets only a warning.
"""

from functools import partial
from typing import Literal

from msgspec.structs import replace

from ringlog.broker.cluster.context import Context
from ringlog.registry.backup_record import BackupRecord
from ringlog.registry.errors import RegistryError
from ringlog.registry.zookeeper.znodes import BadZnode
from ringlog.storage.errors import DamagedState

RETRY_MS = 1_000

_Expected = Literal["yes", "perhaps", "no"]


class AbsentBackup:
    """Reads the cluster's record of its backup once in each term as controller."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._state = context.backup
        self._read_term: int | None = None
        self._is_busy = False
        self._is_stopped = False

    def start(self) -> None:
        """Begin to follow the registry. Everything else runs on the reactor."""
        self._state.wake = partial(self._context.runtime.post, self._step)
        self._context.registry.subscribe(self._on_registry_change)
        self._step()

    def stop(self) -> None:
        """Start no further work."""
        self._is_stopped = True

    def close(self) -> None:
        """Do as `stop`. There is nothing to release."""
        self.stop()

    def _on_registry_change(self) -> None:
        if not self._is_stopped:
            self._state.wake()

    def _term(self) -> int | None:
        """Return the controller's epoch if this broker is the controller."""
        members = self._context.registry.membership()
        is_controller = members.connected and members.controller_id == self._context.broker_id
        return members.controller_epoch if is_controller else None

    def _step(self) -> None:
        state, term = self._state, self._term()
        if self._is_busy or self._is_stopped:
            return
        if term is None:
            self._read_term = None
            state.absence = ""
            state.is_off = state.may_be_off = state.wants_off = False
        elif term != self._read_term or state.wants_off:
            self._is_busy = True
            work = partial(self._expected, turns_off=state.wants_off)
            state.wants_off = False  # a client that still waits asks again
            self._context.runtime.run(work, partial(self._on_read, term))

    def _expected(self, *, turns_off: bool) -> _Expected:
        """Return whether the cluster has had a backup that is not turned off. Runs on a worker."""
        registry = self._context.registry
        try:
            record = registry.backup_record()
            if not record.checkpoint or record.is_off:
                return "no"
            expected: _Expected = "yes" if record.complete_ms else "perhaps"
        except DamagedState, BadZnode:  # only a backup writes the record
            record = BackupRecord()
            expected = "yes"
        if turns_off:
            registry.store_backup_record(replace(record, is_off=True))
            return "no"
        return expected

    def _on_read(self, term: int, expected: _Expected | None, error: Exception | None) -> None:
        runtime, state = self._context.runtime, self._state
        self._is_busy = False
        if error is not None:
            if not isinstance(error, RegistryError):  # which is reported on its own
                state.absence = f"it is unknown whether the cluster expects a backup: {error}"
            runtime.call_at(runtime.monotonic_ms() + RETRY_MS, self._step)
            return
        self._read_term = term
        state.is_off = expected == "no"
        state.may_be_off = expected == "perhaps"
        state.absence = ""
        if not state.is_off:
            state.absence = (
                f"the backup has stopped, because the controller, broker {self._context.broker_id},"
                " has no object_store; give every broker that setting, or run ringlog backup off"
            )
        self._step()
