"""What the backup's threads and the reactor tell each other."""

import logging
from collections.abc import Callable

from ringlog.client.protocol.backup import OVERDUE_INTERVALS, BackupStatus
from ringlog.registry.backup_record import Damage

MAX_SHOWN = 20

_log = logging.getLogger(__name__)


def unit_of(key: str) -> str:
    """Return what is replaced if an object is damaged: a pack's span, or a checkpoint's number."""
    name = key.rpartition("/")[2]
    return name.rpartition("-")[0] or name.lstrip("0")


class BackupState:
    """The state of the backup on this broker. Threads share it through single, atomic changes."""

    def __init__(self) -> None:
        self.status = BackupStatus()
        self.due_from_ms = 0
        """While `status` is unknown, the time from which a complete checkpoint is overdue."""
        self.wanted_ms = 0
        """A client waits for a checkpoint that is complete up to this time."""
        self.renew_ms = 0
        """A client has asked to replace the copies that began before this time."""
        self.reset_ms = 0
        """A client that began to wait at this time asks to start anew in the present store."""
        self.expiry_error = ""
        """Why expired objects could not be deleted. Only a success clears it."""
        self.notes: tuple[str, ...] = ()
        self.wake: Callable[[], None] = lambda: None

        self.units: frozenset[str] = frozenset()
        """The newest checkpoint's number and spans, as `unit_of` names them."""
        self.damage: dict[str, Damage] = {}
        """The first damaged object that was found in each unit."""
        self.checked_key = ""
        """The last object that the running pass has read back."""
        self.checked_ms = 0
        """When the last pass ended."""
        self.check_error = ""
        """Why the running pass cannot read its next object, although the store answers."""

        self.absence = ""
        """On a controller without a store, the problem if the cluster has had a backup."""
        self.may_be_off = False
        """Whether the backup that is absent may have been ended under release 0.4.0."""
        self.wants_off = False
        self.is_off = False
        """Whether a controller without a store knows that the cluster expects no backup."""

    def is_listed(self, key: str) -> bool:
        """Return True if the newest checkpoint needs an object."""
        return unit_of(key) in self.units

    def add_damage(self, key: str, cause: str, now_ms: int) -> None:
        """Note a damaged object, and ask for a round that replaces it."""
        found = Damage(key, cause, now_ms)
        if self.damage.setdefault(unit_of(key), found) is found:
            _log.warning("the backup is damaged: %s: %s", key, cause)
            if self.is_listed(key):
                self.wanted_ms = max(self.wanted_ms, now_ms + 1)
                self.wake()

    def damaged(self, *, listed: bool) -> tuple[str, ...]:
        """Describe the damaged objects that the newest checkpoint needs, or the others."""
        found = [one for one in list(self.damage.values()) if self.is_listed(one.key) == listed]
        effect = "it is being copied again" if listed else "only older checkpoints need it"
        texts = [f"{one.key}: {one.cause}; {effect}" for one in found[:MAX_SHOWN]]
        if len(found) > MAX_SHOWN:
            texts.append(f"and {len(found) - MAX_SHOWN} more damaged objects")
        return tuple(texts)

    def warnings(self, now_ms: int, interval_ms: int) -> list[str]:
        """Return what is wrong with the backup, if this broker is the controller."""
        status = self.status
        if self.absence:
            return [self.absence]
        if status.stopped_ms:
            return list(status.problems)
        found = []
        is_known = status.complete_ms or status.problems
        since_ms = status.complete_ms if is_known else self.due_from_ms or now_ms
        if now_ms - since_ms > OVERDUE_INTERVALS * interval_ms:
            found.append("the backup has no recent complete checkpoint; run ringlog backup status")
        if self.damaged(listed=True):
            found.append("the backup has damaged objects; run ringlog backup status")
        if self.check_error:
            found.append("the backup cannot be read back; run ringlog backup status")
        if self.expiry_error:
            found.append("the backup cannot delete expired objects; run ringlog backup status")
        return found
