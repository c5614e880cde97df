"""Finds out quickly whether a ZooKeeper that refuses this broker's session has lost its data.

A server hangs up on a client that has seen a later transaction than its own, just as it does during
an election. Giving up the session at once would deregister all brokers in every election. Waiting
until it has expired would leave a new broker the time to found a second cluster. So while the
session is disconnected, a second client, which has seen nothing, tries to read the registry.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.zookeeper import resync
from ringlog.registry.zookeeper.connection import LinkLost, ZooKeeperLink
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings
from ringlog.registry.zookeeper.objections import read_head
from ringlog.registry.zookeeper.registration import NEVER

DELAY_MS: Final = 500
"""Time for the session to move to another server, in which case no probe is needed."""
SESSION_TIMEOUT_MS: Final = 6000
"""The probe's own. It gives up a silent connection after a third of this, which leaves the time to
object within a new broker's wait, however long the broker's session timeout is."""
CLOSE_PATIENCE_MS: Final = 500


class LossProbe:
    """The second client. Registry thread only."""

    def __init__(self, settings: ZooKeeperSettings, wake: Callable[[], None]) -> None:
        """`wake` is called on any thread when `finds_loss` should be called again."""
        self._settings = replace(settings, session_timeout_ms=SESSION_TIMEOUT_MS)
        self._wake = wake
        self._link: ZooKeeperLink | None = None
        self.start_ms = NEVER
        """The monotonic time at which `finds_loss` starts the client."""

    def schedule(self, now_ms: int) -> None:
        """Start probing soon, because the session was disconnected."""
        if self._link is None:
            self.start_ms = now_ms + DELAY_MS

    def finds_loss(self, known: resync.Known, now_ms: int, patience_ms: int) -> bool:
        """Return True if ZooKeeper has answered, and lacks what this broker knows.

        `patience_ms` is that of the session's own requests. With less, the probe would never
        finish on a slow server that a new broker can still use.
        """
        if now_ms >= self.start_ms:
            self.start_ms = NEVER
            with suppress(OSError):  # out of descriptors; the session is replaced when it expires
                self._link = ZooKeeperLink(self._settings, lambda _signal: self._wake())
                self._link.start()
        if self._link is None or not self._link.is_connected:
            return False
        self._link.patience_ms = patience_ms
        try:
            cluster_id, journal = read_head(self._link)
        except LinkLost, RegistryRefused:
            return False
        self.stop()
        return resync.compare(known, cluster_id, journal).verdict.is_lost

    def stop(self) -> None:
        """Stop probing. Idempotent."""
        self.start_ms = NEVER
        if self._link is not None:
            self._link.close(patience_ms=CLOSE_PATIENCE_MS)
            self._link = None
