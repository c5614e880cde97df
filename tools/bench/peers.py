"""`ringlog bench peers`: other brokers that flush before they answer, in the same turns.

Owns the method: records of equal size into one partition or stream, then out of it by a group of
one member that acknowledges each record. Every side writes to the same file system, through the
Python client that its makers give, in the quickest way it has.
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
from ringlog.tools.bench.produce import TOPIC, fitting, raw_rate, send_all
from ringlog.tools.bench.programs import find
from ringlog.tools.bench.workdir import folder_with_room

BATCH_RECORDS = 1024


class Connection(Protocol):
    """To a running peer."""

    def produce(self, value: bytes, records: int) -> float:
        """Send; records per second."""

    def consume(self, records: int) -> float:
        """Read from the first one as a new group, acknowledge each; records per second."""


class Peer(Protocol):
    """What a module of a peer has."""

    NAME: str
    SETTINGS: str
    SERVER: str
    MODULES: tuple[str, ...]
    INSTALL: str
    """The command that installs `SERVER`; `MODULES` come with the extra `bench`."""
    PART: int
    """It moves one record for so many of the others."""

    def running(self, folder: Path) -> AbstractContextManager[Connection]:
        """Start it with its files in `folder`."""


PEERS: tuple[Peer, ...] = (redis_peer, nats_peer)


class PeersFigures(msgspec.Struct):
    """Both ways."""

    produce: Comparison
    consume: Comparison


def missing() -> dict[str, str]:
    """Peers that cannot run here, each with what it lacks and the command that brings that."""
    found = {}
    for peer in PEERS:
        lacks = [] if find(peer.SERVER) else [f"no {peer.SERVER} ({peer.INSTALL})"]
        if absent := [name for name in peer.MODULES if importlib.util.find_spec(name) is None]:
            lacks.append(f"no Python package {', '.join(absent)} ({plot.INSTALL})")
        if lacks:
            found[peer.NAME] = "; ".join(lacks)
    return found


def measure(folder: Path | None, *, records: int, value_bytes: int, runs: int) -> PeersFigures:
    """ringlog, the peers that are installed, and the raw loops: first in, then out."""
    batch_records = fitting(BATCH_RECORDS, value_bytes)
    batches = max(1, records // batch_records)
    return PeersFigures(
        _measure_in(folder, [b"x" * value_bytes] * batch_records, batches, runs),
        _measure_out(folder, [b"x" * value_bytes] * batch_records, batches, runs),
    )


def _measure_in(folder: Path | None, batch: list[bytes], batches: int, runs: int) -> Comparison:
    value, records = batch[0], batches * len(batch)
    with (
        _running(folder, 2 * (runs + 1) * records * len(value)) as world,
        baseline_write.running(world.folder) as socket,
        Admin(world.address) as admin,
        BatchProducer(world.address, batch_size=len(batch)) as producer,
    ):
        admin.create_topic(TOPIC)
        return compare(
            "into one partition or stream, flushed before they are acknowledged",
            [
                Side("ringlog", lambda: send_all(producer, value, records)),
                *world.sides(lambda peer, count: peer.produce(value, count), records),
                Side("raw loop", lambda: raw_rate(socket, batch, batches)),
            ],
            runs=runs,
            records=records,
            value_bytes=len(value),
            settings=world.settings(),
        )


def _measure_out(folder: Path | None, batch: list[bytes], batches: int, runs: int) -> Comparison:
    value, records = batch[0], batches * len(batch)
    with _running(folder, records * len(value)) as world:
        fill(world.address, TOPIC, len(value), records, len(batch))
        for side in world.sides(lambda peer, count: peer.produce(value, count), records):
            side.run()
        with baseline_read.running(segments(world.folder)) as socket:
            return compare(
                "out of one partition or stream by a group that acknowledges each record",
                [
                    Side("ringlog", lambda: read_in_group(world.address, TOPIC, records)),
                    *world.sides(lambda peer, count: peer.consume(count), records),
                    Side("raw loop", lambda: rate_of(lambda: baseline_read.fetch(socket))),
                ],
                runs=runs,
                records=records,
                value_bytes=len(value),
                settings=world.settings(),
            )


class _World(NamedTuple):
    """A broker and its peers, with their files in one folder."""

    folder: Path
    address: str
    peers: list[tuple[Peer, Connection]]

    def sides(self, run: Callable[[Connection, int], float], records: int) -> list[Side]:
        """One for each peer, with its part of `records`."""
        counts = [max(1, records // peer.PART) for peer, _ in self.peers]
        return [
            Side(peer.NAME, partial(run, connection, count), records / count)
            for (peer, connection), count in zip(self.peers, counts, strict=True)
        ]

    def settings(self) -> dict[str, str]:
        return {peer.NAME: peer.SETTINGS for peer, _ in self.peers}


@contextmanager
def _running(folder: Path | None, data_bytes: int) -> Iterator[_World]:
    """`data_bytes` are without those of the peers, which may compress theirs."""
    with ExitStack() as stack:
        place = stack.enter_context(folder_with_room(folder, data_bytes))
        address = stack.enter_context(running_broker(place))
        present = [peer for peer in PEERS if peer.NAME not in missing()]
        peers = [(peer, stack.enter_context(peer.running(place))) for peer in present]
        yield _World(place, address, peers)
