"""Run a soak workload in phases: run the clients, let them catch up, and read the topic back.

All clients are stopped during the read-back, so its result covers every event of the phase. If a
consumer does not catch up in time, the error is raised only after the read-back, so that lost or
skipped records are still checked. A phase goes unchecked only if the topic cannot be read.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from ringlog.client.errors import DeadlineExceeded, InvalidArgument, RinglogError, UnknownTopic
from ringlog.tools.history.journal import Journal
from ringlog.tools.soak.load import Client, Load
from ringlog.tools.soak.producer import VerifiableProducer
from ringlog.tools.soak.read_back import Bounds, bounds_of, read_from, write_starts
from ringlog.tools.soak.reader import VerifiableMember, VerifiableReader, group_received_all

POLL_INTERVAL_S = 0.2
RETRY_S = 0.5
_HINT = "`ringlog doctor` and `ringlog topic describe` say what is wrong"


class Phase:
    """The producers and consumers of one phase of a soak test."""

    def __init__(self, journal: Journal, load: Load, number: int, begins: Sequence[int]) -> None:

        def client(kind: str, index: int) -> Client:
            name = f"{load.run}-{kind}{index + 1}-{number}"
            return Client(name, load, journal, len(begins))

        self.begins = tuple(begins)
        self.producers = [VerifiableProducer(client("p", n)) for n in range(load.producers)]
        self.readers = [VerifiableReader(client("r", n), begins) for n in range(load.readers)]
        self.members = [VerifiableMember(client("m", n), begins) for n in range(load.members)]

    @property
    def acknowledged(self) -> int:
        """The number of records acknowledged so far."""
        return sum(producer.acknowledged for producer in self.producers)

    @property
    def slowest_s(self) -> float:
        """The longest time in seconds from a send to its acknowledgement."""
        return max((producer.slowest_s for producer in self.producers), default=0.0)

    def all_partitions_acked_since(self, monotonic_s: float) -> bool:
        """Return True if every partition has acknowledged a record sent after `monotonic_s`."""
        rows = zip(*(producer.last_acked_send_s for producer in self.producers), strict=True)
        return all(max(row) > monotonic_s for row in rows)

    def start(self) -> None:
        """Start all clients."""
        for each in (*self.readers, *self.members, *self.producers):
            each.start()

    def stop(self) -> None:
        """Stop all clients and wait until they have written their last journal events."""
        clients = (*self.producers, *self.readers, *self.members)
        for each in clients:
            each.ask_to_stop()
        for each in clients:
            each.stop()


class Soak:
    """A workload on one topic that writes its history to `journal`, one phase at a time.

    Example::

        soak = Soak(journal, Load("orders"))
        with soak.phase() as phase:
            ...  # inject faults while `phase.acknowledged` grows
    """

    def __init__(self, journal: Journal, load: Load) -> None:
        """Look up the topic's end offsets. Records that already exist are not checked.

        Raises:
            UnknownTopic: The topic does not exist.
            DeadlineExceeded: The end offsets were not available within `load.patience_s`.
        """
        self._journal = journal
        self._load = load
        self._number = 0
        found = self._retry(lambda: bounds_of(self._load))
        write_starts(journal, found.starts)
        self._begins = found.ends
        self.acknowledged = 0
        """Number of records acknowledged in all completed phases."""
        self.slowest_s = 0.0

    @contextmanager
    def phase(self) -> Iterator[Phase]:
        """Run the clients during the block. Then stop them and read the new records back.

        Raises:
            DeadlineExceeded: The cluster did not recover, or a consumer did not catch up, in time.
        """
        self._number += 1
        phase = Phase(self._journal, self._load, self._number, self._begins)
        phase.start()
        try:
            yield phase
            for producer in phase.producers:
                producer.ask_to_stop()
            for producer in phase.producers:
                producer.stop()
            late = self._catch_up(phase)
        finally:
            phase.stop()
            self.acknowledged += phase.acknowledged
            self.slowest_s = max(self.slowest_s, phase.slowest_s)
        self._read_back(phase)
        if late:
            raise DeadlineExceeded(
                f"{late} did not get to the end of {self._load.topic} within "
                f"{self._load.patience_s:.0f} s",
                hint=_HINT,
            )

    def _catch_up(self, phase: Phase) -> str:
        """Wait for all consumers to reach the end. Return the names of those that did not."""
        found = self._retry(lambda: bounds_of(self._load))
        deadline = time.monotonic() + self._load.patience_s
        tick = threading.Event()
        while (late := _lagging_consumers(phase, found)) and time.monotonic() < deadline:
            tick.wait(POLL_INTERVAL_S)
        return late

    def _read_back(self, phase: Phase) -> None:
        found = self._retry(lambda: read_from(self._load, phase.begins))
        for number, before in enumerate(phase.begins):
            if found.ends[number] < before:
                self._journal.add("back", "soak", number, before, found.ends[number])
        found.write(self._journal)
        self._begins = found.ends

    def _retry[T](self, request: Callable[[], T]) -> T:
        """Call `request`, retrying after errors for up to `load.patience_s`."""
        deadline = time.monotonic() + self._load.patience_s
        pause = threading.Event()
        while True:
            try:
                return request()
            except UnknownTopic, InvalidArgument:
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


def _lagging_consumers(phase: Phase, bounds: Bounds) -> str:
    """Return the names of the consumers that have not yet received all records."""
    late = [reader.client.name for reader in phase.readers if not reader.has_reached(bounds.ends)]
    begins = [max(pair) for pair in zip(phase.begins, bounds.starts, strict=True)]
    if phase.members and not group_received_all(phase.members, begins, bounds.ends):
        late.append("the group")
    return " and ".join(late)
