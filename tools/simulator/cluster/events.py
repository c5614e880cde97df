"""The cluster simulator's scheduler, extended with event counts, a checksum and a trace.

The checksum covers the time, kind, process and output of every recorded event. Comparing the
checksums of two runs shows whether they behaved identically.
"""

import enum
import random
from collections import Counter
from collections.abc import Callable
from zlib import crc32

from ringlog.tools.simulator.scheduler import Scheduler

PROGRESS_EVENTS = 100


class Kind(enum.IntEnum):
    """The type of an event. The values enter the checksum, and the names appear in the output."""

    MESSAGE = 0
    TIMER = 1
    DISK = 2
    CALL = 3
    LINK = 4


class EventLoop(Scheduler):
    """A scheduler that also records the events that processes handle.

    Attributes:
        ran: The number of recorded events. Events for a process that has died are not recorded.
        crc: The running checksum of the recorded events.
        kinds: The number of recorded events of each kind.
        trace: An optional callback that receives one line for each event and each output.
        on_progress: Called after every `PROGRESS_EVENTS` events.
    """

    __slots__ = ("crc", "event_count", "kinds", "on_progress", "trace")

    def __init__(self, rng: random.Random, trace: Callable[[str], None] | None = None) -> None:
        super().__init__(rng)
        self.event_count = 0
        self.crc = 0
        self.kinds: Counter[Kind] = Counter()
        self.trace = trace
        self.on_progress: Callable[[], None] = lambda: None

    def record_event(self, kind: Kind, name: str, what: str = "") -> None:
        """Record that the process named `name` starts to handle an event."""
        self.event_count += 1
        self.kinds[kind] += 1
        self.crc = crc32(b"%d %d %b" % (self.now_us, kind, name.encode()), self.crc)
        if self.trace is not None:
            self.trace(f"{self.now_us / 1000:12.3f} {name:4} {kind.name.lower()} {what}")
        if self.event_count % PROGRESS_EVENTS == 0:
            self.on_progress()

    def record_output(self, data: bytes | bytearray | memoryview, what: str = "") -> None:
        """Record an output of the current event, such as the bytes of a sent message."""
        self.crc = crc32(data, self.crc)
        if self.trace is not None and what:
            self.trace(f"{'':18}{what}")
