"""Whose `on_assign` and `on_revoke` are called: they belong to a subscription.

Owns the functions that were named with each. Must not know when they are called, or on which
thread. Guarded by the lock of the consumer.

Invariants:
    CB1 In force are those of the last subscription that the coordinator has taken. One that is
        refused changes nothing, whether or not its call still waits.
"""

from collections.abc import Callable
from typing import NamedTuple

from ringlog.client.fetch_agent import Callback


class Callbacks(NamedTuple):
    """Those of one subscription."""

    on_assign: Callback | None = None
    on_revoke: Callback | None = None


class Offers:
    """See the module."""

    def __init__(self, is_taken: Callable[[tuple[str, ...]], bool]) -> None:
        """`is_taken` says of some topics whether they are the subscription in force."""
        self._is_taken = is_taken
        self._in_force = Callbacks()
        self._open: dict[tuple[str, ...], Callbacks] = {}
        """Of subscriptions that were asked for since, the newest last."""

    def offer(self, topics: tuple[str, ...], callbacks: Callbacks) -> None:
        """A subscription is about to be asked for."""
        self.in_force()
        self._open.pop(topics, None)
        self._open[topics] = callbacks
        self.in_force()

    def in_force(self) -> Callbacks:
        """Those to be called now."""
        while self._open and any(map(self._is_taken, self._open)):
            self._in_force = self._open.pop(next(iter(self._open)))
        return self._in_force
