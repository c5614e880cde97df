"""The Raft transport between three brokers, over connections that break, lag, fill up or drop.

No message may reach the wrong partition or name the wrong sender. Messages on one connection arrive
in order and at most once, and the send queues stay bounded.
"""

import random
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.broker.peers import bulk_queue
from ringlog.broker.peers.raft_transport import RETRY_MS, DropReason
from ringlog.replication.messages import Append, Heartbeat, Message, Payload
from ringlog.storage.types import Offset, Position
from tests.unit.broker.replica_bench import Clock, RecordingReplica, Side, directory, listed

BROKERS = (1, 2, 3)
PARTITIONS = 4
TOPIC = bytes(range(16))
BOUND_BYTES = 3000
ORIGIN = Position(Offset(0), 0)

Stream = tuple[int, int, int, bool]
"""A message stream: sender, receiver, partition, and whether it uses the bulk connection."""


class World:
    """Brokers whose replicas number their messages per receiver, partition and connection."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.clock = Clock()
        self.sides = {number: Side(number, self.clock) for number in BROKERS}
        self.replicas: dict[tuple[int, int], RecordingReplica] = {}
        self.sent: dict[Stream, int] = {}
        self.up: dict[tuple[int, int], bool] = {}
        for number, side in self.sides.items():
            side.links.set_brokers(listed(*BROKERS))
            for partition in range(PARTITIONS):
                self.join(number, partition)
            for other in BROKERS:
                if other != number:
                    self.join_up(number, other)

    def join(self, number: int, partition: int) -> None:
        replica = self.replicas[number, partition] = RecordingReplica()
        self.sides[number].links.register(TOPIC, partition, replica)

    def join_up(self, one: int, other: int) -> None:
        self.sides[one].up(other)
        self.up[one, other] = True

    def send_random(self) -> None:
        one, other = self.rng.sample(BROKERS, 2)
        partition, bulk = self.rng.randrange(PARTITIONS), self.rng.random() < 0.5
        key = (one, other, partition, bulk)
        count = self.sent[key] = self.sent.get(key, 0) + 1
        # The message identifies its stream, so that the receiver can detect misrouting.
        place = Position(Offset(count), 0)
        message: Message = Heartbeat(one, place)
        payload: Payload = ()
        if bulk:
            message = Append(one, ORIGIN, 0, place, ORIGIN)
            text = f"{one} {other} {partition} {count} ".encode()
            size_bytes = self.rng.choice([10, 500, BOUND_BYTES])
            payload = (text, bytes(size_bytes), b"end")[: self.rng.choice([1, 3])]
        self.sides[one].links.send(directory(other), TOPIC, partition, message, payload)

    def deliver_some(self) -> None:
        """Deliver a few queued messages of a random broker, and lose one in ten."""
        one = self.rng.choice(BROKERS)
        wire = self.sides[one].wire
        for other, waiting in [*wire.control.items(), *wire.bulk.items()]:
            for _ in range(self.rng.randrange(4)):
                if not waiting:
                    break
                frames = waiting.popleft()
                if self.rng.random() < 0.1:
                    continue
                self.sides[other].links.on_frames(one, directory(one), frames)

    def cut(self) -> None:
        one, other = self.rng.sample(BROKERS, 2)
        side = self.sides[one]
        if self.up[one, other]:
            side.down(other)
            self.up[one, other] = False
            for wire in (side.wire.control, side.wire.bulk):
                wire.pop(other, None)
        else:
            self.join_up(one, other)

    def clog(self) -> None:
        wire = self.sides[self.rng.choice(BROKERS)].wire
        wire.bulk_capacity = self.rng.choice([0, 1, 1 << 30])
        wire.control_capacity = self.rng.choice([0, 1, 1 << 30])

    def rejoin(self) -> None:
        number, partition = self.rng.choice(BROKERS), self.rng.randrange(PARTITIONS)
        self.sides[number].links.unregister(TOPIC, partition)
        before = self.replicas[number, partition].received
        self.join(number, partition)
        # Carry the received messages over, so that order is checked across the rejoin.
        self.replicas[number, partition].received = before

    def step(self) -> None:
        actions = [self.send_random, self.deliver_some, self.turn, self.cut, self.clog, self.rejoin]
        self.rng.choices(actions, weights=[60, 20, 20, 2, 2, 1])[0]()

    def turn(self) -> None:
        self.clock.advance(self.rng.choice([0, 0, 1, RETRY_MS]))

    def check(self) -> None:
        for side in self.sides.values():
            for peer in side.links._peers.values():
                assert peer.bulk.size_bytes <= BOUND_BYTES + 50 or peer.bulk.size_bytes == 0
                assert len(peer.rows) <= sum(self.sent.values())

    def check_received(self) -> None:
        """Assert that messages reached the right replica, in order and at most once."""
        for (number, partition), replica in self.replicas.items():
            last: dict[tuple[str, bool], int] = {}
            for sender, message, payload in replica.received:
                assert isinstance(message, Append | Heartbeat)
                bulk = isinstance(message, Append)
                place = message.end if isinstance(message, Append) else message.commit
                count = int(place.offset)
                assert sender == directory(message.term)
                assert count > last.get((sender, bulk), 0)
                last[sender, bulk] = count
                assert count <= self.sent[message.term, number, partition, bulk]
                if bulk:
                    output = f"{message.term} {number} {partition} {count} ".encode()
                    assert b"".join(payload).startswith(output)

    def peers_reported_up(self, number: int) -> list[set[str]]:
        """Return, for each replica of a broker, the peers that it was told are up."""
        found = []
        for partition in range(PARTITIONS):
            reported = dict(self.replicas[number, partition].peers)
            found.append({peer for peer, is_up in reported.items() if is_up})
        return found


@pytest.fixture(autouse=True, scope="module")
def _small_bounds() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bulk_queue, "MAX_QUEUED_BYTES", BOUND_BYTES)
        patch.setattr(bulk_queue, "MESSAGE_BYTES", 800)
        yield


@given(seed=st.integers(0, 2**32))
def test_messages_are_never_misrouted_reordered_duplicated_or_queued_without_limit(
    seed: int,
) -> None:
    world = World(random.Random(seed))
    for _ in range(400):
        world.step()
        world.check()
    world.check_received()
    for number, side in world.sides.items():
        assert set(side.links.dropped) <= {
            *(
                DropReason.NO_LINK,
                DropReason.CONTROL_FULL,
                DropReason.BULK_FULL,
                DropReason.LINK_ENDED,
            )
        }
        world.clock.advance()
        up = {
            directory(other) for (one, other), is_up in world.up.items() if one == number and is_up
        }
        assert world.peers_reported_up(number) == [up] * PARTITIONS


@given(seed=st.integers(0, 2**32))
def test_nothing_is_lost_without_disconnects_or_full_queues(seed: int) -> None:
    world = World(random.Random(seed))
    for _ in range(200):
        world.send_random()
        world.turn()
    world.clock.advance(RETRY_MS)
    for one, side in world.sides.items():
        assert not side.links.dropped
        for other, waiting in [*side.wire.control.items(), *side.wire.bulk.items()]:
            for frames in waiting:
                world.sides[other].links.on_frames(one, directory(one), frames)
    world.check_received()
    heard = sum(len(replica.received) for replica in world.replicas.values())
    assert heard == sum(world.sent.values())
    assert sum(side.links.received for side in world.sides.values()) == heard
