"""Measure all brokers in alternation: throughput in and out, latency, CPU, memory and start-up.

Every produce run fills a new topic, and a consume run later reads that topic and checks the number
and size of its records.
"""

import logging
import multiprocessing
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count, cycle, islice
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import msgspec

from ringlog.tools.bench import baseline_read, baseline_write
from ringlog.tools.bench.baseline_process import serving
from ringlog.tools.bench.comparison import Comparison, Side, compare, in_turns
from ringlog.tools.bench.peers.brokers import SMALL_REQUESTS, Broker, Running
from ringlog.tools.bench.peers.driver import TIMEOUT_S, Cost, Driver, Meter, invalid, median_cost
from ringlog.tools.bench.peers.kafka_requests import CONNECTIONS, SmallRequests
from ringlog.tools.bench.peers.records import Row, total_value_bytes
from ringlog.tools.bench.plot import Bars
from ringlog.tools.bench.process_usage import peak_rss_bytes, tree_cpu_s, usage_of
from ringlog.tools.bench.scenarios.consume import rate_of
from ringlog.tools.bench.scenarios.produce import cap_batch_records, raw_rate
from ringlog.tools.bench.stats import percentile
from ringlog.tools.bench.workdir import working_directory

PRIMING_RECORDS = 100
"""Records sent to a new topic before the clock starts, so that the client knows its partitions."""
WARM_UP_RECORDS = 50_000
LONE_SENDS = 200
"""Records per run for the latency of a lone send. Half as many are timed to a consumer."""
PAUSE_S = 0.003
"""The pause between two records that are timed to a consumer."""
PERCENTILES = {"p50": 0.5, "p90": 0.9, "p99": 0.99}
RAW_BATCH_RECORDS = 1024
REQUEST_PARTITIONS = (6, 200)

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
    peak_rss_bytes: int
    produce_us: dict[str, float]
    """The fields of `Cost`: elapsed time and CPU time per record."""
    consume_us: dict[str, float]
    lone_send_ms: dict[str, float]
    """Percentiles of the time from sending one record to its acknowledgement."""
    send_to_consumer_ms: dict[str, float]
    """Percentiles of the time from sending one record until another process has it."""


class PeersFigures(msgspec.Struct):
    """The results of all brokers."""

    produce: Comparison
    consume: Comparison
    brokers: list[BrokerFigures]
    small_requests: dict[str, Comparison] = {}
    """Single-record requests in Kafka's protocol, by the number of partitions."""


class _Entrant:
    """A running broker, its client, and the measurements so far."""

    def __init__(self, broker: Broker, server: Running, driver: Driver, rows: list[Row]) -> None:
        self.broker, self.server, self.driver = broker, server, driver
        self.rows = rows[: max(1, len(rows) // broker.part)]
        self.unread: list[str] = []
        """Topics that were filled and wait for their consume run."""
        self.produced, self.consumed = Meter(*server.pids), Meter(*server.pids)
        self.lone_s: list[float] = []
        self.to_consumer_s: list[float] = []
        self._numbers = count()
        self._lone_topic = self.new_topic()
        self._start_s = time.monotonic() - server.started_at
        self._started_rss_bytes = sum(usage_of(pid).rss_bytes for pid in server.pids)

    def new_topic(self) -> str:
        self.driver.create_topic(topic := f"bench{next(self._numbers)}")
        return topic

    def warm_up(self, seconds: float) -> None:
        """Let a JVM compile its hot paths: first for many requests, then for many records."""
        _log.info("warming up %s for %.0f s", self.broker.name, seconds)
        began_s, rows = time.monotonic(), self.rows[:WARM_UP_RECORDS]
        while time.monotonic() - began_s < seconds / 2:
            self.time_lone_sends(rows[:LONE_SENDS])
        while time.monotonic() - began_s < seconds:
            self.driver.produce(topic := self.new_topic(), rows, Meter(*self.server.pids))
            self.driver.consume(topic, len(rows), Meter(*self.server.pids))

    def produce(self) -> float:
        self.unread.append(topic := self.new_topic())
        self.driver.produce(topic, self.rows[:PRIMING_RECORDS], Meter(*self.server.pids))
        self.driver.produce(topic, self.rows, self.produced)
        return 1e6 / self.produced.costs[-1].elapsed_us

    def consume(self) -> float:
        stored = self.rows[:PRIMING_RECORDS] + self.rows
        size = self.driver.consume(self.unread.pop(0), len(stored), self.consumed)
        if size != (sent := total_value_bytes(stored)):
            raise invalid(f"{self.broker.name} delivered {size:,} bytes instead of {sent:,}")
        return 1e6 / self.consumed.costs[-1].elapsed_us

    def time_lone_sends(self, rows: Sequence[Row]) -> list[float]:
        seconds = []
        for row in rows:
            began_s = time.monotonic()
            self.driver.send_one(self._lone_topic, row)
            seconds.append(time.monotonic() - began_s)
        return seconds

    def time_arrivals(self, topic: str, arrivals: Connection, rows: Sequence[Row]) -> list[float]:
        seconds = []
        for row in rows:
            began_s = time.monotonic()  # this clock is the same in all processes
            self.driver.send_one(topic, row)
            time.sleep(PAUSE_S)
            if not arrivals.poll(TIMEOUT_S):
                raise invalid(f"{self.broker.name} did not deliver a record")
            seconds.append(arrivals.recv() - began_s)
        return seconds

    def figures(self) -> BrokerFigures:
        return BrokerFigures(
            name=self.broker.name,
            durability=self.broker.durability,
            records=len(self.rows),
            start_s=self._start_s,
            started_rss_bytes=self._started_rss_bytes,
            peak_rss_bytes=sum(map(peak_rss_bytes, self.server.pids)),
            produce_us=median_cost(self.produced.costs[1:])._asdict(),
            consume_us=median_cost(self.consumed.costs[1:])._asdict(),
            lone_send_ms=_percentiles_ms(self.lone_s),
            send_to_consumer_ms=_percentiles_ms(self.to_consumer_s),
        )


def measure(
    folder: Path | None,
    *,
    brokers: Sequence[Broker],
    rows: list[Row],
    runs: int,
    warm_up: float,
    requests: int = 0,
) -> PeersFigures:
    """Measure `brokers`, of which the first is ringlog. Each JVM first works for `warm_up` s."""
    written_bytes = (runs + 1) * total_value_bytes(rows) * sum(1 / one.part for one in brokers)
    with ExitStack() as stack:
        workdir = stack.enter_context(working_directory(folder, round(written_bytes)))
        entrants = []
        for number, broker in enumerate(brokers):
            _log.info("starting %s", broker.name)
            (home := workdir / str(number)).mkdir()
            server = stack.enter_context(broker.start(home))
            driver = stack.enter_context(closing(server.connect(server.address)))
            entrants.append(_Entrant(broker, server, driver, rows))
        for entrant in entrants:
            if entrant.broker.is_jvm and warm_up:
                entrant.warm_up(warm_up)
        produce, consume = _measure_throughput(entrants, workdir, rows, runs)
        _measure_latency(entrants, rows[:LONE_SENDS], runs)
        figures = [entrant.figures() for entrant in entrants]  # before more partitions add memory
        flushing = [one for one in entrants if one.broker in SMALL_REQUESTS]
        small = {
            str(partitions): _measure_requests(flushing, partitions, requests, runs, warm_up / 4)
            for partitions in REQUEST_PARTITIONS
            if requests and flushing
        }
        return PeersFigures(produce, consume, figures, small)


def charts(figures: PeersFigures) -> list[Bars]:
    """Return bar charts of the main results."""

    def rates(comparison: Comparison) -> dict[str, float]:
        return {side.name: side.rates.median for side in comparison.sides[: len(figures.brokers)]}

    def each(value: Callable[[BrokerFigures], float]) -> dict[str, float]:
        return {one.name: value(one) for one in figures.brokers}

    return [
        Bars("Produce, records/s (more is better)", rates(figures.produce)),
        Bars("Consume, records/s (more is better)", rates(figures.consume)),
        Bars("Lone send, p50 in ms", each(lambda one: one.lone_send_ms["p50"])),
        Bars("Send to consumer, p50 in ms", each(lambda one: one.send_to_consumer_ms["p50"])),
        Bars("Peak server memory, MiB", each(lambda one: one.peak_rss_bytes / 2**20)),
        Bars("Start-up, seconds", each(lambda one: one.start_s)),
    ]


def _measure_throughput(
    entrants: list[_Entrant], workdir: Path, rows: list[Row], runs: int
) -> tuple[Comparison, Comparison]:
    value_bytes = round(total_value_bytes(rows) / len(rows))
    settings = {one.broker.name: one.broker.settings for one in entrants[1:]}
    run = partial(compare, runs=runs, records=len(rows), value_bytes=value_bytes, settings=settings)

    def side(entrant: _Entrant, move: Callable[[], float], costs: list[Cost]) -> Side:
        def cpu_s() -> float:
            return sum(one.client_cpu_us + one.server_cpu_us for one in costs) * len(rows) / 1e6

        return Side(entrant.broker.name, move, cpu_s)

    values = [value for value, _, _ in rows[: cap_batch_records(RAW_BATCH_RECORDS, value_bytes)]]
    with baseline_write.running(workdir) as socket:
        sides = [side(one, one.produce, one.produced.costs) for one in entrants]
        raw = Side("raw loop", lambda: raw_rate(socket, values, len(rows) // len(values)))
        produce = run("produced and acknowledged", [*sides, raw])
    with baseline_read.running(
        sorted(workdir.glob(f"0/*/{entrants[0].unread[0]}-*/*.log"))
    ) as socket:
        sides = [side(one, one.consume, one.consumed.costs) for one in entrants]
        raw = Side("raw loop", lambda: rate_of(lambda: baseline_read.fetch(socket)))
        return produce, run("consumed and acknowledged by a group of one", [*sides, raw])


def _measure_requests(
    entrants: list[_Entrant], partitions: int, requests: int, runs: int, warm_up: float
) -> Comparison:
    rows, sides = list(islice(cycle(entrants[0].rows), requests)), []
    with ExitStack() as stack:
        for one in entrants:
            driver: Any = one.driver  # a KafkaDriver
            driver.create_topic(topic := f"requests{partitions}", partitions)
            run = SmallRequests(stack, one.server.address, topic, partitions, rows).run
            until_s = time.monotonic() + warm_up
            while one.broker.is_jvm and time.monotonic() < until_s:
                run()
            sides.append(Side(one.broker.name, run, partial(tree_cpu_s, one.server.pid)))
        what = f"one per request, from {CONNECTIONS} connections to {partitions} partitions"
        value_bytes = total_value_bytes(rows) // requests
        return compare(what, sides, runs=runs, records=requests, value_bytes=value_bytes)


def _measure_latency(entrants: list[_Entrant], rows: list[Row], runs: int) -> None:
    with ExitStack() as stack:
        listeners = {one: stack.enter_context(_listening(one)) for one in entrants}
        for is_measured, entrant in in_turns("latency", entrants, runs):
            lone_s = entrant.time_lone_sends(rows)
            to_consumer_s = entrant.time_arrivals(*listeners[entrant], rows[::2])
            if is_measured:
                entrant.lone_s += lone_s
                entrant.to_consumer_s += to_consumer_s


@contextmanager
def _listening(entrant: _Entrant) -> Iterator[tuple[str, Connection]]:
    """Consume a new topic in another process. Yield the topic and a pipe of arrival times."""
    topic = entrant.new_topic()
    ours, theirs = multiprocessing.Pipe(duplex=False)
    name = f"the consumer of {entrant.broker.name}"
    with ours, theirs, serving(_listen, (entrant.server, topic, theirs), name=name):
        yield topic, ours


def _listen(server: Running, topic: str, arrivals: Connection) -> None:
    server.connect(server.address).listen(topic, lambda: arrivals.send(time.monotonic()))


def _percentiles_ms(seconds: Sequence[float]) -> dict[str, float]:
    return {name: 1000 * percentile(seconds, share) for name, share in PERCENTILES.items()}
