"""Follows a promotion: probes the other site of a mirrored pair, and decides when to move there.

A probe is an ordinary handshake, whose response names the broker's pair, epoch and role. The client
moves only to a primary of its own pair that has replaced its current site. The two address lists
then change places, so the client can also follow a later switch back.
"""

import logging
from collections.abc import Callable

from ringlog.client.errors import BrokerError, Busy, ErrorCode, ReadOnly
from ringlog.client.protocol.messages import Message, ProduceResponse, VersionsResponse
from ringlog.client.protocol.mirror import SiteRole
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.timers import Timers

log = logging.getLogger("ringlog.client")

FIRST_PROBE_MS = 250
PROBE_MS = 500
"""The interval between probes while the current site is unreachable or refuses writes."""
CALM_PROBE_MS = 5_000
"""The interval while it works, which it can also do after the other site was promoted by force."""

NOT_PROMOTED = "this standby has not been promoted"
"""The failure reason of a probe that the client did not follow."""

_FIRST_EPOCH = 1


class SiteFollower:
    """Knows which addresses belong to the current site and which to the other one."""

    def __init__(
        self,
        config: ClientConfig,
        timers: Timers,
        *,
        probe: Callable[[str, int], None],
        is_troubled: Callable[[], bool],
    ) -> None:
        """`probe` connects to an address, and `is_troubled` tells if brokers do not respond."""
        self.current, self.other = config.bootstrap, config.standby_servers
        self.site: SiteRole | None = None
        """The current site's role at the last handshake."""
        self._timers = timers
        self._probe = probe
        self._is_troubled = is_troubled
        self._is_started = False
        self._probes = self._calm_probe_ms = 0
        self._refused_until_ms = 0

    def start(self, now_ms: int) -> None:
        """Start probing, if there are standby addresses. Idempotent."""
        if self.other and not self._is_started:
            self._is_started = True
            self._timers.at(now_ms + FIRST_PROBE_MS, self._on_due)

    def on_connected(self, site: SiteRole | None, now_ms: int) -> None:
        """Record a handshake with the current site."""
        self.site = site
        if site is not None and site.role != "primary":
            self._refused_until_ms = now_ms + CALM_PROBE_MS

    def follows(self, theirs: VersionsResponse, cluster_id: str, now_ms: int) -> bool:
        """Return True, and swap the sites, if a probed broker's site has replaced `cluster_id`."""
        other = theirs.site
        # A client that connected before its cluster was paired has not seen a role.
        ours = self.site or SiteRole(cluster_id, _FIRST_EPOCH, "primary")
        if other is None or other.role != "primary" or (cluster_id and other.pair != ours.pair):
            return False
        is_on_standby = ours.role != "primary" and now_ms < self._refused_until_ms
        if other.epoch < ours.epoch or (other.epoch == ours.epoch and not is_on_standby):
            return False
        self.current, self.other = self.other, self.current
        self._refused_until_ms = 0
        log.warning("moving to the site at %s, which is the primary", ",".join(self.current))
        return True

    def on_reply(
        self, body: Message | None, error: BrokerError | None, now_ms: int
    ) -> BrokerError | None:
        """Make READ_ONLY retriable in a response and in `error`, since the client may yet move."""
        if not self.other:
            return error
        for row in body.results if isinstance(body, ProduceResponse) else ():
            if row.error is not None and row.error.code in {ErrorCode.READ_ONLY, ErrorCode.BUSY}:
                row.error = Busy(row.error.cause, hint=row.error.hint).info()
                self._refused_until_ms = now_ms + CALM_PROBE_MS
        if isinstance(error, ReadOnly | Busy):
            self._refused_until_ms = now_ms + CALM_PROBE_MS
            return Busy(error.cause, hint=error.hint)
        return error

    def _on_due(self, now_ms: int) -> None:
        if now_ms >= self._calm_probe_ms or now_ms < self._refused_until_ms or self._is_troubled():
            self._calm_probe_ms = now_ms + CALM_PROBE_MS
            self._probes += 1
            self._probe(self.other[self._probes % len(self.other)], now_ms)
        self._timers.at(now_ms + PROBE_MS, self._on_due)
