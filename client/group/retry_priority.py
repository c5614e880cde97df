"""When what comes again goes before the records that were taken out ahead.

Owns that time. Must not know where records go back to, or what is taken then.

An iteration and `run` take hundreds of records at once. Where each takes a second, a retry that
waited for all of them would come minutes behind its backoff.

Invariants:
    PRC1 A retry that is read waits `PATIENCE_MS` for what is ahead; quick work is through by then,
         and nothing is taken twice.
    PRC2 Behind retries the other records have as much time as those took: else two that keep
         failing would starve all others.
"""

from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.record import Record

PATIENCE_MS = 200


class Precedence:
    """See the module. One per member; times are monotonic."""

    def __init__(self) -> None:
        self._ready_ms: int | None = None
        """Since when a retry waits behind others."""
        self._out_ms: int | None = None
        """Since when retries are handed out and lack a verdict."""
        self._rest_until_ms = 0
        self._was_due = False

    def in_the_way(self, ahead: Ahead) -> list[Record]:
        """Take out what has to go back, if that was due since this was last called."""
        was_due, self._was_due = self._was_due, False
        return ahead.take_next(len(ahead)) if was_due else []

    def is_due(self, now_ms: int, *, waits: bool, is_out: bool) -> bool:
        """Whether what is ahead has to go back now. To be asked at each tick.

        Args:
            now_ms: the time.
            waits: whether a retry is read, and other records are ahead of it.
            is_out: whether an earlier retry is handed out, and lacks its verdict.
        """
        if is_out and self._out_ms is None:
            self._out_ms = now_ms
        elif not is_out and self._out_ms is not None:
            self._rest_until_ms, self._out_ms = 2 * now_ms - self._out_ms, None
        if not waits:
            self._ready_ms = None
            return False
        if self._ready_ms is None:
            self._ready_ms = now_ms
        is_due = not is_out and now_ms >= max(self._ready_ms + PATIENCE_MS, self._rest_until_ms)
        self._was_due |= is_due
        return is_due
