"""Redis Streams adapter for `ringlog bench peers`.

The server flushes before each reply. The client is redis-py, used in its fastest way: 1,000 records
per round trip.

Source: Redis 7 configuration; commands XADD, XREADGROUP, XACK.
"""

import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from ringlog.tools.bench.programs import find
from ringlog.tools.bench.watch import watched
from ringlog.tools.launch.ports import HOST, free_port
from ringlog.tools.launch.signals import child_preexec_fn

if TYPE_CHECKING:
    from redis import Redis

NAME = "Redis Streams"
SETTINGS = "appendonly yes, appendfsync always, save off; redis-py with hiredis"
SERVER = "redis-server"
MODULES: tuple[str, ...] = ("redis", "hiredis")
INSTALL = "sudo apt-get install -y redis-server"
PART = 1
STREAM = "bench"
PIPELINE_RECORDS = 1000
"""Records per round trip."""

START_TIMEOUT_S = 60.0


class Peer:
    """A connection to the Redis server."""

    def __init__(self, client: "Redis") -> None:
        self._client = client

    def produce(self, value: bytes, records: int) -> float:
        """Add `records` records and wait for the replies. Return records per second."""
        start = time.perf_counter()
        for begin in range(0, records, PIPELINE_RECORDS):
            pipeline = self._client.pipeline(transaction=False)
            for _ in range(min(PIPELINE_RECORDS, records - begin)):
                pipeline.xadd(STREAM, {"value": value})
            pipeline.execute()
        return records / (time.perf_counter() - start)

    def consume(self, records: int) -> float:
        """Read and ack `records` records with a new group. Return records per second."""
        group = f"group-{time.monotonic_ns()}"
        self._client.xgroup_create(STREAM, group, id="0")
        start = time.perf_counter()
        left = records
        while left > 0:
            ((_, entries),) = self._client.xreadgroup(
                group, "member", {STREAM: ">"}, count=min(PIPELINE_RECORDS, left)
            )
            self._client.xack(STREAM, group, *[entry_id for entry_id, _ in entries])
            left -= len(entries)
        return records / (time.perf_counter() - start)


@contextmanager
def running(folder: Path) -> Iterator[Peer]:
    """Start a server with its files in `folder`, and yield a connection."""
    import redis

    port = free_port()
    with (folder / "redis.log").open("wb") as log:
        process = subprocess.Popen(
            [
                find(SERVER) or SERVER,
                *("--bind", HOST, "--port", str(port), "--dir", str(folder)),
                *("--appendonly", "yes", "--appendfsync", "always", "--save", ""),
            ],
            stdout=log,
            stderr=log,
            preexec_fn=child_preexec_fn(),  # noqa: PLW1509 the function takes no locks
        )
    client = redis.Redis(HOST, port, protocol=2)
    try:
        with watched(SERVER, process.pid, Path(log.name)):
            deadline_s = time.monotonic() + START_TIMEOUT_S
            while True:
                try:
                    client.ping()
                    break
                except redis.ConnectionError:
                    if time.monotonic() > deadline_s:
                        raise
                    time.sleep(0.02)
            yield Peer(client)
    finally:
        client.close()
        process.terminate()
        process.wait()
