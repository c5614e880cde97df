"""Account for a producer's `buffer_memory` and queue the sends that wait for space.

- Space is granted in FIFO order, to as many waiters as fit, and only those are woken. Urgent
  tickets go to the front.
- Granted space stays reserved for a ticket until it leaves the queue, for whatever reason.
- After the buffer has filled up, waiters stay blocked until a whole batch fits or half the buffer
  is free. Otherwise each response would admit a few records, which would be sent in tiny batches.

Any thread may call the pool, even re-entrantly from a signal handler. It therefore uses atomic
sections (see the `batch` module) instead of a lock.
"""

from collections import OrderedDict

from ringlog.client.runtime.future import Waiter


class Ticket:
    """A `send` call's entry in the queue for buffer space."""

    __slots__ = ("is_urgent", "keeps_order", "size_bytes", "waiter")

    def __init__(self, waiter: Waiter, *, keeps_order: bool = False) -> None:
        self.waiter = waiter
        """Released when space is granted."""
        self.keeps_order = keeps_order
        """True if no later record may overtake this one, not even through a spare slot."""
        self.is_urgent = False
        """True if earlier waiters may be blocked by this thread, so this ticket may use their
        space.
        """
        self.size_bytes = 0


class BufferPool:
    """Tracks used buffer space and grants free space to waiting sends."""

    def __init__(self, size_bytes: int, batch_bytes: int) -> None:
        self.used_bytes = 0
        """Bytes charged to batches. Call `grant` after lowering it."""
        # A plain dict would scan all deleted entries to find its first key.
        self.queued: OrderedDict[Ticket, None] = OrderedDict()
        self.granted: dict[Ticket, None] = {}
        self.keeping_order = 0
        """Number of queued or granted tickets that have `keeps_order` set."""
        self._granted_bytes = 0
        self._size_bytes = size_bytes
        self._resume_bytes = min(batch_bytes, size_bytes // 2)
        """Free space needed to resume after the buffer has filled up.

        It is at most half the buffer, so that one record for an unreachable broker cannot block the
        records for other brokers.
        """
        self._is_exhausted = False
        self._is_closed = False

    @property
    def waiting(self) -> int:
        """Number of tickets that are queued or have been granted space."""
        return len(self.queued) + len(self.granted)

    @property
    def unused_bytes(self) -> int:
        """Bytes not charged to any batch, including those granted to tickets."""
        return self._size_bytes - self.used_bytes

    @property
    def free_bytes(self) -> int:
        """Bytes neither charged to a batch nor granted to a ticket."""
        return self._size_bytes - self.used_bytes - self._granted_bytes

    def has(self, ticket: Ticket | None) -> bool:
        """Return True if the ticket is queued or has been granted space."""
        return ticket in self.queued or ticket in self.granted

    def enter(self, ticket: Ticket, size_bytes: int, *, is_short: bool) -> None:
        """Queue a ticket, at the front if it is urgent or has lost the space that it was granted.

        `is_short` means that the buffer is full, so grants pause until a whole batch fits.
        """
        is_first = ticket.is_urgent or ticket in self.granted
        self._remove(ticket)
        ticket.size_bytes = min(size_bytes, self._size_bytes)
        # Atomic section.
        self._is_exhausted |= is_short
        self.keeping_order += ticket.keeps_order
        self.queued[ticket] = None
        if is_first:
            self.queued.move_to_end(ticket, last=False)
        self.grant()

    def leave(self, ticket: Ticket) -> None:
        """Remove a ticket whose record was added or whose wait was abandoned. Idempotent."""
        self._remove(ticket)
        self.grant()

    def close(self) -> None:
        """Wake all current and future waiters, because the producer is closing."""
        self._is_closed = True
        self.grant()

    def grant(self) -> None:
        """Grant space to the tickets at the front of the queue and wake their waiters."""
        while self._grant_first():
            pass

    def _grant_first(self) -> bool:
        # One atomic section, including the wake-up, so that Ctrl-C cannot leave a waiter asleep
        # with granted space.
        for ticket in self.queued:
            unused_bytes = self._size_bytes - self.used_bytes
            kept_bytes = 0 if ticket.is_urgent else self._granted_bytes
            self._is_exhausted = ticket.size_bytes > unused_bytes - kept_bytes or (
                self._is_exhausted and unused_bytes < self._resume_bytes
            )
            if self._is_exhausted and not self._is_closed:
                return False
            del self.queued[ticket]
            self.granted[ticket] = None
            self._granted_bytes += ticket.size_bytes
            ticket.waiter.release()
            return True
        self._is_exhausted = False
        return False

    def _remove(self, ticket: Ticket) -> None:
        # Atomic section.
        if ticket in self.granted:
            del self.granted[ticket]
            self._granted_bytes -= ticket.size_bytes
            self.keeping_order -= ticket.keeps_order
        elif ticket in self.queued:
            del self.queued[ticket]
            self.keeping_order -= ticket.keeps_order
