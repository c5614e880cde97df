"""`ringlog bench stages`: compare `ringlog worker --output` with Quix Streams on Kafka.

A run is a process that reads six partitions of JSON orders in a new group, and writes a result for
each order to a new topic. The committed results are then compared with the expected ones.
"""

import os
import random
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any

import confluent_kafka
import msgspec

from ringlog.client import Consumer, RinglogError
from ringlog.tools.bench.comparison import in_turns
from ringlog.tools.bench.jobs.workers import worker_environment
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers import stage_job
from ringlog.tools.bench.peers.brokers import BROKERS
from ringlog.tools.bench.peers.driver import PARTITIONS, TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.peers.entrant import Entrant, entered
from ringlog.tools.bench.peers.records import Row
from ringlog.tools.bench.peers.warm_up import WarmUp
from ringlog.tools.bench.scenarios.reads import random_order
from ringlog.tools.launch import peer_servers

_ORDERS = "orders"
_COLUMNS = {
    "records_per_s": "Records/s",
    "stage_cpu_us": "Stage's CPU, µs a record",
    "broker_cpu_us": "Broker's CPU, µs a record",
}

type _Result = tuple[bytes | None, bytes | None]
"""The key and the value of a record in an output topic."""


def measure(
    folder: Path | None, *, records: int, runs: int, warm_up: int
) -> tuple[Grid, list[WarmUp]]:
    """Return the medians of each stage, and Kafka's warm-ups."""
    rng = random.Random(0)  # noqa: S311 not for cryptography
    orders = [random_order(rng, number) for number in range(records)]
    rows: list[Row] = [(msgspec.json.encode(one), one.customer.encode(), None) for one in orders]
    expected = {
        (one.customer.encode(), f'{{"number":{one.number},"count":{len(one.items)}}}'.encode())
        for one in orders
    }
    brokers = [BROKERS["ringlog"], BROKERS["kafka"]]
    with entered(folder, brokers, rows, runs=runs, warm_up=warm_up) as (workdir, (ours, kafka)):
        kafka.warm("bulk records", kafka.exercise)
        for entrant in (ours, kafka):
            entrant.driver.create_topic(_ORDERS)
            entrant.driver.produce(_ORDERS, rows, Meter())
        sides = {
            "ringlog, exactly once": (ours, ""),
            "Quix Streams, exactly once": (kafka, "exactly-once"),
            "Quix Streams, at least once": (kafka, "at-least-once"),
        }
        done: dict[str, list[dict[str, float]]] = {name: [] for name in sides}
        for is_measured, name in in_turns("stages", list(sides), runs):
            figures, results = _run(workdir, *sides[name])
            if len(results) != records or set(results) != expected:
                raise invalid(f"{name} did not write one correct result for each order")
            if is_measured:
                done[name].append(figures)
    medians = {
        name: {field: median(run[field] for run in found) for field in _COLUMNS}
        for name, found in done.items()
    }
    return Grid(f"A stage on {records:,} JSON orders", _COLUMNS, medians), kafka.warm_ups


def _run(workdir: Path, entrant: Entrant, guarantee: str) -> tuple[dict[str, float], list[_Result]]:
    """Run Quix Streams with this guarantee, or ringlog's worker if it is empty."""
    address = entrant.server.address
    records = len(entrant.rows)
    output = uuid.uuid4().hex
    entrant.driver.create_topic(output)
    if guarantee:
        words = [stage_job.__name__, address, _ORDERS, output, guarantee, str(records)]
        environment = {**os.environ, "PYTHONPATH": str(peer_servers.quix_streams_path())}
        results = _kafka_results(address, output, records)
    else:
        words = ["ringlog", "worker", f"{stage_job.__name__}:stage", "--topic", _ORDERS]
        words += ["--group", output, "--output", output, "--until-end"]
        environment = worker_environment(address)
        results = _ringlog_results(address, output)
    command = [sys.executable, "-m", *words]
    before_s = entrant.server_cpu_s()
    done = subprocess.run(
        command, cwd=workdir, env=environment, capture_output=True, text=True, check=False
    )
    broker_s = entrant.server_cpu_s() - before_s
    if done.returncode:
        raise RinglogError(f"the stage on {entrant.broker.name} has failed: {done.stderr[-500:]}")
    elapsed_s, stage_s = map(float, done.stdout.split())
    figures = {
        "records_per_s": records / elapsed_s,
        "stage_cpu_us": 1e6 * stage_s / records,
        "broker_cpu_us": 1e6 * broker_s / records,
    }
    return figures, list(results)


def _ringlog_results(address: str, topic: str) -> Iterator[_Result]:
    with Consumer(bootstrap_servers=address) as consumer:
        yield from ((record.key, record.value) for record in consumer.replay(topic))


def _kafka_results(address: str, topic: str, records: int) -> Iterator[_Result]:
    """Read to the end of each partition, and on if the last commit is not visible yet."""
    settings = {"group.id": "check", "enable.partition.eof": True, "fetch.queue.backoff.ms": 10}
    consumer: Any = confluent_kafka.Consumer({"bootstrap.servers": address, **settings})
    with closing(consumer):
        consumer.assign([confluent_kafka.TopicPartition(topic, n, 0) for n in range(PARTITIONS)])
        unfinished = set(range(PARTITIONS))
        while (unfinished or records > 0) and (message := consumer.poll(TIMEOUT_S)) is not None:
            if message.error():
                unfinished.discard(message.partition())
            else:
                records -= 1
                yield message.key(), message.value()
