"""Measure all brokers in alternation: throughput in and out, latency, CPU, memory and start-up.

Every produce run fills a new topic, and a consume run later reads that topic and checks the number
and size of its records.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import msgspec

from ringlog.tools.bench import baseline_read, baseline_write
from ringlog.tools.bench.comparison import Comparison, Side, compare, in_turns
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.brokers import Broker, with_cleaner
from ringlog.tools.bench.peers.driver import Cost, median_cost
from ringlog.tools.bench.peers.entrant import BrokerFigures, Entrant, entered
from ringlog.tools.bench.peers.kafka_requests import CONNECTIONS
from ringlog.tools.bench.peers.latency import KINDS, LONE_SENDS, Latencies
from ringlog.tools.bench.peers.records import Row, total_value_bytes
from ringlog.tools.bench.peers.warm_up import WarmUp
from ringlog.tools.bench.plot import Bars
from ringlog.tools.bench.process_usage import peak_rss_bytes
from ringlog.tools.bench.scenarios.consume import rate_of
from ringlog.tools.bench.scenarios.produce import cap_batch_records, raw_rate

PARTS = ("bulk", "latency", "requests", "transactions", "json", "shapes")
TRANSACTION_RECORDS = 1000
RAW_BATCH_RECORDS = 1024
LATENCY_TURNS = 4
"""The turns into which each run of the latency part is divided."""
REQUEST_PARTITIONS = (6, 200)


class PeersFigures(msgspec.Struct):
    """The results of all brokers. Those of a part that did not run are empty."""

    brokers: list[BrokerFigures] = []
    produce: Comparison | None = None
    consume: Comparison | None = None
    small_requests: dict[str, Comparison] = {}
    """Single-record requests in Kafka's protocol, by the number of partitions."""
    transactions: Comparison | None = None
    json_jobs: dict[str, Comparison] = {}
    """The jobs "ingest", "group" and "replay", with JSON values."""
    shapes: dict[str, Comparison] = {}
    """Jobs with small batches, a compacted topic and large records."""
    warm_ups: list[WarmUp] = []

    def comparisons(self) -> dict[str, Comparison]:
        """Return the comparisons of all parts that ran, by title."""
        found = [self.produce, self.consume, *self.small_requests.values(), self.transactions]
        found += [*self.json_jobs.values(), *self.shapes.values()]
        return {one.what: one for one in found if one is not None}


def measure(
    folder: Path | None,
    *,
    brokers: Sequence[Broker],
    rows: list[Row],
    parts: Collection[str],
    runs: int,
    warm_up: float,
    requests: int,
) -> PeersFigures:
    """Measure some of `PARTS` on `brokers`, of which the first is ringlog."""
    found = PeersFigures()
    brokers = list(map(with_cleaner, brokers)) if "shapes" in parts else brokers
    with entered(folder, brokers, rows, runs=runs, warm_up=warm_up) as (workdir, entrants):
        if "bulk" in parts:
            found.produce, found.consume = _measure_throughput(entrants, workdir, rows, runs)
        if "latency" in parts:
            _measure_latency(entrants, rows[:LONE_SENDS], runs)
        for one in entrants:  # before more partitions add memory
            one.figures.peak_rss_bytes = sum(map(peak_rss_bytes, one.server.pids))
        if "requests" in parts and (takers := [e for e in entrants if e.broker.takes_requests]):
            for count in REQUEST_PARTITIONS:
                found.small_requests[str(count)] = _measure_requests(takers, count, requests, runs)
        if "transactions" in parts:
            from ringlog.tools.bench.peers import transactions

            found.transactions = transactions.measure(entrants, TRANSACTION_RECORDS, runs)
        if "json" in parts:
            from ringlog.tools.bench.peers import json_jobs

            found.json_jobs = json_jobs.measure(entrants, runs)
        if "shapes" in parts:
            from ringlog.tools.bench.peers import shapes

            found.shapes = shapes.measure(entrants, runs)
        found.brokers = [one.figures for one in entrants]
        found.warm_ups = [warm_up for one in entrants for warm_up in one.warm_ups]
    return found


def charts(figures: PeersFigures) -> list[Bars]:
    """Return bar charts of the main results."""
    brokers = figures.brokers
    names = {one.name for one in brokers}
    rates = {"Produce, records/s": figures.produce, "Consume, records/s": figures.consume}
    for count, small in figures.small_requests.items():
        rates[f"Small requests/s, {count} partitions"] = small
    found = [
        Bars(title, {side.name: side.rates.median for side in one.sides if side.name in names})
        for title, one in rates.items()
        if one is not None
    ]
    for job, one in figures.json_jobs.items():
        values = {side.name: side.rates.median for side in one.sides}
        found.append(Bars(f"{job.capitalize()} with JSON, records/s", values))
    medians = latency_grid(brokers, "p50")
    for kind, heading in medians.columns.items():
        if kind != "paced_result_ms":  # only ringlog has it
            values = {name: row[kind] for name, row in medians.rows.items() if kind in row}
            found.append(Bars(f"{heading}, p50 in ms", values))
    return [
        *found,
        Bars("Peak server memory, MiB", {one.name: one.peak_rss_bytes / 2**20 for one in brokers}),
        Bars("Start-up, seconds", {one.name: one.start_s for one in brokers}),
    ]


def latency_grid(brokers: Sequence[BrokerFigures], share: str) -> Grid:
    """Return one percentile of each kind of latency that was measured."""
    rows = {
        one.name: {kind: getattr(one, kind)[share] for kind in KINDS if getattr(one, kind)}
        for one in brokers
    }
    columns = {kind: KINDS[kind] for kind in rows[brokers[0].name]}
    return Grid(f"Latency at {share}, ms", columns, rows)


def latency_grids(brokers: Sequence[BrokerFigures]) -> list[Grid]:
    """Return the tables of the latencies, or none if they were not measured."""
    medians = latency_grid(brokers, "p50")
    (_, ours), *others = medians.rows.items()
    if not ours:
        return []
    ratios = {}
    for name, row in others:
        # Other clients have one way to wait for a send, which is compared with both of ringlog's.
        theirs = {**row, "paced_result_ms": row["paced_send_ms"]}
        ratios[name] = {kind: ms / ours[kind] for kind, ms in theirs.items()}
    grids = [medians, Grid("This / ringlog, at p50", medians.columns, ratios)]
    return [grid for grid in (*grids, latency_grid(brokers, "p99")) if grid.rows]


def memory_grid(brokers: Sequence[BrokerFigures]) -> Grid:
    """Return the table of peak memory."""
    columns = {"peak": "All nodes"}
    rows = {one.name: {"peak": one.peak_rss_bytes / 2**20} for one in brokers}
    for one in brokers:
        if one.requests_peak_rss_bytes:
            columns["peak"] = "All nodes, before the small requests"
            columns["requests"] = "Largest node, after them"
            rows[one.name]["requests"] = one.requests_peak_rss_bytes / 2**20
    return Grid("Peak memory, MiB", columns, rows)


def _measure_throughput(
    entrants: list[Entrant], workdir: Path, rows: list[Row], runs: int
) -> tuple[Comparison, Comparison]:
    for one in entrants:
        one.warm("bulk records", one.exercise)
    value_bytes = round(total_value_bytes(rows) / len(rows))
    settings = {one.broker.name: one.broker.settings for one in entrants[1:]}
    run = partial(compare, runs=runs, records=len(rows), value_bytes=value_bytes, settings=settings)

    def side(entrant: Entrant, move: Callable[[], float], costs: list[Cost]) -> Side:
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
        consume = run("consumed and acknowledged by a group of one", [*sides, raw])
    for one in entrants:
        one.figures.produce_us = median_cost(one.produced.costs[1:])._asdict()
        one.figures.consume_us = median_cost(one.consumed.costs[1:])._asdict()
    return produce, consume


def _measure_requests(
    entrants: list[Entrant], partitions: int, requests: int, runs: int
) -> Comparison:
    rows = list(islice(cycle(entrants[0].rows), requests))
    with ExitStack() as stack:
        senders = {
            one: one.small_requests(stack, f"bench-requests{partitions}", partitions)
            for one in entrants
        }
        sides = []
        for one, sender in senders.items():
            one.warm(f"small requests to {partitions} partitions", partial(sender.exercise, rows))
            sides.append(Side(one.broker.name, partial(sender.run, rows), one.server_cpu_s))
        what = f"one per request, from {CONNECTIONS} connections to {partitions} partitions"
        value_bytes = total_value_bytes(rows) // requests
        found = compare(what, sides, runs=runs, records=requests, value_bytes=value_bytes)
        for one, sender in senders.items():
            sender.check_stored()
            one.figures.requests_peak_rss_bytes = max(map(peak_rss_bytes, one.server.pids))
        return found


def _measure_latency(entrants: list[Entrant], rows: list[Row], runs: int) -> None:
    with ExitStack() as stack:
        timers = {
            one: Latencies(stack, one.broker.name, one.server, one.driver) for one in entrants
        }
        for one, timer in timers.items():
            timer.exercise(rows[:1])  # the consumer has joined its group after this
            one.warm("single records to a consumer", partial(timer.exercise, rows))
        # Short turns expose all brokers to the same changes in a shared machine's speed.
        for is_measured, one in in_turns("latency", entrants, runs * LATENCY_TURNS):
            timers[one].run(rows[::LATENCY_TURNS], is_measured=is_measured)
        for one, timer in timers.items():
            one.figures = msgspec.structs.replace(one.figures, **timer.percentiles_ms())
