"""What the benchmark needs from each broker's client, and the meter that times it."""

import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from statistics import median
from typing import NamedTuple, Protocol, runtime_checkable

from ringlog.client.errors import RinglogError
from ringlog.tools.bench.peers.records import Row
from ringlog.tools.bench.process_usage import tree_cpu_s

PARTITIONS = 6
TIMEOUT_S = 120


class Cost(NamedTuple):
    """Microseconds per record."""

    elapsed_us: float
    client_cpu_us: float
    server_cpu_us: float


def median_cost(costs: Sequence[Cost]) -> Cost:
    """Return the median of each field."""
    return Cost(*map(median, zip(*costs, strict=True)))


class Meter:
    """Measures elapsed time and the CPU time of this process and of a server's processes."""

    def __init__(self, *server_pids: int) -> None:
        self.costs: list[Cost] = []
        """One entry for each completed `measuring` block."""
        self._server_pids = server_pids
        self._began_s = 0.0

    @contextmanager
    def measuring(self, records: int) -> Iterator[None]:
        """Measure a block that moves `records` records."""
        server_s, client_s = sum(map(tree_cpu_s, self._server_pids)), time.process_time()
        self.restart_clock()
        yield
        spent_s = (
            time.perf_counter() - self._began_s,
            time.process_time() - client_s,
            sum(map(tree_cpu_s, self._server_pids)) - server_s,
        )
        self.costs.append(Cost(*(seconds * 1e6 / records for seconds in spent_s)))

    def restart_clock(self) -> None:
        """Leave the time so far out of the elapsed time, but not out of the CPU time."""
        self._began_s = time.perf_counter()


class Driver(Protocol):
    """A client of one broker. Its constructor takes the broker's address."""

    def create_topic(self, topic: str) -> None:
        """Create a topic with `PARTITIONS` partitions, or else a single stream or queue."""

    def produce(self, topic: str, rows: Sequence[Row], meter: Meter) -> None:
        """Send all rows as fast as possible, and measure until the last is acknowledged."""

    def consume(self, topic: str, records: int, meter: Meter) -> int:
        """Read and acknowledge `records` records in a new group. Return their value bytes.

        The key and headers of each record are read too.
        """

    def send_one(self, topic: str, row: Row) -> None:
        """Send one record without delay, and wait for its acknowledgement."""

    def listen(self, topic: str, arrived: Callable[[], None]) -> None:
        """Consume in a new group forever. Call `arrived` before acknowledging each record."""

    def close(self) -> None:
        """Close the connections."""


AsyncSend = Callable[[str, Row], Awaitable[None]]


@runtime_checkable
class AsyncDriver(Protocol):
    """A driver that can also send from an event loop."""

    def async_sender(self) -> AbstractAsyncContextManager[AsyncSend]:
        """Open a producer, and yield the asyncio form of `Driver.send_one`."""


def invalid(cause: str) -> RinglogError:
    """Return the error for a run in which a broker did not move all records."""
    return RinglogError(f"{cause}, so the result is invalid", hint="run the benchmark again")
