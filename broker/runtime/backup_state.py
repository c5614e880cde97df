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
        self.wake: Callable[[], None] = lambda: None

    def warnings(self, now_ms: int, interval_ms: int) -> list[str]:
        """Return a warning if this broker makes the backup, and that is overdue."""
        is_known = self.status.complete_ms or self.status.problems
        if is_known and now_ms - self.status.complete_ms > OVERDUE_INTERVALS * interval_ms:
            return ["the backup has no recent complete checkpoint; run ringlog backup status"]
        return []
