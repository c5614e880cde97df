"""Counts the events of a Raft simulation and computes a checksum over them.

Comparing the checksums of two runs shows whether they behaved identically.
"""

from collections import Counter
from collections.abc import Callable
from zlib import crc32

from ringlog.storage.types import Buffer

MESSAGE = "message"


class Trace:
    """The record of all events in a run.

    Attributes:
        crc: The running checksum of each event's time, node, kind and data.
        events: The number of events.
        kinds: The number of events of each kind.
        line: An optional callback that receives one line of text for each event.
    """

    __slots__ = ("crc", "events", "kinds", "line")

    def __init__(self, line: Callable[[str], None] | None = None) -> None:
        self.crc = 0
        self.events = 0
        self.kinds: Counter[str] = Counter()
        self.line = line

    def record(self, now_ms: int, name: str, kind: str, data: Buffer = b"") -> None:
        """Record an event on the node named `name`. `data` is its payload, if it has one."""
        self.events += 1
        self.kinds[kind] += 1
        text = f"{now_ms} {name} {kind}"
        self.crc = crc32(data, crc32(text.encode(), self.crc))
        if self.line is not None:
            self.line(f"{text} {bytes(data).hex()}")

    @property
    def messages(self) -> int:
        """The number of events that delivered a message."""
        return self.kinds[MESSAGE]
