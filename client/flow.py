"""What a link is asked to carry, so that a slow one gets on and a dead one fills no memory.

Owns the size of fetches, the time of produce requests, and when `acks=0` asks for an answer after
all. Must not know partitions, sockets or the clock.

Invariants:
    FW1 A fetch asks for what its link was seen to bring in `FETCH_MS`: heartbeats of a group wait
        behind the answer.
    FW2 A produce request gets its time once more for each `BYTES_A_TIMEOUT` that have to pass the
        link until it is through: sent again sooner, it would only stand behind itself.
    FW3 With `acks=0` about `unheard_limit` bytes leave before the broker has to be heard again.

Source: TCP's slow start (RFC 5681) for FW1.
"""

FETCH_MS = 2_000
FIRST_FETCH_BYTES = 1 << 20
LEAST_FETCH_BYTES = 64 << 10
BYTES_A_TIMEOUT = 1 << 20


class Inflow:
    """From one broker."""

    __slots__ = ("most_bytes",)

    def __init__(self) -> None:
        self.most_bytes = FIRST_FETCH_BYTES
        """Of the next fetch."""

    def on_answer(self, size_bytes: int, took_ms: int, *, held_ms: int) -> None:
        """A fetch has ended with so much; the broker may have held it back for `held_ms`."""
        fitting_bytes = size_bytes * FETCH_MS // max(1, took_ms)
        # A small answer in good time says nothing against the link.
        is_slow = took_ms > FETCH_MS + held_ms
        self.most_bytes = max(fitting_bytes, LEAST_FETCH_BYTES if is_slow else self.most_bytes)


class Outflow:
    """To one broker."""

    __slots__ = ("_under_way_bytes", "_unheard_bytes", "_unheard_limit")

    def __init__(self, unheard_limit: int) -> None:
        self._unheard_limit = unheard_limit
        self._under_way_bytes = self._unheard_bytes = 0

    @property
    def wants_answer(self) -> bool:
        """Whether the next request has to be answered, whatever its acks (FW3)."""
        return self._unheard_bytes > self._unheard_limit

    def send(self, size_bytes: int) -> int:
        """A request leaves; returns how many timeouts it gets (FW2)."""
        self._under_way_bytes += size_bytes
        self._unheard_bytes += size_bytes
        return 1 + self._under_way_bytes // BYTES_A_TIMEOUT

    def on_ended(self, size_bytes: int, *, is_heard: bool) -> None:
        """It has ended; `is_heard`: by the broker's answer, so that all before it has arrived."""
        self._under_way_bytes -= size_bytes
        if is_heard:
            self._unheard_bytes = 0
