"""What clients of one partition were told, judged against what was committed.

Owns the outcome of every value that was sent, everything that was read, and what was deleted.
Must not know replicas.

Invariants judged (in brackets: the promise to users):
    HI1 What was acknowledged is at the offset that was told (nothing is lost), and each value
        once (nothing is doubled).
    HI2 What definitely failed is never there.
    HI3 The values of one producer are in the order in which they were sent.
    HI4 An offset that was read had one value, and it is the committed one.
    HI5 A log start that was acknowledged never moves back.
    HI6 Whoever is sure that it leads knows all that was committed when it was asked.
    HI7 Whoever is asked whether it leads answers once, unless it dies.
"""

from collections.abc import Iterable

from ringlog.tools.simulator.raft.violation import Broken

Batch = tuple[int, list[bytes]]
"""Base offset and values."""


class Told:
    """Of one partition.

    Attributes:
        acked: offset by value, of what was acknowledged.
        deleted_to: highest log start that was acknowledged.
    """

    def __init__(self) -> None:
        self.acked: dict[bytes, int] = {}
        self.deleted_to = 0
        self._failed: set[bytes] = set()
        self._read: dict[int, bytes] = {}
        self._sent: dict[bytes, tuple[int, int]] = {}

    def sent(self, producer: int, place: int, value: bytes) -> None:
        """`value` is number `place` of what a producer sends."""
        self._sent[value] = (producer, place)

    def ok(self, offset: int, values: Iterable[bytes]) -> None:
        """A batch was acknowledged, at `offset`."""
        for place, value in enumerate(values):
            told = self.acked.setdefault(value, offset + place)
            if told != offset + place:
                raise Broken("HI1", f"{value!r} was told to be at {told} and {offset + place}")

    def failed(self, values: Iterable[bytes]) -> None:
        """A batch was refused before anything was done with it, and will not be sent again."""
        self._failed.update(values)

    def read(self, offset: int, value: bytes) -> None:
        """A reader has got `value` (HI4)."""
        known = self._read.setdefault(offset, value)
        if known != value:
            raise Broken("HI4", f"offset {offset} had {known!r} and then {value!r}")

    def deleted(self, log_start: int) -> None:
        """A move of the log start was acknowledged."""
        self.deleted_to = max(self.deleted_to, log_start)

    def judge(self, batches: Iterable[Batch], log_start: int) -> None:
        """Compare with all that was ever committed, and with the log start of the leader."""
        places: dict[int, bytes] = {}
        last: dict[int, int] = {}
        seen: set[bytes] = set()
        for base, values in batches:
            for place, value in enumerate(values):
                places[base + place] = value
                if value in seen:
                    raise Broken("HI1", f"{value!r} is there twice, once at {base + place}")
                seen.add(value)
                producer, number = self._sent[value]
                if last.get(producer, -1) >= number:
                    raise Broken("HI3", f"{value!r} comes behind a later one of its producer")
                last[producer] = number
        self._judge_places(places)
        if phantoms := seen & self._failed:
            raise Broken("HI2", f"{min(phantoms)!r} failed and is there")
        if log_start < self.deleted_to:
            raise Broken("HI5", f"the log starts at {log_start}, deleted up to {self.deleted_to}")

    def _judge_places(self, places: dict[int, bytes]) -> None:
        for value, offset in self.acked.items():
            if places.get(offset) != value:
                raise Broken("HI1", f"{value!r} was acknowledged at {offset} and is not there")
        for offset, value in self._read.items():
            if places.get(offset) != value:
                raise Broken("HI4", f"{value!r} was read at {offset} and is not there")
