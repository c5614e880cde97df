"""What the backup's thread and the reactor tell each other."""

import dataclasses
from collections.abc import Callable

from ringlog.client.protocol.backup import BackupStatus


@dataclasses.dataclass(slots=True)
class BackupState:
    """The state of the backup on this broker."""

    status: BackupStatus = dataclasses.field(default_factory=BackupStatus)
    wanted_ms: int = 0
    """A client waits for a checkpoint that is complete up to this time."""
    renew_ms: int = 0
    """A client has asked to replace the copies that began before this time."""
    wake: Callable[[], None] = lambda: None
