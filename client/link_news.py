"""What the log is told of connections.

Owns the words and their level. Must not know why a connection ended, nor what is done about it.

Invariants:
    LKN1 The end of a connection that nobody waits for is no news (DEBUG).
    LKN2 An address that somebody needs and that cannot be reached for `PATIENCE_MS` is a WARNING,
        then one a minute, and its return an INFO.
    LKN3 That a client goes on with another cluster is a WARNING.
"""

import logging

from ringlog.client.pace import Pace

log = logging.getLogger("ringlog.client")

PATIENCE_MS = 5_000
"""A broker that is started again is back by then, or another one leads."""


class LinkNews:
    """See the module. One per client."""

    __slots__ = ("_pace",)

    def __init__(self) -> None:
        self._pace = Pace(after_ms=PATIENCE_MS)

    def on_lost(self, address: str, reason: str, now_ms: int, *, needed: bool) -> None:
        """A connection ended, or was not made."""
        if not needed:
            log.debug("connection to %s: %s", address, reason)
            return
        times = self._pace.count(address, now_ms)
        if times:
            lasts_s = self._pace.lasts_ms(address, now_ms) / 1000
            text = "no connection to %s for %.0f s, after %d more attempt(s): %s"
            log.warning(text, address, lasts_s, times, reason)
        else:
            log.info("connection to %s: %s", address, reason)

    def on_ready(self, address: str) -> None:
        """A broker has greeted."""
        if self._pace.over(address):
            log.info("connected to %s again", address)

    def on_replaced(self, old: str, new: str) -> None:
        """Another cluster answers at all addresses; both are cluster ids."""
        text = "cluster %s answers at every address of cluster %s: this client goes on with it"
        log.warning(text, new, old)
