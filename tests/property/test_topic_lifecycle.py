"""Creating, growing and deleting topics while brokers die, lag and restart in any order.

Topics have one to three replicas. After the cluster has recovered:

- acknowledged creations and deletions hold;
- each topic is online with the requested replicas and their brokers' directory ids;
- every partition accepts records;
- no partition directory is left over.
"""

import random

from hypothesis import given, settings
from hypothesis import strategies as st

from ringlog.client.errors import BrokerError
from ringlog.client.protocol import messages as m
from ringlog.registry.model import TopicState
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, FakeReply, batch

BROKERS = 3
NAMES = ("a", "b")

ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(
            ["create", "delete", "grow", "kill", "start", "elect", "lag", "cut", "run", "time"]
        ),
        st.integers(0, 2**16),
    ),
    min_size=5,
    max_size=40,
)


class World:
    """A cluster under random actions, and the responses to its admin requests."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.cluster = ClusterBench(BROKERS, rng=self.rng)
        self.replies: list[tuple[str, str, FakeReply, int]] = []
        self.dead: set[int] = set()
        self.request_ids = 0
        self.factors: dict[bytes, int] = {}
        """The requested replication factors, by request id."""

    def act(self, action: str, number: int) -> None:
        """Perform an action if it is currently possible, and run a few events."""
        getattr(self, f"_{action}")(number)
        for _ in range(number % 7):
            self.cluster.step()

    def heal(self) -> None:
        """Restore all brokers and connections, and wait for the cluster to settle."""
        for pair in list(self.cluster.cut):
            one, other = sorted(pair)
            self.cluster.cut.discard(pair)
            if {one, other} <= self.cluster.brokers.keys():
                self.cluster.restore_link(one, other)
        for number in sorted(self.dead):
            self.cluster.start(number)
        self.dead.clear()
        for registry in self.cluster.registries.values():
            registry.is_lazy = False
            registry.catch_up()
        self.cluster.settle()
        self.cluster.advance(30_000)

    def _send(self, what: str, name: str, key: m.ApiKey, body: m.Message) -> None:
        bench = self._controller()
        if bench is not None and bench.started:
            self.replies.append((what, name, bench.send(key, body), len(self.replies)))

    def _create(self, number: int) -> None:
        name = NAMES[number % 2]
        self.request_ids += 1
        request_id = self.request_ids.to_bytes(16, "big")
        factor = self.factors[request_id] = 1 + number // 2 % 3
        body = m.CreateTopicRequest(name, 1 + number % 5, factor, {}, request_id, 600_000)
        self._send("create", name, m.ApiKey.CREATE_TOPIC, body)

    def _delete(self, number: int) -> None:
        name = NAMES[number % 2]
        body = m.DeleteTopicRequest(name, b"", 600_000)
        self._send("delete", name, m.ApiKey.DELETE_TOPIC, body)

    def _grow(self, number: int) -> None:
        name = NAMES[number % 2]
        body = m.AddPartitionsRequest(name, 2 + number % 6, 600_000)
        self._send("grow", name, m.ApiKey.ADD_PARTITIONS, body)

    def _kill(self, number: int) -> None:
        victim = 1 + number % BROKERS
        if victim not in self.dead and len(self.dead) < BROKERS - 1:
            self.dead.add(victim)
            self.cluster.kill(victim, expired=number % 3 != 0)

    def _start(self, number: int) -> None:
        if self.dead:
            back = sorted(self.dead)[number % len(self.dead)]
            self.cluster.expire(back)
            self.dead.discard(back)
            self.cluster.start(back)

    def _elect(self, number: int) -> None:
        registered = sorted(self.cluster.shared.brokers)
        if registered:
            self.cluster.elect(registered[number % len(registered)])

    def _lag(self, number: int) -> None:
        registries = self.cluster.registries
        registry = registries[sorted(registries)[number % len(registries)]]
        registry.is_lazy = not registry.is_lazy
        registry.catch_up()

    def _cut(self, number: int) -> None:
        one, other = [(1, 2), (1, 3), (2, 3)][number % 3]
        if not {one, other} <= self.cluster.brokers.keys():
            return
        if frozenset((one, other)) in self.cluster.cut:
            self.cluster.restore_link(one, other)
        else:
            self.cluster.cut_link(one, other)

    def _run(self, number: int) -> None:
        for _ in range(number % 60):
            self.cluster.step()

    def _time(self, number: int) -> None:
        self.cluster.advance(number % 3000)

    def _controller(self) -> Bench | None:
        return self.cluster.brokers.get(self.cluster.shared.controller_id)


@settings(deadline=None)
@given(actions=ACTIONS, seed=st.integers(0, 2**32))
def test_topics_end_up_fully_created_or_fully_deleted(
    actions: list[tuple[str, int]], seed: int
) -> None:
    world = World(seed)
    for action, number in actions:
        world.act(action, number)
    world.heal()
    cluster = world.cluster
    state = cluster.shared.state
    assert state.deleted == {}
    for topic in state.topics.values():
        assert topic.state is TopicState.ONLINE, topic
        assert not any(row.creating for row in topic.partitions)
        for row in topic.partitions:
            assert len(row.replicas) == world.factors[topic.request_id]
            assert row.directories == tuple(f"directory-uuid-{n}" for n in row.replicas)
        for number, leader in enumerate(_leaders(cluster, topic.name)):
            bench = cluster.brokers[leader]
            reply = bench.send_produce(batch(), topic=topic.name, partition=number)
            cluster.advance(2000)  # the first append after an outage may be resent
            assert reply.result(m.ProduceResponse).results[0].error is None
    _check_directories(cluster)
    _check_promises(world)


def _leaders(cluster: ClusterBench, name: str) -> list[int]:
    body = m.MetadataRequest([name])
    reply = cluster.controller.send(m.ApiKey.METADATA, body)
    cluster.settle()
    (topic,) = reply.result(m.MetadataResponse).topics
    return [row.leader for row in topic.partitions]


def _check_directories(cluster: ClusterBench) -> None:
    """Assert that each broker has exactly the directories of its own partitions."""
    for broker_id, bench in cluster.brokers.items():
        expected = {
            f"{topic.name}-{number}"
            for topic in cluster.shared.state.topics.values()
            for number, row in enumerate(topic.partitions)
            if broker_id in row.replicas
        }
        names = bench.disk.directory().names()
        assert {name for name in names if name.rpartition("-")[2].isdigit()} == expected


def _check_promises(world: World) -> None:
    """Assert that the last create or delete of each name took effect if it was acknowledged."""
    topics = world.cluster.shared.state.topics
    for name in NAMES:
        asked = [row for row in world.replies if row[1] == name and row[0] != "grow"]
        if not asked:
            assert name not in topics
            continue
        what, _, reply, _ = asked[-1]
        if reply.body is None:
            continue
        assert (name in topics) == (what == "create")
        if isinstance(reply.body, m.CreateTopicResponse):
            assert topics[name].topic_uuid == reply.body.topic_uuid


def test_harness_creates_a_topic_without_faults() -> None:
    world = World(1)
    world.act("create", 8)
    world.heal()
    reply = world.replies[0][2]
    assert isinstance(reply.body, m.CreateTopicResponse | BrokerError)
    assert "a" in world.cluster.shared.state.topics
