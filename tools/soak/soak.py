"""Parts of a history: clients run, come to rest, and everything is read back.

Owns when clients begin and end, and what is read at the end of each part. Must not know what may be
true (`tools.history`), nor who troubles the cluster.

Invariants:
    SO1 Nobody sends or reads while a part is read back: what is found holds for all of its lines.
    SO2 Whoever is not given everything in time is told by an error, behind the reading: so what was
        lost or passed over is judged, too. Only a part that cannot be read has no `judge` line.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from ringlog.client.errors import DeadlineExceeded, InvalidArgument, RinglogError, UnknownTopic
from ringlog.tools.history.journal import Journal
from ringlog.tools.soak.load import Client, Load
from ringlog.tools.soak.producer import VerifiableProducer
from ringlog.tools.soak.reader import VerifiableMember, VerifiableReader, were_given
from ringlog.tools.soak.reading import Bounds, bounds_of, read_from, write_starts

T = TypeVar("T")

LOOK_EVERY_S = 0.2
RETRY_S = 0.5
_HINT = "`ringlog doctor` and `ringlog topic describe` say what is wrong"


class Part:
    """The clients of one part of a history."""

    def __init__(self, journal: Journal, load: Load, number: int, begins: Sequence[int]) -> None:
        """Nobody runs yet."""

        def client(kind: str, place: int) -> Client:
            name = f"{load.run}-{kind}{place + 1}-{number}"
            return Client(name, load, journal, len(begins))

        self.begins = tuple(begins)
        self.producers = [VerifiableProducer(client("p", n)) for n in range(load.producers)]
        self.readers = [VerifiableReader(client("r", n), begins) for n in range(load.readers)]
        self.members = [VerifiableMember(client("m", n), begins) for n in range(load.members)]

    @property
    def acknowledged(self) -> int:
        """Records acknowledged so far."""
        return sum(producer.acknowledged for producer in self.producers)

    @property
    def slowest_s(self) -> float:
        """The longest time a record waited for its acknowledgement."""
        return max((producer.slowest_s for producer in self.producers), default=0.0)

    def serves_since(self, monotonic_s: float) -> bool:
        """Whether each partition has taken a record that was sent after that moment."""
        rows = zip(*(producer.served_s for producer in self.producers), strict=True)
        return all(max(row) > monotonic_s for row in rows)

    def start(self) -> None:
        """Let all run."""
        for each in (*self.readers, *self.members, *self.producers):
            each.start()

    def stop(self) -> None:
        """End all, and wait for their last lines."""
        everybody = (*self.producers, *self.readers, *self.members)
        for each in everybody:
            each.ask_to_stop()
        for each in everybody:
            each.stop()


class Soak:
    """A load on one topic whose history is written to `journal`, part by part.

    An example::

        soak = Soak(journal, Load("orders"))
        with soak.part() as part:
            ...  # trouble; `part.acknowledged` grows
    """

    def __init__(self, journal: Journal, load: Load) -> None:
        """Find where the topic ends now: records that are there already are nobody's concern.

        Raises:
            UnknownTopic: it does not exist.
            DeadlineExceeded: nobody told the ends within the load's patience.
        """
        self._journal = journal
        self._load = load
        self._number = 0
        found = self._patiently(lambda: bounds_of(self._load))
        write_starts(journal, found.starts)
        self._begins = found.ends
        self.acknowledged = 0
        """Records, of all parts that have ended."""
        self.slowest_s = 0.0

    @contextmanager
    def part(self) -> Iterator[Part]:
        """Clients run inside; behind it they have ended, and all is read back.

        Raises:
            DeadlineExceeded: the cluster did not come to rest.
        """
        self._number += 1
        part = Part(self._journal, self._load, self._number, self._begins)
        part.start()
        try:
            yield part
            for producer in part.producers:
                producer.ask_to_stop()
            for producer in part.producers:
                producer.stop()
            late = self._catch_up(part)
        finally:
            part.stop()
            self.acknowledged += part.acknowledged
            self.slowest_s = max(self.slowest_s, part.slowest_s)
        self._read_back(part)
        if late:
            raise DeadlineExceeded(
                f"{late} did not get to the end of {self._load.topic} within "
                f"{self._load.patience_s:.0f} s",
                hint=_HINT,
            )

    def _catch_up(self, part: Part) -> str:
        """Wait until each reader, and the group, were given what is there; who was not in time."""
        found = self._patiently(lambda: bounds_of(self._load))
        deadline = time.monotonic() + self._load.patience_s
        tick = threading.Event()
        while (late := _who_waits(part, found)) and time.monotonic() < deadline:
            tick.wait(LOOK_EVERY_S)
        return late

    def _read_back(self, part: Part) -> None:
        found = self._patiently(lambda: read_from(self._load, part.begins))
        for number, before in enumerate(part.begins):
            if found.ends[number] < before:
                self._journal.add("back", "soak", number, before, found.ends[number])
        found.write(self._journal)
        self._begins = found.ends

    def _patiently(self, ask: Callable[[], T]) -> T:
        """Ask again while brokers are in trouble, for the load's patience."""
        deadline = time.monotonic() + self._load.patience_s
        pause = threading.Event()
        while True:
            try:
                return ask()
            except (UnknownTopic, InvalidArgument):
                raise
            except RinglogError as error:
                if time.monotonic() > deadline:
                    raise DeadlineExceeded(
                        f"{self._load.topic} did not come to rest within "
                        f"{self._load.patience_s:.0f} s: {error.cause}",
                        hint=error.hint or _HINT,
                    ) from error
                self._journal.add("note", f"soak: {error}")
                pause.wait(RETRY_S)


def _who_waits(part: Part, there: Bounds) -> str:
    """Names of the readers that were not given all yet."""
    late = [reader.client.name for reader in part.readers if not reader.has(there.ends)]
    begins = [max(pair) for pair in zip(part.begins, there.starts, strict=True)]
    if part.members and not were_given(part.members, begins, there.ends):
        late.append("the group")
    return " and ".join(late)
