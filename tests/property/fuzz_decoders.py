"""Fuzz target: every decoder of data from a socket, a file or a znode.

For each format, an input is built from extreme values and given a valid checksum. Half of the
inputs are then corrupted. Record batches are covered by `fuzz_record_codec`. See `child_process`
for the interface.
"""

import random
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from crc32c import crc32c

from ringlog.broker.groups.state.commands import Command, UnreadableCommands, decode_commands
from ringlog.broker.peers import messages as peer_messages
from ringlog.client import errors
from ringlog.client.protocol import framing, messages
from ringlog.registry.zookeeper import plan_nodes, znodes
from ringlog.replication import entries
from ringlog.replication import messages as raft_messages
from ringlog.storage.errors import DamagedState, WrongDirectory
from ringlog.storage.fs import state_file
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.segments import index, seal
from ringlog.storage.state import producer_state, raft_log, voters
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import Offset
from tests.property.hostile_messages import Hostile, damaged

UUID = bytes(range(16))
LIKELY: dict[str, list[Any]] = {
    "format": [1],
    "topic_uuid": [UUID],
    "offset": [0, 5],
    "n": [0, 1],
    "configuration": [["a", "b"]],
}
IN_NODES: dict[str, list[Any]] = {
    **{name: [1] for name in ("format", "weight", "broker_id", "by_broker_id", "level")},
    **{name: [0, 1] for name in ("version", "generation", "created_ms", "registry_version")},
    **{name: [[1], [1, 2]] for name in ("replicas", "before", "after", "pending")},
    "topic_uuid": [UUID.hex()],
    "stamp": ["", "0" * 16],
    "request_id": ["", "00"],
    "config": [{}, {"retention.ms": "1"}],
    "directories": [[], ["a"], [0]],
    "recent": [[], [[1, "0" * 16, ["topics/t"]]]],
    "topics": [[["t", UUID.hex()]]],
    "topic": [0],
    "partition": [0, 1],
}


class Format(NamedTuple):
    """One format: its input generator, its decoder, and the errors that the decoder may raise."""

    make: Callable[[Hostile, random.Random], bytes]
    decode: Callable[[bytes], object]
    refusals: tuple[type[Exception], ...] = ()


def packed(kind: Any, head: bytes = b"") -> Callable[[Hostile, random.Random], bytes]:
    """Return a generator of `head` followed by a MessagePack value of type `kind`."""
    return lambda hostile, _: head + msgspec.msgpack.encode(hostile.message(kind))


def written(kind: Any, head: bytes = b"") -> Callable[[Hostile, random.Random], bytes]:
    """Return a generator of `head` followed by a JSON value of type `kind`, as in the registry."""
    return lambda _, rng: head + msgspec.json.encode(Hostile(rng, IN_NODES).message(kind))


# -- Data from sockets -----------------------------------------------------------------------


def response(hostile: Hostile, rng: random.Random) -> bytes:
    """Return an API key byte followed by a response for that API."""
    key, api = rng.choice(list(messages.APIS.items()))
    error = hostile.message(errors.ErrorInfo) if rng.random() < 0.3 else None
    return bytes([key]) + framing.encode_response(1, error, hostile.message(api.response))


def read_response(data: bytes) -> None:
    """Decode a response as a client does."""
    head = framing.decode_response(data[1:])
    if head.error is not None:
        str(errors.error_from(head.error))
    api = messages.APIS.get(messages.ApiKey(data[0] % len(messages.ApiKey)))
    assert api is not None
    framing.decode_body(head.body, msgspec.msgpack.Decoder(api.response))


def peer_message(hostile: Hostile, rng: random.Random) -> bytes:
    """Return a gossip message: its format, kind and body."""
    kinds = (
        *(peer_messages.Hello, peer_messages.Announce, peer_messages.Digest),
        *(peer_messages.Resend, peer_messages.Wish),
    )
    number = rng.randrange(len(kinds))
    return msgspec.msgpack.encode((peer_messages.FORMAT, number, hostile.message(kinds[number])))


def raft_message(hostile: Hostile, rng: random.Random) -> bytes:
    """Return a frame with up to two Raft messages."""
    rows = [
        (UUID, rng.choice([0, 0, 2**31]), rng.choice([0, 0, 1]), hostile.message(kind))
        for kind in rng.choices(raft_messages.Message.__args__, k=rng.randrange(3))
    ]
    return msgspec.msgpack.encode((raft_messages.FORMAT, rows))


# -- Data from files -------------------------------------------------------------------------


def control_entries(hostile: Hostile, rng: random.Random) -> bytes:
    """Return a `raft-log` file in which each entry has a valid checksum."""
    data = b""
    for _ in range(rng.randrange(1, 4)):
        number, offset, term, kind, body = hostile.message(raft_log.ControlEntry).values()
        place = (number % 2**63, offset % 2**63, term % 2**63)
        data += raft_log.encode_entry(raft_log.ControlEntry(*place, raft_log.EntryKind(kind), body))
    return data


def producer_snapshot(hostile: Hostile, _rng: random.Random) -> bytes:
    """Return a snapshot of the producer table with a valid checksum."""
    body = bytes(16) + msgspec.msgpack.encode(hostile.message(producer_state.TableSnapshot))
    head = producer_state._SNAPSHOT_HEAD
    return head.pack(producer_state.SNAPSHOT_FORMAT, crc32c(body)) + body


def state(hostile: Hostile, rng: random.Random) -> bytes:
    """Return a state file in which both copies have a valid checksum."""
    return state_file.encode_state(hostile.message(StartState), format=rng.choice([1, 1, 2]))


def read_state(data: bytes) -> None:
    """Load a state file as the broker does at startup."""
    directory = MemoryDirectory()
    directory.create()
    file = directory.open("start-state", create=True)
    file.pwrite([data], 0)
    state_file.load_state(directory, "start-state", StartState, format=1)


def index_file(hostile: Hostile, _rng: random.Random) -> bytes:
    """Return an index file with a valid checksum."""
    numbers = hostile.message(index.Coverage).values()
    coverage = index.Coverage(*(number % 2**31 for number in numbers))
    return index.SparseIndex(coverage.base_offset, 4096).encode(coverage, seed=0)[0]


FORMATS = {
    "response": Format(response, read_response, (framing.MalformedFrame,)),
    "peer message": Format(
        peer_message,
        lambda data: peer_messages.decode([data]),
        (peer_messages.RefusedMessage,),
    ),
    "raft message": Format(
        raft_message, lambda data: raft_messages.decode([data]), (raft_messages.BadMessage,)
    ),
    "start of a reset": Format(
        packed(StartState),
        lambda data: raft_messages.decode_start((data,)),
        (raft_messages.BadMessage,),
    ),
    "group commands": Format(packed(list[Command], b"\1"), decode_commands, (UnreadableCommands,)),
    "cluster id": Format(written(znodes._ClusterId), znodes.decode_cluster_id, (znodes.BadZnode,)),
    "feature level": Format(
        written(znodes._FeatureLevel), znodes.decode_feature_level, (znodes.BadZnode,)
    ),
    "broker node": Format(
        written(znodes._Broker), lambda data: znodes.decode_broker(1, data), (znodes.BadZnode,)
    ),
    "topic node": Format(
        written(znodes._Topic), lambda data: znodes.decode_topic("t", data), (znodes.BadZnode,)
    ),
    "deleted topic": Format(
        written(znodes._Deleted),
        lambda data: znodes.decode_deleted(UUID.hex(), data),
        (znodes.BadZnode,),
    ),
    "journal": Format(written(znodes.Journal), znodes.decode_journal, (znodes.BadZnode,)),
    "plan": Format(
        written(plan_nodes._Plan),
        lambda data: plan_nodes.decode_plan("0" * 32, data),
        (znodes.BadZnode,),
    ),
    "own entries": Format(control_entries, raft_log.scan_entries, (WrongDirectory,)),
    "voters": Format(written(voters.Members, b"\1"), voters.decode_voters, (WrongDirectory,)),
    "log start": Format(
        lambda _, rng: entries.encode_log_start(Offset(rng.choice([0, 2**62]))),
        entries.decode_log_start,
        (WrongDirectory,),
    ),
    "producer snapshot": Format(producer_snapshot, producer_state.decode_snapshot),
    "state file": Format(state, read_state, (DamagedState, WrongDirectory)),
    "index": Format(
        index_file, lambda data: index.decode_index(data, data, interval_bytes=4096, seed=0)
    ),
    "seal": Format(
        lambda _, rng: seal.encode_seal(
            seal.Seal(Offset(0), 1, Offset(2), -1, rng.randrange(9), 7), seed=0
        ),
        lambda data: seal.decode_seal(data, seed=0),
    ),
}
NAMES = list(FORMATS)
REFUSALS = tuple({kind for row in FORMATS.values() for kind in row.refusals})


def make(rng: random.Random, number: int) -> bytes:
    """Return a byte that selects the format, followed by an input in that format."""
    place = number % len(NAMES)
    data = FORMATS[NAMES[place]].make(Hostile(rng, LIKELY), rng)
    return bytes([place]) + (damaged(rng, data) if rng.random() < 0.5 else data)


def feed(data: bytes) -> None:
    """Decode the input. An error that only another format may raise is a failure."""
    row = FORMATS[NAMES[data[0]]]
    try:
        row.decode(data[1:])
    except row.refusals:
        raise
    except Exception as error:
        raise AssertionError(NAMES[data[0]]) from error
