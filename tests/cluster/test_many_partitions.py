"""A broker that stands alone with 10,000 partitions: made, written to, killed, started again.

Print the figures: `pytest -rP -m long tests/cluster/test_many_partitions.py`
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.tools.bench.process_usage import usage_of
from tests.cluster import cluster_clients as ask
from tests.cluster.cli_process import CliBroker

TOPIC, PARTITIONS = "many", 10_000
LONGEST_S = 1_200
"""On a busy machine; what is judged is processor time."""
MOST_TO_MAKE_S, MOST_TO_START_S = 120.0, 60.0
MOST_DESCRIPTORS = 700
"""`max_open_files` is 512; sockets and threads have some too."""


def write(address: str, value: bytes) -> None:
    """A record to each partition."""
    with BatchProducer(address, delivery_timeout_ms=1000 * LONGEST_S) as producer:
        sent = [producer.send(TOPIC, value, partition=number) for number in range(PARTITIONS)]
        for delivery in sent:
            delivery.result(LONGEST_S)


@contextmanager
def told(broker: CliBroker, what: str, most_cpu_s: float, *, is_start: bool) -> Iterator[None]:
    """Print what a step took, and hold its processor time and open files to a bar."""
    begun_s, before_s = time.monotonic(), 0.0 if is_start else usage_of(broker.pid).cpu_s
    yield
    used = usage_of(broker.pid)
    cpu_s = used.cpu_s - before_s
    took_s, mib = time.monotonic() - begun_s, used.rss_bytes >> 20
    print(f"{what}: {took_s:.1f} s, processor {cpu_s:.1f} s, {mib} MiB")  # noqa: T201  for -rP
    assert cpu_s < most_cpu_s
    assert len(list(Path(f"/proc/{broker.pid}/fd").iterdir())) <= MOST_DESCRIPTORS


@pytest.mark.long
@pytest.mark.timeout(3 * LONGEST_S)
def test_ten_thousand_partitions_are_made_written_and_found_again(tmp_path: Path) -> None:
    with CliBroker(tmp_path, RINGLOG_STOP_TIMEOUT_MS="600000") as broker:
        with (
            told(broker, "made", MOST_TO_MAKE_S, is_start=False),
            Admin(broker.address, request_timeout_ms=1000 * LONGEST_S) as admin,
        ):
            admin.create_topic(TOPIC, partitions=PARTITIONS)
        with told(broker, "a record to each", MOST_TO_START_S, is_start=False):
            write(broker.address, b"first")
        broker.kill()
        with told(broker, "started after kill -9", MOST_TO_START_S, is_start=True):
            broker.start(LONGEST_S)
        write(broker.address, b"second")
        found = ask.everything_in(broker.address, TOPIC)
        assert [[one.value for one in found[number]] for number in range(PARTITIONS)] == [
            [b"first", b"second"]
        ] * PARTITIONS
        broker.stop(LONGEST_S)
        with told(broker, "started after a clean stop", MOST_TO_START_S, is_start=True):
            broker.start(LONGEST_S)
