"""A standalone broker with 10,000 partitions: create, produce, kill and restart.

To print the measurements: `pytest -rP -m long tests/cluster/test_many_partitions.py`
"""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.tools.bench.process_usage import usage_of
from tests.fixtures import cluster_queries as ask
from tests.fixtures.processes import CliBroker

TOPIC, FEW, MANY = "many", 2_000, 10_000
TIMEOUT_S = 1_200
"""A generous timeout, since the test checks CPU time and not elapsed time."""
MAX_GROWTH = 2.0
"""The maximum factor by which the CPU time per partition may grow from `FEW` to `MANY` partitions.

Both sizes have far more files than the broker keeps open. A limit in seconds would depend on the
machine.
"""
MAX_DESCRIPTORS = 700
"""The default `max_open_files` of 512, plus a margin for sockets and threads."""


def write(address: str, partitions: int, value: bytes) -> None:
    """Produce one record to each partition."""
    with BatchProducer(address, delivery_timeout_ms=1000 * TIMEOUT_S) as producer:
        sent = [producer.send(TOPIC, value, partition=number) for number in range(partitions)]
        for delivery in sent:
            delivery.result(TIMEOUT_S)


def measure_steps(folder: Path, partitions: int) -> dict[str, float]:
    """Return the broker's CPU seconds per partition for each step, excluding its base start-up."""
    costs: dict[str, float] = {}

    @contextmanager
    def step(what: str, *, is_start: bool) -> Iterator[None]:
        begun_s = time.monotonic()
        before_s = empty_s if is_start else usage_of(broker.pid).cpu_s
        yield
        used, took_s = usage_of(broker.pid), time.monotonic() - begun_s
        cpu_s, mib = used.cpu_s - before_s, used.rss_bytes >> 20
        costs[what] = cpu_s / partitions
        print(f"{partitions:,} {what}: {took_s:.1f} s, CPU {cpu_s:.1f} s, {mib} MiB")  # noqa: T201  for -rP
        assert len(list(Path(f"/proc/{broker.pid}/fd").iterdir())) <= MAX_DESCRIPTORS

    folder.mkdir()
    with CliBroker(folder, RINGLOG_STOP_TIMEOUT_MS="600000") as broker:
        broker.stop(TIMEOUT_S)  # the first start in a checkout also compiles the modules
        broker.start(TIMEOUT_S)
        empty_s = usage_of(broker.pid).cpu_s
        with (
            step("created", is_start=False),
            Admin(broker.address, request_timeout_ms=1000 * TIMEOUT_S) as admin,
        ):
            admin.create_topic(TOPIC, partitions=partitions)
        with step("a record to each", is_start=False):
            write(broker.address, partitions, b"first")
        broker.kill()
        with step("started after kill -9", is_start=True):
            broker.start(TIMEOUT_S)
        write(broker.address, partitions, b"second")
        found = ask.everything_in(broker.address, TOPIC, TIMEOUT_S)
        assert [[one.value for one in found[number]] for number in range(partitions)] == [
            [b"first", b"second"]
        ] * partitions
        broker.stop(TIMEOUT_S)
        with step("started after a clean stop", is_start=True):
            broker.start(TIMEOUT_S)
    shutil.rmtree(folder)  # otherwise a later pytest run spends a minute deleting it
    return costs


@pytest.mark.long
@pytest.mark.measures_memory
@pytest.mark.timeout(3 * TIMEOUT_S)
def test_cpu_time_scales_linearly_to_ten_thousand_partitions(tmp_path: Path) -> None:
    few, many = measure_steps(tmp_path / "few", FEW), measure_steps(tmp_path / "many", MANY)
    growth = {what: round(many[what] / few[what], 2) for what in few}
    print(growth)  # noqa: T201  for -rP
    assert all(0 < factor < MAX_GROWTH for factor in growth.values()), growth
