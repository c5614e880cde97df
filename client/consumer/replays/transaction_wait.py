"""Report and limit the time that a read to the end spends behind an unfinished transaction."""

import logging

from ringlog.client.errors import DeadlineExceeded
from ringlog.client.health import Health
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.protocol.transactions import BLOCKED_HINT, MAX_TIMEOUT_MS

log = logging.getLogger("ringlog.client")

MAX_WAIT_MS = MAX_TIMEOUT_MS + 60_000
"""No transaction lasts this long, unless its coordinator is unavailable."""


class TransactionWait:
    """The wait of one call that has promised the records up to an end."""

    def __init__(self) -> None:
        self._why = ""
        self._since_ms = 0

    def check(self, health: Health) -> None:
        """Log the transaction that `health` names, once. Raise DeadlineExceeded if it is stuck."""
        why = health.why if health.hint == BLOCKED_HINT else ""
        if why != self._why:
            self._why = why
            self._since_ms = monotonic_ms()
            if why:
                log.warning("waiting to read to the end: %s; %s", why, BLOCKED_HINT)
        elif why and monotonic_ms() >= self._since_ms + MAX_WAIT_MS:
            raise DeadlineExceeded(
                f"cannot read to the end: {why}, which has outlasted its timeout",
                hint="its coordinator may be unavailable; see ringlog cluster status",
            )
