"""`ringlog bench peers`: compare ringlog with other brokers that flush before they acknowledge.

Records of equal size are written to one partition or stream. A group with one member then reads
them and acks each record. All brokers use the same file system, and each is driven by its official
Python client in the fastest way that the client offers.
"""

import importlib.util
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec

from ringlog.client import Admin, BatchProducer
from ringlog.tools.bench import baseline_read, baseline_write, nats_peer, plot, redis_peer
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.consume import fill, rate_of, read_in_group, segments
from ringlog.tools.bench.produce import TOPIC, cap_batch_records, raw_rate, send_all
from ringlog.tools.bench.programs import find
from ringlog.tools.bench.workdir import working_directory

BATCH_RECORDS = 1024


class Connection(Protocol):
    """A client connection to one of the other brokers."""

    def produce(self, value: bytes, records: int) -> float:
        """Send `records` records. Return records per second."""

    def consume(self, records: int) -> float:
        """Read and ack `records` records with a new group. Return records per second."""


class Peer(Protocol):
    """The interface of an adapter module for another broker, such as `redis_peer`."""

    NAME: str
    SETTINGS: str
    SERVER: str
    MODULES: tuple[str, ...]
    INSTALL: str
    """The command that installs `SERVER`. The `bench` extra installs `MODULES`."""
    PART: int
    """N, if this broker is given only 1/N of the records in each run."""

    def running(self, folder: Path) -> AbstractContextManager[Connection]:
        """Start the server with its files in `folder`, and yield a connection."""


PEERS: tuple[Peer, ...] = (redis_peer, nats_peer)


class PeersFigures(msgspec.Struct):
    """The results of the produce and consume comparisons."""

    produce: Comparison
    consume: Comparison


def missing() -> dict[str, str]:
    """Return the brokers that are not installed, each with instructions to install it."""
    found = {}
    for peer in PEERS:
        lacks = [] if find(peer.SERVER) else [f"no {peer.SERVER} ({peer.INSTALL})"]
        if absent := [name for name in peer.MODULES if importlib.util.find_spec(name) is None]:
            lacks.append(f"no Python package {', '.join(absent)} ({plot.INSTALL})")
        if lacks:
            found[peer.NAME] = "; ".join(lacks)
    return found


def measure(folder: Path | None, *, records: int, value_bytes: int, runs: int) -> PeersFigures:
    """Measure produce and then consume for ringlog, the installed brokers and the baseline."""
    batch_records = cap_batch_records(BATCH_RECORDS, value_bytes)
    batches = max(1, records // batch_records)
    return PeersFigures(
        _measure_produce(folder, [b"x" * value_bytes] * batch_records, batches, runs),
        _measure_consume(folder, [b"x" * value_bytes] * batch_records, batches, runs),
    )


def _measure_produce(
    folder: Path | None, batch: list[bytes], batches: int, runs: int
) -> Comparison:
    value, records = batch[0], batches * len(batch)
    with (
        _running(folder, 2 * (runs + 1) * records * len(value)) as brokers,
        baseline_write.running(brokers.folder) as socket,
        Admin(brokers.address) as admin,
        BatchProducer(brokers.address, batch_size=len(batch)) as producer,
    ):
        admin.create_topic(TOPIC)
        return compare(
            "into one partition or stream, flushed before they are acknowledged",
            [
                Side("ringlog", lambda: send_all(producer, value, records)),
                *brokers.sides(lambda peer, count: peer.produce(value, count), records),
                Side("raw loop", lambda: raw_rate(socket, batch, batches)),
            ],
            runs=runs,
            records=records,
            value_bytes=len(value),
            settings=brokers.settings(),
        )


def _measure_consume(
    folder: Path | None, batch: list[bytes], batches: int, runs: int
) -> Comparison:
    value, records = batch[0], batches * len(batch)
    with _running(folder, records * len(value)) as brokers:
        fill(brokers.address, TOPIC, len(value), records, len(batch))
        for side in brokers.sides(lambda peer, count: peer.produce(value, count), records):
            side.run()
        with baseline_read.running(segments(brokers.folder)) as socket:
            return compare(
                "out of one partition or stream by a group that acknowledges each record",
                [
                    Side("ringlog", lambda: read_in_group(brokers.address, TOPIC, records)),
                    *brokers.sides(lambda peer, count: peer.consume(count), records),
                    Side("raw loop", lambda: rate_of(lambda: baseline_read.fetch(socket))),
                ],
                runs=runs,
                records=records,
                value_bytes=len(value),
                settings=brokers.settings(),
            )


class _Brokers(NamedTuple):
    """A running ringlog broker and the other brokers, with their files in one directory."""

    folder: Path
    address: str
    peers: list[tuple[Peer, Connection]]

    def sides(self, run: Callable[[Connection, int], float], records: int) -> list[Side]:
        """Return a `Side` for each of the other brokers, with its fraction of `records`."""
        counts = [max(1, records // peer.PART) for peer, _ in self.peers]
        return [
            Side(peer.NAME, partial(run, connection, count), records / count)
            for (peer, connection), count in zip(self.peers, counts, strict=True)
        ]

    def settings(self) -> dict[str, str]:
        return {peer.NAME: peer.SETTINGS for peer, _ in self.peers}


@contextmanager
def _running(folder: Path | None, data_bytes: int) -> Iterator[_Brokers]:
    """Start all brokers. `data_bytes` excludes the other brokers, which may compress data."""
    with ExitStack() as stack:
        workdir = stack.enter_context(working_directory(folder, data_bytes))
        address = stack.enter_context(running_broker(workdir))
        present = [peer for peer in PEERS if peer.NAME not in missing()]
        peers = [(peer, stack.enter_context(peer.running(workdir))) for peer in present]
        yield _Brokers(workdir, address, peers)
