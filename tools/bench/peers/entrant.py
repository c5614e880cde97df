"""A running broker in a comparison, with its client and its results so far.

All parts of a comparison share one server of each kind. A JVM gets its long warm-up once, and a
shorter one before each part, for the code that only that part uses.
"""

import logging
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import msgspec

from ringlog.tools.bench.peers.brokers import Broker, Running
from ringlog.tools.bench.peers.driver import (
    PARTITIONS,
    Driver,
    Meter,
    invalid,
)
from ringlog.tools.bench.peers.kafka_requests import SmallRequests
from ringlog.tools.bench.peers.records import Row, total_value_bytes
from ringlog.tools.bench.peers.warm_up import WarmUp, warm
from ringlog.tools.bench.process_usage import tree_cpu_s, usage_of
from ringlog.tools.bench.workdir import working_directory

PRIMING_RECORDS = 100
"""Records sent to a new topic before the clock starts, so that the client knows its partitions."""
WARM_UP_RECORDS = 50_000

_log = logging.getLogger(__name__)


class BrokerFigures(msgspec.Struct):
    """The results of one broker, apart from its throughput."""

    name: str
    durability: str
    """Where a record is when the broker acknowledges it."""
    records: int
    """Records in each produce run."""
    start_s: float
    """Seconds from the start of the process until a client has created a topic."""
    started_rss_bytes: int
    peak_rss_bytes: int = 0
    """The sum of all nodes, before the small requests."""
    requests_peak_rss_bytes: int = 0
    """The largest node, after the small requests."""
    produce_us: dict[str, float] = {}
    """The fields of `Cost`: elapsed time and CPU time per record."""
    consume_us: dict[str, float] = {}
    lone_send_ms: dict[str, float] = {}
    """Percentiles of the time from sending one record to its acknowledgement."""
    paced_send_ms: dict[str, float] = {}
    paced_result_ms: dict[str, float] = {}
    paced_asyncio_ms: dict[str, float] = {}
    send_to_consumer_ms: dict[str, float] = {}
    """Percentiles of the time from sending one record until another process has it."""


class Entrant:
    """A running broker, its client, and the measurements so far."""

    def __init__(
        self, broker: Broker, server: Running, driver: Driver, rows: list[Row], warm_up_s: float
    ) -> None:
        self.broker, self.server, self.driver = broker, server, driver
        self.rows = rows[: max(1, len(rows) // broker.part)]
        self.unread: list[str] = []
        """Topics that were filled and wait for their consume run."""
        self.produced, self.consumed = Meter(*server.pids), Meter(*server.pids)
        self.warm_ups: list[WarmUp] = []
        self._warm_up_s = warm_up_s
        self._numbers = count()
        self._new_topic()
        self.figures = BrokerFigures(
            name=broker.name,
            durability=broker.durability,
            records=len(self.rows),
            start_s=time.monotonic() - server.started_at,
            started_rss_bytes=sum(usage_of(pid).rss_bytes for pid in server.pids),
        )

    def _new_topic(self) -> str:
        self.driver.create_topic(topic := f"bench{next(self._numbers)}")
        return topic

    def server_cpu_s(self) -> float:
        """Return the CPU seconds that all nodes have used."""
        return sum(map(tree_cpu_s, self.server.pids))

    def small_requests(self, stack: ExitStack, topic: str, partitions: int) -> SmallRequests:
        """Create a topic and connect to it. The broker must speak Kafka's protocol."""
        driver: Any = self.driver  # a KafkaDriver
        return SmallRequests(stack, driver, topic, partitions)

    def warm(self, work: str, run: Callable[[], int]) -> None:
        """Repeat `run` until its cost has settled, if the server is a JVM."""
        if self.broker.is_jvm:
            least_s = self._warm_up_s / 2 if self.warm_ups else self._warm_up_s
            self.warm_ups.append(warm(self.broker.name, self.server.pids, work, run, least_s))
            os.sync()  # or the next broker's flushes would wait for what this one left unflushed

    def exercise(self) -> int:
        """Produce and consume in bulk without measuring, and return the number of records."""
        rows = self.rows[:WARM_UP_RECORDS]
        self.driver.produce(topic := self._new_topic(), rows, Meter(*self.server.pids))
        self.driver.consume(topic, len(rows), Meter(*self.server.pids))
        return len(rows)

    def produce(self) -> float:
        """Fill a new topic, and return records per second."""
        self.unread.append(topic := self._new_topic())
        self.driver.produce(topic, self.rows[:PRIMING_RECORDS], Meter(*self.server.pids))
        self.driver.produce(topic, self.rows, self.produced)
        return 1e6 / self.produced.costs[-1].elapsed_us

    def consume(self) -> float:
        """Read and check the oldest unread topic, and return records per second."""
        stored = self.rows[:PRIMING_RECORDS] + self.rows
        size = self.driver.consume(self.unread.pop(0), len(stored), self.consumed)
        if size != (sent := total_value_bytes(stored)):
            raise invalid(f"{self.broker.name} delivered {size:,} bytes instead of {sent:,}")
        return 1e6 / self.consumed.costs[-1].elapsed_us


@contextmanager
def entered(
    folder: Path | None, brokers: Sequence[Broker], rows: list[Row], *, runs: int, warm_up: float
) -> Iterator[tuple[Path, list[Entrant]]]:
    """Start the brokers and warm up the JVMs. Yield their directory and an entrant for each."""
    written_bytes = (runs + 1) * total_value_bytes(rows) * sum(1 / one.part for one in brokers)
    with ExitStack() as stack:
        workdir = stack.enter_context(working_directory(folder, round(written_bytes)))
        entrants = []
        for number, broker in enumerate(brokers):
            _log.info("starting %s", broker.name)
            (home := workdir / str(number)).mkdir()
            server = stack.enter_context(broker.start(home))
            driver = stack.enter_context(closing(server.connect(server.address)))
            entrants.append(Entrant(broker, server, driver, rows, warm_up))
        for one in entrants:
            if one.broker.is_jvm:
                # No other work gets as many requests through the JVM in the same time.
                with ExitStack() as connections:
                    sender = one.small_requests(connections, "bench-warm-up", PARTITIONS)
                    one.warm("small requests", partial(sender.exercise, rows))
        yield workdir, entrants
