"""Each scenario's options and outcome."""

from collections.abc import Mapping
from pathlib import Path

import click
import msgspec
from click.core import ParameterSource

from ringlog import speedups
from ringlog._extras import install_packages_command
from ringlog.client.runtime.units import SIZE
from ringlog.tools.bench.jobs import (
    backlogs,
    handlers,
    history_age,
    idle_consumers,
    listing,
    overload,
    pools,
    tiering,
    waiting,
    workers,
)
from ringlog.tools.bench.machine import with_load_average
from ringlog.tools.bench.outcome import Outcome, Table, of_comparisons, of_grids, spreads
from ringlog.tools.bench.peers import brokers as peer_brokers
from ringlog.tools.bench.peers import contest, entrant, retention, steady
from ringlog.tools.bench.peers import pubsub as pubsub_bench
from ringlog.tools.bench.peers import records as samples
from ringlog.tools.bench.scenarios import (
    aborted,
    batches,
    cluster,
    consume,
    idle,
    ingest,
    latency,
    load,
    produce,
    reads,
    record_shapes,
    recovery,
    replay,
    scale,
    sends,
    services,
    small_requests,
    start,
    time_ranges,
    values,
)
from ringlog.tools.bench.scenarios.features import (
    backup,
    celery_tasks,
    compaction,
    encryption,
    lone_records,
    mirror,
    queue,
    scheduled,
    schemas,
)
from ringlog.tools.cli.bench import options as shared
from ringlog.tools.cli.bench.runner import scenario
from ringlog.tools.cli.options import Amount, require_extra
from ringlog.tools.cli.output import counted, say
from ringlog.tools.launch.downloads import find
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.repeated_options import CommaList, LastOne

_REQUESTS = 20_000


@scenario("produce", shared.records(1_000_000), shared.batch_records, *shared.RATES)
def _produce(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure producer throughput, blocking and asyncio.

    Records are flushed before they are acknowledged, and the producer keeps every `Delivery`.
    """
    return of_comparisons(produce.measure(data_dir, **sizes))


@scenario("consume", shared.records(1_000_000), shared.batch_records, *shared.RATES)
def _consume(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure consumer throughput, with and without a group.

    Group members acknowledge each record individually.
    """
    return of_comparisons(consume.measure(data_dir, **sizes))


@scenario("dead-letters", shared.records(200_000), shared.batch_records, *shared.RATES)
def _dead_letters(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure dead letters per second, beside the rate of a group that acks every record.

    Each rejected record has a different reason.
    """
    return of_comparisons(consume.measure_dead_letters(data_dir, **sizes))


@scenario("reads", shared.records(500_000), shared.runs)
def _reads(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure replay as records and as Arrow batches, with raw values and with parsed JSON."""
    return of_comparisons(reads.measure(data_dir, **sizes))


@scenario("backlogs", shared.records(100_000), shared.runs)
def _backlogs(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure a group and a replay on large batches, small batches and a compacted topic."""
    return of_comparisons(backlogs.measure(data_dir, **sizes))


@scenario("pools", shared.records(400))
def _pools(data_dir: Path | None, records: int) -> Outcome:
    """Measure a job's bytes and broker CPU in shared mode, with 1 and 32 workers.

    `--records` is the number of jobs for each worker.
    """
    return of_grids({"pools": pools.measure(data_dir, records=records)})


@scenario("replay", shared.records(1_000_000), shared.batch_records, *shared.RATES)
def _replay(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure how fast an uncached log is replayed.

    The baseline reads and decodes the segment files directly.
    """
    return of_comparisons(replay.measure(data_dir, **sizes))


@scenario("time-ranges", shared.records(1_000_000), shared.batch_records, *shared.RATES)
def _time_ranges(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure exact replays of ordered records against replays by position."""
    return of_comparisons(time_ranges.measure(data_dir, **sizes))


@scenario(
    "mirror",
    shared.records(1_000_000),
    shared.batch_records,
    shared.partitions(1, 1000),
    shared.option(
        "--round-trip-ms",
        0,
        click.IntRange(0, 300),
        "Delay the links between the sites and to the arbiter, with a proxy.",
    ),
    click.option(
        "--failover-after",
        type=click.IntRange(0, 60),
        default=0,
        metavar="SECONDS",
        help="Also measure RPO and RTO, with a ZooKeeper as the arbiter and this failover time.",
    ),
    *shared.RATES,
)
def _mirror(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure how fast `ringlog mirror run` copies what one producer wrote, and its memory."""
    found = mirror.measure(data_dir, **sizes)
    title = f"peak memory of the mirror: {_mib(found.peak_rss_bytes)} MiB"
    if found.rto_s is not None:
        title += f", RPO: {found.rpo_s:.2f} s, RTO: {found.rto_s:.1f} s"
    rates = ("BatchProducer, records/s", found.producer, 0), ("mirror, records/s", found.mirror, 0)
    return Outcome(found, [spreads(title, *rates, ("mirror / producer", found.ratio, 2))])


@scenario(
    "import",
    shared.records(5_000_000),
    shared.batch_records,
    shared.count(
        "--single-records", 5_000_000, "Records of a second topic, one per batch.", 5_000_000
    ),
    shared.partitions(6, 1000),
    shared.warm_up,
    shared.runs,
)
def _import(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure `ringlog import kafka` beside a confluent-kafka consumer, and its memory.

    Starts Apache Kafka, which needs Java and Maven. The records are log lines.
    """
    require_extra("this benchmark", "bench,kafka", "confluent_kafka", "kafka")
    from ringlog.tools.bench.peers import kafka_import

    found = kafka_import.measure(data_dir, **sizes)
    tables = [
        spreads(
            f"{shape} records; peak memory of the import: {_mib(one.peak_rss_bytes)} MiB",
            ("consumer, records/s", one.consumer, 0),
            ("import, records/s", one.imported, 0),
            ("import / consumer", one.ratio, 2),
        )
        for shape, one in found.items()
    ]
    warm_ups = [one.warm_up for one in found.values()]
    return Outcome({**found, "warm_ups": warm_ups}, tables, list(map(str, warm_ups)))


@scenario(
    "cluster",
    shared.records(1_000_000),
    shared.batch_records,
    shared.replication_factor,
    *shared.RATES,
)
def _cluster(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure producer throughput on a three-broker cluster.

    Starts its own ZooKeeper and brokers. Records are flushed on a majority before they are
    acknowledged. The raw loop is replicated too.
    """
    return of_comparisons(cluster.measure(data_dir, **sizes))


@scenario(
    "ingest",
    shared.count("--batches", 5000, "Batches per run."),
    shared.size("--batch-bytes", 64 << 10, 1, 1 << 20, "Approximate bytes per batch."),
    click.option(
        "--flush/--no-flush", default=False, help="Flush before each ack, in the raw loop too."
    ),
    *shared.RATES,
)
def _ingest(data_dir: Path | None, *, flush: bool, **sizes: int) -> Outcome:
    """Measure how fast a broker accepts pre-encoded batches."""
    return of_comparisons(ingest.measure(data_dir, flush=flush, **sizes))


@scenario(
    "metrics",
    shared.count("--batches", 2000, "Batches per run."),
    shared.batch_records,
    *shared.RATES,
)
def _metrics(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure what --metrics-listen costs in produce throughput.

    Two brokers take turns accepting pre-encoded batches. One of them is scraped every second.
    """
    return of_comparisons(ingest.measure_metrics(data_dir, **sizes))


@scenario("kinds", shared.records(200_000), *shared.RATES)
def _kinds(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure throughput with mixed lengths, text, keys and headers."""
    return of_comparisons(record_shapes.measure(data_dir, **sizes))


@scenario("handlers", shared.records(500_000), shared.logs, shared.runs)
def _handlers(data_dir: Path | None, logs: Path | None, **sizes: int) -> Outcome:
    """Compare run_batches and run with a loop of poll and ack."""
    return of_comparisons(handlers.measure(data_dir, logs=logs, **sizes))


@scenario("workers", shared.records(200_000), shared.count("--runs", 3, "Runs of each worker."))
def _workers(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure the CPU time of typed workers, stages and idempotent handlers.

    Each runs as a whole `ringlog worker` process, and its median time counts.
    """
    return of_grids({"workers": workers.measure(data_dir, **sizes)})


@scenario("stages", shared.records(200_000), shared.warm_up, shared.runs)
def _stages(data_dir: Path | None, **sizes: int) -> Outcome:
    """Compare `ringlog worker --output` with Quix Streams on Kafka.

    Starts Apache Kafka, which needs Java and Maven. The first run downloads Kafka and Quix Streams
    into the cache directory.
    """
    require_extra("this benchmark", "bench", "confluent_kafka")
    from ringlog.tools.bench.peers import stages

    grid, warm_ups = stages.measure(data_dir, **sizes)
    return Outcome({"stages": grid, "warm_ups": warm_ups}, [grid.table()], list(map(str, warm_ups)))


@scenario(
    "waiting",
    shared.count("--handlers", 1000, "The largest number of handlers.", 1000),
    click.option(
        "--wait-ms",
        type=click.IntRange(1, 60_000),
        nargs=2,
        default=(5, 20),
        show_default=True,
        help="The shortest and the longest sleep of a call.",
    ),
    shared.seconds(2, "Duration of each measurement, and of the run-up before it."),
    shared.logs,
    shared.count("--runs", 1, "Runs to take the median of."),
)
def _waiting(
    data_dir: Path | None, logs: Path | None, wait_ms: tuple[int, int], **sizes: int
) -> Outcome:
    """Measure run with handlers that wait, for skewed keys and many handlers.

    At the ideal rate, no handler is ever without a record. With the default waits, hundreds of
    handlers are limited by the CPU. `--wait-ms 100 2000` is more like a remote API.
    """
    return of_grids({"waiting": waiting.measure(data_dir, logs=logs, wait_ms=wait_ms, **sizes)})


@scenario(
    "steady",
    shared.option("--rate", 20_000, click.IntRange(min=100), "The highest rate, in records/s."),
    shared.seconds(3, "Duration of each run."),
    shared.logs,
    shared.warm_up,
    shared.runs,
)
def _steady(data_dir: Path | None, logs: Path | None, warm_up: int, **sizes: int) -> Outcome:
    """Measure a steady stream's latency and CPU time, beside a Kafka that flushes.

    A group of one member receives a hundredth of --rate, a tenth, and all of it. Kafka is skipped
    unless `bench peers --install` has downloaded it.
    """
    brokers, _ = _present(peer_brokers.STREAMING)
    rows = samples.real(steady.SAMPLE_ROWS, logs)
    repeats = sizes["runs"] * sizes["seconds"] * sizes["rate"] // len(rows)
    with entrant.entered(data_dir, brokers, rows, runs=repeats, warm_up=warm_up) as (_, entrants):
        grid = steady.measure(entrants, **sizes)
    warm_ups = [found for one in entrants for found in one.warm_ups]
    return Outcome({"steady": grid, "warm_ups": warm_ups}, [grid.table()], list(map(str, warm_ups)))


@scenario("sends", shared.records(300_000), shared.logs, shared.runs)
def _sends(data_dir: Path | None, logs: Path | None, **sizes: int) -> Outcome:
    """Compare send, asyncio, send_many and send_table, for bytes and JSON."""
    return of_comparisons(sends.measure(data_dir, logs=logs, **sizes))


@scenario("files", shared.records(1_000_000), shared.logs, shared.runs)
def _files(data_dir: Path | None, logs: Path | None, **sizes: int) -> Outcome:
    """Compare produce --job with a plain import, for JSON lines, CSV and Parquet."""
    return of_comparisons(sends.measure_files(data_dir, logs=logs, **sizes))


@scenario("keys", shared.records(200_000), shared.logs, shared.runs)
def _keys(data_dir: Path | None, logs: Path | None, records: int, runs: int) -> Outcome:
    """Measure what encryption and ACLs cost in throughput.

    A broker with keys and one without take turns. A record is a log line with a key and a header.
    """
    return of_comparisons(encryption.measure(data_dir, rows=samples.real(records, logs), runs=runs))


def _present(
    brokers: list[peer_brokers.Broker],
) -> tuple[list[peer_brokers.Broker], dict[str, str]]:
    """Return the brokers that are installed, and what each of the others lacks."""
    absent = peer_brokers.missing(brokers)
    for name, lacks in absent.items():
        say(f"skipping {name}: {lacks}")
    return [broker for broker in brokers if broker.name not in absent], absent


def _is_given(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is not ParameterSource.DEFAULT


@scenario(
    "peers",
    shared.records(200_000),
    click.option(
        "--brokers",
        cls=CommaList,
        metavar="NAME,...",
        default=",".join(list(peer_brokers.BROKERS)[1:]),
        show_default=True,
        help="Brokers to compare ringlog with.",
    ),
    click.option(
        "--replicas",
        type=click.Choice(["1", "3"]),
        default="1",
        show_default=True,
        help="Nodes of each broker, and replicas of each partition. 3 is for ringlog and Kafka.",
    ),
    click.option(
        "--keys",
        is_flag=True,
        help="Turn on encryption, logins and ACLs: keys for ringlog's client, TLS for Kafka's.",
    ),
    click.option(
        "--only",
        cls=CommaList,
        metavar="PART,...",
        default="bulk,latency",
        show_default=True,
        help=f"What to measure: any of {', '.join(contest.PARTS)}.",
    ),
    shared.option(
        "--requests",
        0,
        click.IntRange(min=0),
        "Also send this many single-record requests per run to kafka-listener and kafka-flush. "
        f"With `--only requests`, the default is {_REQUESTS:,}.",
    ),
    shared.logs,
    click.option(
        "--bare", is_flag=True, help="Send values of --value-bytes without key or header."
    ),
    shared.warm_up,
    click.option(
        "--install", is_flag=True, help="Download Kafka and RabbitMQ if they are missing."
    ),
    *shared.RATES,
    shared.png,
)
def _peers(
    data_dir: Path | None,
    logs: Path | None,
    *,
    brokers: str,
    replicas: str,
    keys: bool,
    only: str,
    bare: bool,
    install: bool,
    **sizes: int,
) -> Outcome:
    """Compare ringlog with Kafka, RabbitMQ, Redis and NATS.

    Starts each server and measures throughput, latency, CPU time, memory and start-up time. A
    record is a log line with a key and a trace header, and topics have 6 partitions. Giving
    --value-bytes implies --bare.

    `kafka` acknowledges records before it flushes them, as it does by default. All other brokers,
    including `kafka-flush`, flush first. `kafka-listener` is ringlog with Kafka's client. Brokers
    that are not installed are skipped.

    The part `json` compares ringlog with Kafka in ingest, a group and a replay, with JSON values.
    Kafka's client runs with the standard `json` module and with msgspec. The part `shapes` compares
    them on small batches, a compacted topic and large records.
    """
    parts = set(shared.chosen(only, contest.PARTS, "part", "--only"))
    if sizes["requests"]:
        parts.add("requests")
    sizes["requests"] = sizes["requests"] or _REQUESTS
    chosen = _contestants(brokers, parts, is_replicated=replicas != "1", keys=keys)
    count, value_bytes = sizes.pop("records"), sizes.pop("value_bytes")
    if (bare := bare or _is_given("value_bytes")) and logs is not None:
        raise click.UsageError("--logs cannot be combined with --bare or --value-bytes.")
    rows = samples.bare(count, value_bytes) if bare else samples.real(count, logs)
    if install:
        peer_brokers.install(chosen)
    present, absent = _present(chosen)
    if not present:
        raise ProcessFailed("none of the brokers is installed", hint="see the lines above")
    found = contest.measure(data_dir, brokers=present, rows=rows, parts=parts, **sizes)
    rates = of_comparisons(found.comparisons())
    codec = speedups.describe()
    more = {"missing": absent, "record_kind": "bare" if bare else "real", "codec": codec}
    return Outcome(
        {**msgspec.to_builtins(found), **more},
        [*rates.tables, *_broker_tables(found.brokers)],
        [*rates.notes, f"ringlog: {codec}", *map(str, found.warm_ups)],
        contest.charts(found),
    )


def _contestants(
    names: str, parts: set[str], *, is_replicated: bool, keys: bool
) -> list[peer_brokers.Broker]:
    """Return the brokers that `bench peers` must start for `parts`."""
    if not parts:
        raise click.UsageError(f"--only needs some of {', '.join(contest.PARTS)}.")
    if (is_replicated or keys) and parts & {"transactions", "shapes"}:
        raise click.UsageError(
            "Transactions and shapes cannot be combined with --keys or --replicas 3."
        )
    if keys and "json" in parts:
        raise click.UsageError("--only json cannot be combined with --keys.")
    if parts & {"transactions", "json", "shapes"}:
        require_extra("this benchmark", "bench", "confluent_kafka")
    known = peer_brokers.CLUSTERS if is_replicated else peer_brokers.BROKERS
    if keys:
        known = peer_brokers.SECURED_CLUSTERS if is_replicated else peer_brokers.SECURED
    names = f"ringlog,{names if _is_given('brokers') else ','.join(known)}"
    chosen = [known[name] for name in shared.chosen(names, known, "broker", "--brokers")]
    takers = [one for one in chosen if one.takes_requests]
    if "requests" in parts and not takers:
        raise click.UsageError("--requests needs kafka-listener or kafka-flush.")
    return takers if parts == {"requests"} else chosen


def _broker_tables(brokers: list[entrant.BrokerFigures]) -> list[Table]:
    grids = [*contest.latency_grids(brokers), contest.memory_grid(brokers)]
    tables = [grid.table() for grid in grids]
    if not brokers[0].produce_us:
        return tables
    resources = Table(
        "CPU microseconds per record (client + server), and the server's resident memory",
        ("", "acknowledged when", "CPU in", "CPU out", "start, s", "MiB at start", "MiB at peak"),
        [
            (
                *(one.name, one.durability, _cpu(one.produce_us), _cpu(one.consume_us)),
                *(f"{one.start_s:.2f}", _mib(one.started_rss_bytes), _mib(one.peak_rss_bytes)),
            )
            for one in brokers
        ],
    )
    return [*tables, resources]


@scenario(
    "requests",
    shared.records(5000),
    shared.count("--producers", 64, "Producers, each with one request in flight.", 256),
    click.option(
        "--against",
        type=click.Path(exists=True, dir_okay=False, executable=True, path_type=Path),
        help="The `ringlog` program of another installation, whose broker is measured too.",
    ),
    shared.runs,
)
def _requests(data_dir: Path | None, against: Path | None, **sizes: int) -> Outcome:
    """Measure single-record requests from many producers.

    Each record is a log line with a key and a header, and is flushed before it is acknowledged.
    """
    other = None if against is None else against.absolute()
    return of_comparisons(small_requests.measure(data_dir, against=other, **sizes))


@scenario(
    "overload",
    shared.count("--producers", 24, "Producers, which share the load.", 256),
    shared.partitions(4, 1000),
    shared.seconds(10, "Duration of each load."),
    click.option("--threads", is_flag=True, help="Call from threads instead of asyncio tasks."),
)
def _overload(data_dir: Path | None, *, threads: bool, **sizes: int) -> Outcome:
    """Measure confirmed sends against offered load, on a broker with a CPU limit."""
    return of_grids(overload.measure(data_dir, threads=threads, **sizes))


@scenario(
    "transactions",
    shared.option(
        "--records", 200_000, click.IntRange(min=0), "Records per run, or 0 to skip the rates."
    ),
    shared.count("--transaction-records", 1000, "Records per transaction.", 50_000),
    shared.option(
        "--aborted", 100_000, click.IntRange(min=0), "Transactions to abort, or 0 to skip that."
    ),
    *(shared.logs, shared.warm_up, shared.runs),
)
def _transactions(data_dir: Path | None, logs: Path | None, records: int, **sizes: int) -> Outcome:
    """Measure transactions beside a Kafka that flushes, and the cost of aborted ones.

    A producer commits log lines to 6 partitions. Kafka is skipped unless `bench peers --install`
    has downloaded it. Then one partition gets many aborted transactions, and is fetched from after
    a tenth of them and after all.
    """
    if 0 < (count := sizes.pop("aborted")) < 10 or not (count or records):
        raise click.UsageError("--aborted must be at least 10, or 0 if --records is not 0.")
    rows, figures, rates = samples.real(records or 1000, logs), dict[str, object](), Outcome({}, [])
    if records:
        require_extra("this benchmark", "bench", "confluent_kafka")
        from ringlog.tools.bench.peers import transactions

        brokers, _ = _present(peer_brokers.TRANSACTIONAL)
        size = sizes.pop("transaction_records")
        with entrant.entered(data_dir, brokers, rows, **sizes) as (_, entrants):
            rates = of_comparisons(transactions.measure(entrants, size, sizes["runs"]))
        warm_ups = [warm_up for one in entrants for warm_up in one.warm_ups]
        rates = rates._replace(notes=[*rates.notes, *map(str, warm_ups)])
        figures |= {"rates": rates.figures, "warm_ups": warm_ups}
    tables = list(rates.tables)
    if count:
        figures["aborted"] = grid = aborted.measure(data_dir, rows=rows, aborted=count)
        tables.append(grid.table())
    return Outcome(figures, tables, rates.notes)


@scenario(
    "pipeline",
    shared.records(200_000),
    click.option("--database-url", metavar="URL", help="An empty database, for a further sink."),
    shared.logs,
    shared.warm_up,
    shared.runs,
)
def _pipeline(
    data_dir: Path | None, logs: Path | None, database_url: str | None, records: int, **sizes: int
) -> Outcome:
    """Measure a stage with an output beside a Kafka that flushes, and an idempotent batch sink.

    Kafka is skipped unless `bench peers --install` has downloaded it.
    """
    require_extra("this benchmark", "bench", "confluent_kafka")
    require_extra("this benchmark", "sqlalchemy", "sqlalchemy")
    from ringlog.tools.bench.peers import pipeline

    brokers, _ = _present(peer_brokers.STREAMING)
    with entrant.entered(data_dir, brokers, samples.real(records, logs), **sizes) as (home, both):
        rates = of_comparisons(pipeline.measure(both, home, database_url, sizes["runs"]))
    return rates._replace(figures={"rates": rates.figures})


@scenario(
    "retention",
    shared.count("--records", 200_000, "Records between two flushes of the producer."),
    shared.seconds(5, "Duration of each run."),
    shared.size("--segment-bytes", 32 << 20, 1 << 20, 1 << 30, "Also a partition's size limit."),
    shared.logs,
    shared.warm_up,
    shared.runs,
)
def _retention(data_dir: Path | None, logs: Path | None, records: int, **sizes: int) -> Outcome:
    """Measure bulk ingest while retention deletes as much, beside a Kafka that flushes.

    Runs with and without retention alternate, while another process times 20 kB sends to a second
    topic. Kafka is skipped unless `bench peers --install` has downloaded it.
    """
    brokers, _ = _present(peer_brokers.DELETING)
    rows = samples.real(records, logs)
    return of_grids({"retention": retention.measure(data_dir, brokers, rows, **sizes)})


@scenario(
    "share-groups",
    shared.records(200_000),
    shared.count("--consumers", 4, "Share consumers, each in a thread.", 64),
    shared.count("--poll-records", 500, "The consumers' max.poll.records.", 10_000),
    shared.logs,
    shared.warm_up,
    shared.runs,
)
def _share_groups(data_dir: Path | None, logs: Path | None, records: int, **sizes: int) -> Outcome:
    """Measure Kafka's share consumers, beside a Kafka that flushes.

    They accept a backlog of log lines in 6 partitions. Kafka is skipped unless `bench peers
    --install` has downloaded it.
    """
    require_extra("this benchmark", "bench", "confluent_kafka")
    from ringlog.tools.bench.peers import share_groups

    brokers, _ = _present(peer_brokers.SHARING)
    consumers = sizes.pop("consumers")
    poll_records = sizes.pop("poll_records")
    with entrant.entered(data_dir, brokers, samples.real(records, logs), **sizes) as (_, entrants):
        comparison, costs = share_groups.measure(entrants, consumers, poll_records, sizes["runs"])
    rates = of_comparisons(comparison)
    warm_ups = [warm_up for one in entrants for warm_up in one.warm_ups]
    figures = {"rates": rates.figures, "costs": costs, "warm_ups": warm_ups}
    return Outcome(figures, [*rates.tables, costs.table()], [*rates.notes, *map(str, warm_ups)])


@scenario(
    "delivery",
    shared.count("--records", 150, "Records for each case."),
    shared.partitions(500, 10_000),
)
def _delivery(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure what it takes to deliver single records to a group.

    Compares the CPU time for a record at 6 and at many partitions, and the delay of back-to-back
    records in `ordered` and in `shared` mode.
    """
    return of_grids(services.measure_delivery(data_dir, **sizes))


@scenario("idle-member", shared.partitions(3000, 10_000), shared.seconds(10))
def _idle_member(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure the CPU use of an idle group member with many partitions, and of its broker."""
    return of_grids(services.measure_idle_member(data_dir, **sizes))


@scenario(
    "idle-consumers",
    shared.count("--consumers", 100, "Consumers in the larger case, all in one process.", 150),
    shared.seconds(20),
)
def _idle_consumers(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure the CPU and memory that many idle consumers cost their broker."""
    return of_grids({"idle": idle_consumers.measure(data_dir, **sizes)})


@scenario(
    "outbox",
    shared.count("--records", 1_000_000, "Rows in the larger backlog."),
    shared.seconds(10),
    click.option(
        "--database-url", metavar="URL", help="An empty database. Default: a temporary SQLite file."
    ),
)
def _outbox(data_dir: Path | None, database_url: str | None, **sizes: int) -> Outcome:
    """Measure an outbox's relay: its rate, latency, idle CPU and memory."""
    require_extra("this benchmark", "sqlalchemy", "sqlalchemy")
    from ringlog.tools.bench.jobs import outbox

    return of_grids({"outbox": outbox.measure(data_dir, database_url, **sizes)})


@scenario("values", shared.count("--records", 100_000, "Objects per run with `send`."), shared.runs)
def _values(data_dir: Path | None, **sizes: int) -> Outcome:
    """Compare sending models, dataclasses and structs with encoding them yourself."""
    require_extra("this benchmark", "bench", "pydantic")
    return of_grids(values.measure(data_dir, **sizes))


@scenario(
    "listing",
    shared.count("--topics", 1_000, "Topics in the cluster.", 9_000),
    shared.count("--runs", 9, "Listings to take the median of.", 100),
)
def _listing(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure what a list of all topics costs the broker, for users with and without ACLs."""
    require_extra("this benchmark", "bench", "confluent_kafka")
    return of_grids(listing.measure(data_dir, **sizes))


@scenario(
    "schemas",
    shared.count("--schemas", 10_000, "Avro schemas, each with its own subject."),
    shared.count("--runs", 3, "Starts to take the median of."),
)
def _schemas(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure the start time and memory of a schema registry that has many schemas."""
    require_extra("this benchmark", "schemas", "fastavro", "avro", "jsonschema", "grpc_tools")
    return of_grids(schemas.measure(data_dir, **sizes))


@scenario(
    "backup",
    shared.count("--megabytes", 100, "Size of the smaller of two backups."),
    *(
        shared.records(200_000),
        shared.logs,
        shared.count("--runs", 3, "Runs of the producer on each side."),
    ),
)
def _backup(data_dir: Path | None, logs: Path | None, records: int, **sizes: int) -> Outcome:
    """Measure uploads, also to a slow store, what they cost a producer, restores and expiry."""
    require_extra("this benchmark", "s3", "obstore")
    return of_grids(backup.measure(data_dir, rows=samples.real(records, logs), **sizes))


@scenario(
    "tiering",
    shared.count("--megabytes", 1_000, "Size of the smaller of two histories."),
    click.option(
        "--store",
        cls=LastOne,
        metavar="URL",
        help="Use this object store, and leave the objects there. Default: a stand-in for S3.",
    ),
    *(
        shared.records(600_000),
        shared.logs,
        shared.count("--runs", 3, "Replays and ingests on each side."),
    ),
)
def _tiering(
    data_dir: Path | None, logs: Path | None, records: int, store: str | None, **sizes: int
) -> Outcome:
    """Measure replays from an object store, ingest into a tiered topic, and the broker's memory."""
    require_extra("this benchmark", "s3", "obstore")
    return of_grids(
        tiering.measure(data_dir, rows=samples.real(records, logs), store=store, **sizes)
    )


@scenario(
    "history",
    shared.count("--gigabytes", 10_000, "Size of the old history, which is synthetic."),
    shared.count("--partitions", 48, "Partitions of the topic."),
    shared.count("--runs", 10, "Rounds in each history."),
    shared.records(2_400),
    shared.logs,
)
def _history(data_dir: Path | None, logs: Path | None, records: int, **sizes: int) -> Outcome:
    """Compare an upload and a segment's deletion in a young and an old tiered topic."""
    return of_grids(history_age.measure(data_dir, rows=samples.real(records, logs), **sizes))


@scenario(
    "scheduled",
    shared.count("--pending", 1_000_000, "Records that stay scheduled."),
    shared.count("--rate", 5_000, "Records that are due each second."),
    *(shared.count("--seconds", 5, "How long they keep coming."), shared.logs),
)
def _scheduled(data_dir: Path | None, logs: Path | None, **sizes: int) -> Outcome:
    """Measure the lateness, the rate and the memory of scheduled delivery."""
    return of_grids(scheduled.measure(data_dir, rows=samples.real(10_000, logs), **sizes))


@scenario("celery", shared.records(3_000), shared.logs, shared.runs)
def _celery(data_dir: Path | None, logs: Path | None, records: int, runs: int) -> Outcome:
    """Compare Celery's tasks per second on ringlog and on Redis. Needs redis-server."""
    _require_celery_on_redis()
    rows = samples.real(records, logs)
    return of_comparisons(celery_tasks.measure(data_dir, rows=rows, runs=runs))


@scenario("lone-records", shared.records(100), shared.runs)
def _lone_records(data_dir: Path | None, **sizes: int) -> Outcome:
    """Compare a worker's delay and CPU time for one record with Celery's. Needs redis-server."""
    _require_celery_on_redis()
    return of_grids({"lone_records": lone_records.measure(data_dir, **sizes)})


def _require_celery_on_redis() -> None:
    require_extra("this benchmark", "bench,celery", "celery", "redis")
    if find("redis-server") is None:
        raise ProcessFailed("redis-server is not on PATH", hint="install redis-server")


@scenario("scale", shared.records(100_000), shared.partitions(6, 100), shared.runs)
def _scale(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure time and memory at ten times the size.

    Produces and consumes log lines with a key and a header: at the given size, with ten times the
    records, and with ten times the partitions.
    """
    found = scale.measure(data_dir, **sizes)
    title = "Microseconds per record (CPU: client + broker), and peak resident memory"
    columns = (
        "records",
        "partitions",
        "in",
        "CPU in",
        "out",
        "CPU out",
        "client, MiB",
        "broker, MiB",
    )
    rows = [
        (
            *(f"{one.records:,}", one.partitions),
            *(f"{one.produce_us['elapsed_us']:.2f}", _cpu(one.produce_us)),
            *(f"{one.consume_us['elapsed_us']:.2f}", _cpu(one.consume_us)),
            *(_mib(one.client_peak_rss_bytes), _mib(one.broker_peak_rss_bytes)),
        )
        for one in found
    ]
    return Outcome({"sizes": found}, [Table(with_load_average(title), columns, rows)])


@scenario("compaction", shared.records(1_000_000), shared.value_bytes)
def _compaction(data_dir: Path | None, records: int, value_bytes: int) -> Outcome:
    """Measure the time of a compaction and its effect on producers.

    Compacts a partition that has ten records for each key: at the given size, and with ten times
    the records. Meanwhile a producer sends single records to that partition.
    """
    found = [
        compaction.measure(data_dir, records=count, value_bytes=value_bytes)
        for count in (records, 10 * records)
    ]
    title = with_load_average("Compaction, and send latency without -> during it")
    columns = (
        "records",
        "MiB",
        "seconds",
        "unthrottled",
        "broker, MiB",
        "send p50, us",
        "send p99, us",
    )
    rows = [
        (
            f"{one.records:,}",
            f"{_mib(one.bytes_before)} -> {_mib(one.bytes_after)}",
            *(f"{one.seconds:.1f}", f"{one.unlimited_seconds:.1f}"),
            _mib(one.broker_peak_rss_bytes),
            f"{one.idle_p50:.0f} -> {one.busy_p50:.0f}",
            f"{one.idle_p99:.0f} -> {one.busy_p99:.0f}",
        )
        for one in found
    ]
    return Outcome({"sizes": found}, [Table(title, columns, rows)])


@scenario(
    "pubsub",
    shared.count("--sends", 150, "Sends per run."),
    shared.count(
        "--consumers", 500, "Consumers, each with its own subscription. Ten share a topic.", 5000
    ),
    *shared.RATES,
)
def _pubsub(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure concurrent sends and the cost of consumers in asyncio pub/sub, beside Redis.

    Both servers flush each message to disk before they confirm it.
    """
    present, _ = _present(list(pubsub_bench.BACKENDS.values()))
    backends = {key: one for key, one in pubsub_bench.BACKENDS.items() if one in present}
    found = pubsub_bench.measure(data_dir, backends, **sizes)
    rates = of_comparisons(found.sends)
    costs = Table(
        f"added by {counted(sizes['consumers'], 'consumer')}",
        ("", "descriptors", "threads", "CPU while idle"),
        [
            (one.name, f"{one.descriptors:,}", f"{one.threads:,}", f"{one.idle_cpu:.0%}")
            for one in found.consumers
        ],
    )
    return Outcome(found, [*rates.tables, costs], rates.notes)


@scenario("queue", shared.records(20_000), *shared.RATES)
def _queue(data_dir: Path | None, **sizes: int) -> Outcome:
    """Compare the queue API's put and get with Pulsing's.

    ringlog flushes the records to disk, and Pulsing keeps them in memory.
    """
    if not queue.has_pulsing():
        # It asks for a pydantic that has no build for Python 3.14, but works with the current one.
        command = install_packages_command("--no-deps", "pulsing")
        needs = install_packages_command("aiohttp", "hyperparameter", "uvloop")
        say(f"skipping Pulsing: it is not installed ({command}, and {needs})")
    return of_comparisons(queue.measure(data_dir, **sizes))


@scenario("batches", shared.records(1_000_000), *shared.RATES, shared.png)
def _batches(data_dir: Path | None, **sizes: int) -> Outcome:
    """Chart throughput against batch size."""
    found = batches.measure(data_dir, **sizes)
    rates = of_comparisons({str(size): one for size, one in found.items()})
    return Outcome({"batch_records": found}, rates.tables, rates.notes, batches.chart(found))


@scenario(
    "load", shared.seconds(3, "Duration of each run at each rate."), *shared.RATES, shared.png
)
def _load(data_dir: Path | None, **sizes: int) -> Outcome:
    """Chart latency percentiles against load."""
    found = load.measure(data_dir, **sizes)
    table = Table(
        with_load_average("Latency from scheduled send to ack, median of all runs"),
        ("records/s", "sender", "achieved", *(f"{name}, ms" for name in load.PERCENTILES)),
        [
            (
                *(f"{row.rate:,}", row.side, f"{row.reached:,.0f}"),
                *(f"{one.median:.2f}" for one in row.latency.values()),
            )
            for row in found
        ],
    )
    return Outcome({"rates": found}, [table], chart=load.chart(found))


@scenario("latency", shared.count("--blocks", 10, "Blocks of records to measure."))
def _latency(data_dir: Path | None, blocks: int) -> Outcome:
    """Measure the latency of a single send().result().

    The baseline is a raw round trip plus one fdatasync.
    """
    found = latency.measure(data_dir, blocks=blocks)
    title = f"{found.records} single records, {counted(blocks, 'block')} of {latency.BLOCK}"
    table = spreads(
        with_load_average(title),
        ("ringlog p50, us", found.p50, 0),
        ("ringlog p99, us", found.p99, 0),
        ("raw round trip p50, us", found.round_trip_p50, 0),
        ("fdatasync p50, us", found.fdatasync_p50, 0),
        ("p50 / (round trip + fdatasync)", found.ratio, 2),
    )
    return Outcome(found, [table])


@scenario("idle", shared.partitions(1000, 100_000), shared.replication_factor, shared.seconds(30))
def _idle(data_dir: Path | None, **sizes: int) -> Outcome:
    """Measure the CPU and memory use of three idle brokers.

    Starts its own ZooKeeper and brokers.
    """
    found = idle.measure(data_dir, **sizes)
    title = with_load_average(
        f"{found.partitions:,} partitions with replication factor {found.replication_factor}, "
        f"created in {found.made_s:.1f} s, then idle for {found.seconds:.0f} s"
    )
    rows = [
        (row.broker_id, f"{row.core_percent:.1f} %", f"{_mib(row.rss_bytes)} MiB")
        for row in found.brokers
    ]
    return Outcome(found, [Table(title, ("broker", "CPU (one core)", "resident memory"), rows)])


@scenario(
    "start",
    shared.partitions(100, 100_000),
    shared.option(
        "--megabytes",
        10_000,
        Amount(SIZE, "MB", click.IntRange(min=1)),
        "Total size of all values. Each partition gets at least one record.",
    ),
    shared.size("--value-bytes", 1000, 1, 1_000_000, "Bytes per value."),
    shared.count("--runs", 3, "Restarts of each kind to take the median of."),
    click.option(
        "--cold", is_flag=True, help="Drop the data from the page cache before each start."
    ),
    shared.program,
)
def _start(data_dir: Path | None, program: Path | None, *, cold: bool, **sizes: int) -> Outcome:
    """Measure the start after a clean stop and kill -9, the first write, and the stop."""
    found = start.measure(data_dir, cold=cold, program=program, **sizes)
    title = (
        f"{found.data_bytes / 1e9:.2f} GB in {found.partitions:,} partitions, page cache "
        f"{'cold' if found.cold else 'warm'}; created in {found.made_s:.1f} s, filled in "
        f"{found.filled_s:.1f} s; {_mib(found.filled_rss_bytes)} MiB resident and "
        f"{found.filled_files} files open when filled, "
        f"{_mib(found.started_rss_bytes)} MiB when started"
    )
    table = spreads(
        with_load_average(title),
        ("start after a clean stop, s", found.after_stop, 2),
        ("of which CPU time", found.after_stop_cpu, 2),
        ("start after kill -9, s", found.after_kill, 2),
        ("of which CPU time", found.after_kill_cpu, 2),
        ("first write to all partitions, s", found.first_write, 2),
        ("clean stop, s", found.stopped, 2),
    )
    return Outcome(found, [table])


@scenario(
    "recovery", shared.count("--batches", 200_000, "Batches of the smaller size."), shared.program
)
def _recovery(data_dir: Path | None, program: Path | None, batches: int) -> Outcome:
    """Measure the start after kill -9 with one-record batches, and with ten times as many."""
    return of_grids(recovery.measure(data_dir, batches=batches, program=program))


def _cpu(cost: Mapping[str, float]) -> str:
    return f"{cost['client_cpu_us']:.1f} + {cost['server_cpu_us']:.1f}"


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:,.0f}"
