"""Follows a promotion: probes the other site of a mirrored pair, and decides when to move there.

A probe is an ordinary handshake, whose response names the broker's pair, epoch and role. The client
moves only to a primary of its own pair that has replaced its current site. The two address lists
then change places, so the client can also follow a later switch back.

The client does not rely on the probes to notice a switch in time. A site that is not the primary
refuses all of its requests (`broker.handlers.mirroring.following_clients`), and it retries them.
"""

import logging
from collections.abc import Callable

from ringlog.client.errors import BrokerError, Busy, ErrorCode, MirrorConflict, ReadOnly
from ringlog.client.network.connections.connection import (
    AUTHENTICATION_HINTS,
    KEY_REFUSED,
    UNTRUSTED_BROKER,
)
from ringlog.client.protocol.messages import Message, ProduceResponse, VersionsResponse
from ringlog.client.protocol.mirror import SiteRole
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.log_throttle import LogThrottle
from ringlog.client.runtime.timers import Timers

log = logging.getLogger("ringlog.client")

FIRST_PROBE_MS = 250
PROBE_MS = 500
"""The interval between probes while the current site is unreachable or refuses writes."""
CALM_PROBE_MS = 5_000
"""The interval while it works, which it can also do after the other site was promoted by force."""
EARLY_PROBES = 4
"""The probes per address that a new client sends at the short interval, until one is answered. It
takes a few attempts to find out that no trusted key fits."""

NOT_PROMOTED = "this standby has not been promoted"
"""The failure reason of a probe that the client did not follow."""

FIRST_EPOCH = 1

_KEY_HINTS = AUTHENTICATION_HINTS | {
    UNTRUSTED_BROKER: "add that site's broker key with ringlog keys trust FILE --add KEY",
    KEY_REFUSED: "add the user at that site with ringlog user add NAME --public-key KEY -b SITE",
}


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
        self._early_probes = EARLY_PROBES * len(self.other)
        self._refused_until_ms = 0
        self._obstacle: tuple[str, str] | None = None
        """Why the last probe could not connect, and the next step if one is known."""
        self._key_warnings = LogThrottle()

    def start(self, now_ms: int) -> None:
        """Start probing, if there are standby addresses. Idempotent."""
        if self.other and not self._is_started:
            self._is_started = True
            self._timers.at(now_ms + FIRST_PROBE_MS, self._on_due)

    def on_connected(self, site: SiteRole | None, now_ms: int) -> None:
        """Record a handshake with the current site. If that is a standby, probe at once."""
        self.site = site
        if site is not None and site.role == "standby":
            self._probe_next(now_ms)

    def follows(self, theirs: VersionsResponse, cluster_id: str) -> bool:
        """Return True, and swap the sites, if a probed broker's site has replaced `cluster_id`."""
        other = theirs.site
        # A client that connected before its cluster was paired has not seen a role.
        ours = self.site or SiteRole(cluster_id, FIRST_EPOCH, "primary")
        if other is None or other.role != "primary" or (cluster_id and other.pair != ours.pair):
            return False
        if other.epoch < ours.epoch or (other.epoch == ours.epoch and ours.role != "standby"):
            return False
        self.current, self.other = self.other, self.current
        self._refused_until_ms, self._obstacle = 0, None
        log.warning("moving to the site at %s, which is the primary", ",".join(self.current))
        return True

    def on_probe_ended(self, address: str, reason: str, now_ms: int) -> None:
        """Record why a probe did not move the client, and warn if keys would prevent any move."""
        if reason == NOT_PROMOTED:
            self._obstacle, self._early_probes = None, 0
            return
        self._obstacle = (f"{address}: {reason}", _KEY_HINTS.get(reason, ""))
        if reason in _KEY_HINTS and self._key_warnings.count(reason, now_ms):
            log.warning("this client cannot follow a failover to %s; %s", *self._obstacle)

    def is_outdated(self, error: BrokerError | None) -> bool:
        """Return True if `error` means that the site has changed since the handshake."""
        return bool(self.other) and isinstance(error, MirrorConflict)

    def on_reply(
        self, body: Message | None, error: BrokerError | None, now_ms: int
    ) -> BrokerError | None:
        """Make a site's refusals retriable in a response and in `error`, as the client may move."""
        if not self.other:
            return error
        for row in body.results if isinstance(body, ProduceResponse) else ():
            if row.error is not None and row.error.code in {ErrorCode.READ_ONLY, ErrorCode.BUSY}:
                row.error = Busy(row.error.cause, hint=row.error.hint).info()
                self._refused_until_ms = now_ms + CALM_PROBE_MS
        if not isinstance(error, ReadOnly | Busy | MirrorConflict):
            return error
        self._refused_until_ms = now_ms + CALM_PROBE_MS
        if isinstance(error, ReadOnly) and self._obstacle is not None:
            why, hint = self._obstacle
            return Busy(
                f"{error.cause}, and this client cannot follow to {why}", hint=hint or error.hint
            )
        return Busy(error.cause, hint=error.hint)

    def _on_due(self, now_ms: int) -> None:
        is_urgent = self._probes < self._early_probes or now_ms < self._refused_until_ms
        if is_urgent or now_ms >= self._calm_probe_ms or self._is_troubled():
            self._probe_next(now_ms)
        self._timers.at(now_ms + PROBE_MS, self._on_due)

    def _probe_next(self, now_ms: int) -> None:
        self._calm_probe_ms = now_ms + CALM_PROBE_MS
        self._probes += 1
        self._probe(self.other[self._probes % len(self.other)], now_ms)
