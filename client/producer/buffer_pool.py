"""A producer's `buffer_memory`, and the line of those who wait for some of it.

Owns who gets room next. Must not know records or batches, nor whether a thread or a task waits.

Any thread calls it, amid a call of its own too, so it has no lock: `batch` says what "in one piece"
means.

Invariants:
    ROM1 Room is granted in the order of coming, to as many as fit: nobody is woken in vain, and
        nobody waits for a later one. Only who `is_urgent` goes first.
    ROM2 What was granted is kept for its ticket until that leaves, whatever the reason; then the
        next ones have it.
    ROM3 Once somebody has found too little, nobody goes on before a whole batch would fit, or half
        is free: else each answer would let a few records pass, and they would leave by themselves.
"""

from collections import OrderedDict

from ringlog.client.runtime.future import Waiter


class Ticket:
    """One `send` that waits for room."""

    __slots__ = ("is_urgent", "keeps_order", "size_bytes", "waiter")

    def __init__(self, waiter: Waiter, *, keeps_order: bool = False) -> None:
        self.waiter = waiter
        """Released when room is granted."""
        self.keeps_order = keeps_order
        """Whether no later record may pass it, not even into a slot that waits."""
        self.is_urgent = False
        """Whether those in front may be waiting for its thread: what they were granted is free."""
        self.size_bytes = 0


class Room:
    """See the module."""

    def __init__(self, size_bytes: int, batch_bytes: int) -> None:
        self.used_bytes = 0
        """What batches count for. Whoever lowers it calls `grant`."""
        # Not a dict: that finds its first key by going over all that were deleted.
        self.asking: OrderedDict[Ticket, None] = OrderedDict()
        self.granted: dict[Ticket, None] = {}
        self.keeping_order = 0
        """How many of both have `keeps_order`."""
        self._granted_bytes = 0
        self._size_bytes = size_bytes
        self._batch_bytes = min(batch_bytes, size_bytes // 2)
        """Never all: one record for a broker that is away would hold up those for the others."""
        self._is_short = False
        self._is_over = False

    @property
    def waiting(self) -> int:
        """How many are in the line, with room or without."""
        return len(self.asking) + len(self.granted)

    @property
    def unused_bytes(self) -> int:
        """What no batch counts for."""
        return self._size_bytes - self.used_bytes

    @property
    def free_bytes(self) -> int:
        """What of that was not granted."""
        return self._size_bytes - self.used_bytes - self._granted_bytes

    def has(self, ticket: Ticket | None) -> bool:
        """Whether it is in the line, with room or without."""
        return ticket in self.asking or ticket in self.granted

    def enter(self, ticket: Ticket, size_bytes: int, *, is_short: bool) -> None:
        """Get in line, or back to its head if what was granted is gone. `is_short`: see ROM3."""
        is_first = ticket.is_urgent or ticket in self.granted
        self._remove(ticket)
        ticket.size_bytes = min(size_bytes, self._size_bytes)
        # In one piece.
        self._is_short |= is_short
        self.keeping_order += ticket.keeps_order
        self.asking[ticket] = None
        if is_first:
            self.asking.move_to_end(ticket, last=False)
        self.grant()

    def leave(self, ticket: Ticket) -> None:
        """Its record is counted, or waits no more. Idempotent."""
        self._remove(ticket)
        self.grant()

    def end(self) -> None:
        """Nobody is to wait any more."""
        self._is_over = True
        self.grant()

    def grant(self) -> None:
        """Wake those whose turn it is."""
        while self._grant_first():
            pass

    def _grant_first(self) -> bool:
        # All in one piece, the waking of a thread too: Ctrl-C leaves nobody asleep with room.
        for ticket in self.asking:
            unused_bytes = self._size_bytes - self.used_bytes
            kept_bytes = 0 if ticket.is_urgent else self._granted_bytes
            self._is_short = ticket.size_bytes > unused_bytes - kept_bytes or (
                self._is_short and unused_bytes < self._batch_bytes
            )
            if self._is_short and not self._is_over:
                return False
            del self.asking[ticket]
            self.granted[ticket] = None
            self._granted_bytes += ticket.size_bytes
            ticket.waiter.release()
            return True
        self._is_short = False
        return False

    def _remove(self, ticket: Ticket) -> None:
        # In one piece.
        if ticket in self.granted:
            del self.granted[ticket]
            self._granted_bytes -= ticket.size_bytes
            self.keeping_order -= ticket.keeps_order
        elif ticket in self.asking:
            del self.asking[ticket]
            self.keeping_order -= ticket.keeps_order
