"""Determining partition leaders from the registry and gossip."""

from typing import NamedTuple

import msgspec
import pytest

from ringlog.broker.cluster.routing import Leader, Routing
from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStatus
from ringlog.client.errors import (
    Busy,
    ErrorInfo,
    LeaderNotAvailable,
    NotController,
    NotLeader,
    PartitionDamaged,
    RegistryLost,
    RegistryUnavailable,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.registry.interface import Membership
from ringlog.registry.model import Assignment, BrokerInfo, RegistryState, TopicInfo, TopicState
from ringlog.tools.simulator.cluster.model_registry import ModelRegistry, SharedRegistry

ME = 1
UUID = bytes(16)


class Fixed(ModelRegistry):
    """A fake registry whose state the test sets."""

    members = Membership(
        tuple(BrokerInfo(n, f"b{n}:5", directory_id=f"d{n}") for n in (1, 2, 3)),
        controller_id=2,
        controller_epoch=4,
    )

    def membership(self) -> Membership:
        return self.members


class Announcements:
    """A fake of the gossiped replica states."""

    def __init__(self) -> None:
        self.rows: dict[int, dict[int, ReplicaState]] = {}
        self.states_version = 0
        self.connected = {2, 3}

    def say(
        self, broker: int, state: ReplicaStatus, epoch: int = -1, error: ErrorInfo | None = None
    ) -> None:
        self.rows.setdefault(0, {})[broker] = ReplicaState(UUID, 0, state, epoch, error)
        self.states_version += 1

    def is_connected(self, broker_id: int) -> bool:
        return broker_id in self.connected

    def states_of(self, topic_uuid: bytes) -> dict[int, dict[int, ReplicaState]]:
        return self.rows if topic_uuid == UUID else {}


class Replica(NamedTuple):
    """A fake local replica, with only what routing needs."""

    known_leader: tuple[str | None, int]


class World:
    def __init__(self, *owners: int, state: TopicState = TopicState.ONLINE) -> None:
        shared = SharedRegistry()
        replicas = owners or (2,)
        row = Assignment(replicas, directories=tuple(f"d{n}" for n in replicas))
        self.topic = TopicInfo("t", UUID, state, {}, (row,), 0)
        shared.state = RegistryState(1, {"t": self.topic})
        self.registry = Fixed(shared, ME)
        self.gossip = Announcements()
        self.routing = Routing(self.registry, self.gossip, ME)

    @property
    def leader(self) -> Leader:
        return self.routing.leaders(self.topic)[0]

    def know(self, directory: str | None, epoch: int) -> None:
        replicas = {0: Replica((directory, epoch))}
        self.routing.replicas_of = lambda topic_uuid: replicas if topic_uuid == UUID else {}

    def lose(self, broker: int, *, registered: bool = False) -> None:
        self.gossip.connected.discard(broker)
        if not registered:
            rows = tuple(b for b in self.registry.members.brokers if b.broker_id != broker)
            self.registry.members = msgspec.structs.replace(self.registry.members, brokers=rows)

    def away(self, *, is_lost: bool = False) -> None:
        self.registry.members = msgspec.structs.replace(
            self.registry.members, connected=False, is_lost=is_lost, trouble="gone", hint="wait"
        )


def test_highest_epoch_leads() -> None:
    world = World(2, 3)
    world.gossip.say(2, ReplicaStatus.LEADING, 4)
    world.gossip.say(3, ReplicaStatus.LEADING, 5)
    assert world.routing.leaders(world.topic)[0][:2] == (3, 5)


def test_leadership_claim_of_a_dead_broker_is_ignored() -> None:
    world = World(2, 3)
    world.gossip.say(2, ReplicaStatus.LEADING, 4)
    world.gossip.say(3, ReplicaStatus.LEADING, 5)
    world.lose(3)
    assert world.routing.leaders(world.topic)[0][:2] == (2, 4)


@pytest.mark.parametrize(("registry_away", "leader"), [(False, 2), (True, -1)])
def test_disconnected_broker_is_alive_while_it_is_registered(
    registry_away: bool,
    leader: int,
) -> None:
    world = World(2)
    world.gossip.say(2, ReplicaStatus.LEADING, 4)
    world.lose(2, registered=True)
    if registry_away:
        world.away()
    assert world.routing.leaders(world.topic)[0].broker_id == leader


def test_sole_replica_leads_before_its_gossip_arrives() -> None:
    world = World(2)
    assert world.routing.leaders(world.topic)[0] == (2, -1, None)
    world.gossip.say(2, ReplicaStatus.READY)  # created, and the topic has since gone online
    assert world.routing.leaders(world.topic)[0].broker_id == 2
    world.gossip.say(2, ReplicaStatus.FOLLOWING)  # open and about to lead
    assert world.routing.leaders(world.topic)[0].broker_id == 2
    world.gossip.say(2, ReplicaStatus.DOWN)
    assert world.routing.leaders(world.topic)[0].broker_id == -1
    world.gossip.say(2, ReplicaStatus.DOWN, -1, ErrorInfo(20, "bytes are lost"))
    assert world.routing.leaders(world.topic)[0].broker_id == -1
    world = World(2)
    world.lose(2)
    assert world.routing.leaders(world.topic)[0].broker_id == -1
    world = World(2, 3)  # with two replicas, either may lead
    assert world.routing.leaders(world.topic)[0].broker_id == -1


def test_leaderless_partition_keeps_the_last_epoch_and_names_its_replica() -> None:
    world = World(2)
    world.gossip.say(2, ReplicaStatus.LEADING, 4)
    world.lose(2)
    row = world.routing.leaders(world.topic)[0]
    assert row[:2] == (-1, 4)
    assert isinstance(row.error, LeaderNotAvailable)
    assert "broker 2 (not there)" in row.error.cause


def test_error_of_a_failed_replica_is_quoted() -> None:
    world = World(2)
    world.gossip.say(2, ReplicaStatus.DOWN, -1, ErrorInfo(20, "bytes are lost", "repair"))
    error = world.routing.leaders(world.topic)[0].error
    assert isinstance(error, PartitionDamaged)
    assert error.cause == "bytes are lost"


def test_condition_of_each_replica_is_reported() -> None:
    world = World(ME, 2, 3)
    world.gossip.say(ME, ReplicaStatus.FOLLOWING)
    world.gossip.say(2, ReplicaStatus.LEADING, 4)
    world.lose(2)
    error = world.leader.error
    assert isinstance(error, LeaderNotAvailable)
    assert error.retriable
    assert "are on broker 1 (waiting), broker 2 (not there), broker 3 (starting)" in (error.cause)
    assert "majority" in error.hint
    assert world.leader.leader_epoch == 4


def test_conditions_are_in_replica_order() -> None:
    world = World(3, ME, 2)
    world.gossip.say(ME, ReplicaStatus.FOLLOWING)
    world.gossip.say(2, ReplicaStatus.DOWN, -1, ErrorInfo(20, "bytes are lost"))
    world.gossip.say(3, ReplicaStatus.LEADING, 4)
    reported = ("leading", "following", "does not serve: bytes are lost")
    assert world.routing.conditions(world.topic, 0, 3) == reported
    world.gossip.say(2, ReplicaStatus.READY)
    # Two brokers claim leadership, and one of them is out of date.
    reported = ("following", "leading", "starting")
    assert world.routing.conditions(world.topic, 0, ME) == reported
    world.lose(3, registered=True)
    world.lose(2)
    reported = ("no link", "waiting", "not there")
    assert world.routing.conditions(world.topic, 0, -1) == reported
    reported = ("no link", "following", "not there")
    assert world.routing.conditions(world.topic, 0, 3) == reported, (
        "it is not shown as leading either"
    )


def test_broker_that_never_gossiped_is_named_with_its_address() -> None:
    world = World(ME, 2)
    world.lose(2, registered=True)
    reported = ("starting", "not heard of; registered at b2:5")
    assert world.routing.conditions(world.topic, 0, -1) == reported


def test_new_data_directory_is_reported_as_non_voting() -> None:
    world = World(ME, 2, 3)
    for broker in (ME, 3):
        world.gossip.say(broker, ReplicaStatus.FOLLOWING)
    world.gossip.say(2, ReplicaStatus.LEADING, 4)
    listed = tuple(
        msgspec.structs.replace(row, directory_id="new") if row.broker_id == 3 else row
        for row in world.registry.members.brokers
    )
    world.registry.members = msgspec.structs.replace(world.registry.members, brokers=listed)
    reported = ("following", "leading", "learner, does not vote")
    assert world.routing.conditions(world.topic, 0, 2) == reported
    assert [world.routing.has_vote(world.topic, 0, n) for n in (ME, 2, 3)] == [True, True, False]
    world.lose(2)
    error = world.leader.error
    assert error is not None
    assert "broker 2 (not there), broker 3 (learner, does not vote)" in error.cause
    world.gossip.say(3, ReplicaStatus.READY)
    assert world.routing.conditions(world.topic, 0, 2)[2] == "starting"


def test_vote_is_assumed_for_a_sole_replica_or_an_assignment_without_directories() -> None:
    for owners, directories in (((2,), ("other",)), ((2, 3), ())):
        world = World(*owners)
        row = Assignment(owners, directories=directories)
        topic = msgspec.structs.replace(world.topic, partitions=(row,))
        assert world.routing.has_vote(topic, 0, 2)


def test_error_of_one_replica_is_not_the_partitions_error() -> None:
    world = World(2, 3)
    world.gossip.say(2, ReplicaStatus.DOWN, -1, ErrorInfo(20, "bytes are lost", "repair"))
    error = world.leader.error
    assert isinstance(error, LeaderNotAvailable)
    assert "broker 2 (does not serve: bytes are lost), broker 3 (starting)" in error.cause
    world.gossip.say(3, ReplicaStatus.DOWN, -1, ErrorInfo(20, "more are lost", "repair"))
    assert isinstance(world.leader.error, PartitionDamaged)
    world.gossip.say(3, ReplicaStatus.LEADING, 5)
    assert world.leader == (3, 5, None)


@pytest.mark.parametrize("directory", ["d3", "d2"])
def test_local_replica_wins_when_its_epoch_is_newer(directory: str) -> None:
    world = World(ME, 2, 3)
    world.know(directory, 5)
    assert world.leader == (int(directory[1]), 5, None)  # before any gossip
    world.gossip.say(2, ReplicaStatus.LEADING, 4)
    assert world.leader == (int(directory[1]), 5, None)
    world.gossip.say(2, ReplicaStatus.LEADING, 6)
    assert world.leader == (2, 6, None)


def test_newer_epoch_without_a_leader_invalidates_the_old_leader() -> None:
    world = World(ME, 2, 3)
    world.gossip.say(2, ReplicaStatus.LEADING, 4)
    world.know(None, 5)
    assert world.leader[:2] == (-1, 5)
    assert isinstance(world.leader.error, LeaderNotAvailable)
    world.know(None, 4)
    assert world.leader == (2, 4, None)


@pytest.mark.parametrize("directory", ["d2", "of nobody"])
def test_known_leader_that_is_down_is_not_named(directory: str) -> None:
    world = World(ME, 2, 3)
    world.know(directory, 5)
    world.lose(2)
    assert world.leader[:2] == (-1, 5)


def test_known_leader_is_found_by_its_directory_uuid() -> None:
    world = World(ME, 2)
    world.know("d2", 5)
    elsewhere = BrokerInfo(3, "b3:5", directory_id="d2")  # the directory has a new broker id
    world.registry.members = msgspec.structs.replace(world.registry.members, brokers=(elsewhere,))
    assert world.leader.broker_id == 3
    world.registry.members = msgspec.structs.replace(world.registry.members, brokers=())
    assert world.leader.broker_id == 2  # connected but unregistered: uses the assignment
    world.routing.known_brokers = {3: elsewhere}
    assert world.leader.broker_id == 3


def test_replacement_of_a_broker_is_noticed() -> None:
    world = World(ME, 2, 3)
    world.know("d9", 5)
    second, third = (BrokerInfo(number, f"b{number}:5", directory_id="d9") for number in (2, 3))
    found = []
    for broker in (second, third):
        world.registry.members = msgspec.structs.replace(world.registry.members, brokers=(broker,))
        found.append(world.leader.broker_id)
    world.registry.members = msgspec.structs.replace(world.registry.members, brokers=())
    for broker in (second, third):
        world.routing.known_brokers = {broker.broker_id: broker}
        found.append(world.leader.broker_id)
    assert found == [2, 3, 2, 3]


def test_request_is_redirected_to_the_leader() -> None:
    world = World(2)
    world.gossip.say(2, ReplicaStatus.LEADING, 4)
    error = world.routing.routing_error("t", UUID, 0)
    assert isinstance(error, NotLeader)
    assert (error.broker_id, error.endpoint, error.leader_epoch) == (2, "b2:5", 4)


def test_locally_led_partition_that_is_not_open_yet_is_busy() -> None:
    world = World(ME)
    world.gossip.say(ME, ReplicaStatus.LEADING, 1)
    assert isinstance(world.routing.routing_error("t", UUID, 0), Busy)


@pytest.mark.parametrize(
    ("name", "uuid", "partition", "kind"),
    [
        ("other", b"", 0, UnknownTopic),
        ("t", b"x" * 16, 0, StaleTopic),
        ("t", UUID, 1, UnknownPartition),
        ("t", b"", -1, UnknownPartition),
        ("t", b"", 0, NotLeader),
    ],
)
def test_invalid_topic_or_partition_gets_a_specific_error(
    name: str, uuid: bytes, partition: int, kind: type[Exception]
) -> None:
    assert type(World(2).routing.routing_error(name, uuid, partition)) is kind


@pytest.mark.parametrize(
    ("state", "kind"),
    [(TopicState.CREATING, LeaderNotAvailable), (TopicState.DELETING, UnknownTopic)],
)
def test_topic_that_is_not_online_is_pending_or_unknown(
    state: TopicState, kind: type[Exception]
) -> None:
    assert type(World(2, state=state).routing.routing_error("t", UUID, 0)) is kind


@pytest.mark.parametrize("is_lost", [False, True])
def test_topic_is_not_reported_unknown_while_the_registry_is_down(
    is_lost: bool,
) -> None:
    world = World(2)
    world.away(is_lost=is_lost)
    error = world.routing.routing_error("made since", b"", 0)
    assert isinstance(error, RegistryUnavailable)
    assert error.retriable
    assert isinstance(world.routing.routing_error("t", b"", 0), NotLeader)  # a cached topic


def test_only_the_controller_accepts_admin_requests() -> None:
    world = World()
    error = world.routing.controller_error()
    assert isinstance(error, NotController)
    assert (error.broker_id, error.endpoint) == (2, "b2:5")
    world.registry.members = msgspec.structs.replace(world.registry.members, controller_id=ME)
    assert world.routing.controller_error() is None
    world.registry.members = msgspec.structs.replace(world.registry.members, controller_id=-1)
    no_controller = world.routing.controller_error()
    assert isinstance(no_controller, NotController)
    assert no_controller.broker_id == -1


@pytest.mark.parametrize(("is_lost", "kind"), [(False, RegistryUnavailable), (True, RegistryLost)])
def test_admin_requests_fail_without_the_registry(
    is_lost: bool,
    kind: type[Exception],
) -> None:
    world = World()
    world.away(is_lost=is_lost)
    error = world.routing.controller_error()
    assert type(error) is kind
    assert error is not None
    assert (error.cause, error.hint) == ("gone", "wait")


def test_sole_replica_on_a_replaced_disk_is_not_about_to_lead() -> None:
    world = World(2)
    world.gossip.say(2, ReplicaStatus.FOLLOWING)
    assert world.leader.broker_id == 2
    replaced = (BrokerInfo(2, "b2:5", directory_id="new"),)
    world.registry.members = msgspec.structs.replace(world.registry.members, brokers=replaced)
    assert isinstance(world.leader.error, LeaderNotAvailable)
