"""A broker that stands alone with 10,000 partitions: made, written to, killed, started again.

Print the figures: `pytest -rP -m long tests/cluster/test_many_partitions.py`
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
LONGEST_S = 1_200
"""On a busy machine; what is judged is processor time."""
MOST_GROWTH = 2.0
"""Of what one partition costs, from `FEW` to `MANY`: both have far more files than stay open.
Seconds would judge the machine."""
MOST_DESCRIPTORS = 700
"""`max_open_files` is 512; sockets and threads have some too."""


def write(address: str, partitions: int, value: bytes) -> None:
    """A record to each partition."""
    with BatchProducer(address, delivery_timeout_ms=1000 * LONGEST_S) as producer:
        sent = [producer.send(TOPIC, value, partition=number) for number in range(partitions)]
        for delivery in sent:
            delivery.result(LONGEST_S)


def life(folder: Path, partitions: int) -> dict[str, float]:
    """Processor seconds of the broker for one partition, by step; an empty start is taken off."""
    costs: dict[str, float] = {}

    @contextmanager
    def step(what: str, *, is_start: bool) -> Iterator[None]:
        begun_s = time.monotonic()
        before_s = empty_s if is_start else usage_of(broker.pid).cpu_s
        yield
        used, took_s = usage_of(broker.pid), time.monotonic() - begun_s
        cpu_s, mib = used.cpu_s - before_s, used.rss_bytes >> 20
        costs[what] = cpu_s / partitions
        print(f"{partitions:,} {what}: {took_s:.1f} s, processor {cpu_s:.1f} s, {mib} MiB")  # noqa: T201  for -rP
        assert len(list(Path(f"/proc/{broker.pid}/fd").iterdir())) <= MOST_DESCRIPTORS

    folder.mkdir()
    with CliBroker(folder, RINGLOG_STOP_TIMEOUT_MS="600000") as broker:
        empty_s = usage_of(broker.pid).cpu_s
        with (
            step("made", is_start=False),
            Admin(broker.address, request_timeout_ms=1000 * LONGEST_S) as admin,
        ):
            admin.create_topic(TOPIC, partitions=partitions)
        with step("a record to each", is_start=False):
            write(broker.address, partitions, b"first")
        broker.kill()
        with step("started after kill -9", is_start=True):
            broker.start(LONGEST_S)
        write(broker.address, partitions, b"second")
        found = ask.everything_in(broker.address, TOPIC, LONGEST_S)
        assert [[one.value for one in found[number]] for number in range(partitions)] == [
            [b"first", b"second"]
        ] * partitions
        broker.stop(LONGEST_S)
        with step("started after a clean stop", is_start=True):
            broker.start(LONGEST_S)
    shutil.rmtree(folder)  # or a later run of pytest spends a minute on it
    return costs


@pytest.mark.long
@pytest.mark.timeout(3 * LONGEST_S)
def test_ten_thousand_partitions_are_made_written_and_found_again(tmp_path: Path) -> None:
    few, many = life(tmp_path / "few", FEW), life(tmp_path / "many", MANY)
    growth = {what: round(many[what] / few[what], 2) for what in few}
    print(growth)  # noqa: T201  for -rP
    assert max(growth.values()) < MOST_GROWTH
