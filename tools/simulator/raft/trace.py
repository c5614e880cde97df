"""What happened in a run: how much of what, and a checksum over all of it.

Owns the counts and the checksum. Must not know what an event means.

Invariants:
    TR1 Two runs with one checksum did the same things at the same times, byte for byte.
"""

from collections import Counter
from collections.abc import Callable
from zlib import crc32

from ringlog.storage.types import Buffer

MESSAGE = "message"


class Trace:
    """Told of every event of a world.

    Attributes:
        crc: running checksum of time, place, kind and bytes of every event.
        events: how many there were.
        kinds: how many of each kind.
        line: called with the text of each event; None: nobody looks.
    """

    __slots__ = ("crc", "events", "kinds", "line")

    def __init__(self, line: Callable[[str], None] | None = None) -> None:
        self.crc = 0
        self.events = 0
        self.kinds: Counter[str] = Counter()
        self.line = line

    def note(self, now_ms: int, place: str, kind: str, data: Buffer = b"") -> None:
        """Something of `kind` happens at `place`; `data` tells it from others of its kind."""
        self.events += 1
        self.kinds[kind] += 1
        text = f"{now_ms} {place} {kind}"
        self.crc = crc32(data, crc32(text.encode(), self.crc))
        if self.line is not None:
            self.line(f"{text} {bytes(data).hex()}")

    @property
    def messages(self) -> int:
        """How many events were messages that arrived."""
        return self.kinds[MESSAGE]
