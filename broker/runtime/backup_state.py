"""What the backup's thread and the reactor tell each other."""

from collections.abc import Callable

from ringlog.client.protocol.backup import OVERDUE_INTERVALS, BackupStatus


class BackupState:
    """The state of the backup on this broker."""

    def __init__(self) -> None:
        self.status = BackupStatus()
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

    def warnings(self, now_ms: int, interval_ms: int) -> list[str]:
        """Return what is wrong with the backup, if this broker makes it."""
        status = self.status
        if status.stopped_ms:
            return list(status.problems)
        found = []
        is_known = status.complete_ms or status.problems
        if is_known and now_ms - status.complete_ms > OVERDUE_INTERVALS * interval_ms:
            found.append("the backup has no recent complete checkpoint; run ringlog backup status")
        if self.expiry_error:
            found.append("the backup cannot delete expired objects; run ringlog backup status")
        return found
