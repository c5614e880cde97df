"""PrepareGroup requests: creation and ownership of `__groups` and dead-letter topics."""

import random

import pytest
from msgspec.structs import replace

from ringlog.broker.groups.internal_topics import (
    HEADER_ALLOWANCE_BYTES,
    can_auto_create,
    check_group_id,
    dead_letter_name,
    reject_internal_name,
    required_topics,
)
from ringlog.broker.groups.state.settings import AUTO
from ringlog.client.errors import (
    BrokerError,
    DeadLetterTopicTaken,
    InvalidConfig,
    InvalidGroup,
    InvalidReplicationFactor,
    InvalidRequest,
    InvalidTopicName,
    LimitExceeded,
    NotController,
    RequestTimedOut,
    StaleTopic,
    UnknownTopic,
)
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.groups import GROUP_PARTITIONS, GROUPS_TOPIC, PrepareGroupRequest
from ringlog.client.protocol.owned_topics import DEAD_LETTER_OF, dead_letter_owner
from ringlog.registry.model import TopicInfo, TopicState
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, FakeReply, batch

TIMEOUT_MS = 10_000


@pytest.fixture
def bench() -> Bench:
    return Bench()


def send(
    bench: Bench,
    *topics: str,
    group_id: str = "g",
    dead_letters: str = "auto",
    timeout_ms: int = TIMEOUT_MS,
) -> FakeReply:
    body = g.PrepareGroupRequest(group_id, list(topics), dead_letters, timeout_ms)
    return bench.send(m.ApiKey.PREPARE_GROUP, body)


def prepare(
    bench: Bench, *topics: str, group_id: str = "g", dead_letters: str = "auto"
) -> list[str]:
    reply = send(bench, *topics, group_id=group_id, dead_letters=dead_letters)
    bench.settle()
    return reply.result(g.PrepareGroupResponse).dead_letter_topics


def topics(bench: Bench) -> dict[str, TopicInfo]:
    return bench.registry.view().topics


# -- names ---------------------------------------------------------------------------------


@pytest.mark.parametrize("group_id", ["billing", "a.b-c_d", "x" * 249])
def test_group_ids_use_the_same_characters_as_topic_names(group_id: str) -> None:
    check_group_id(group_id)


@pytest.mark.parametrize("group_id", ["", ".", "..", "a b", "a/b", "ä", "x" * 250, "a\n"])
def test_invalid_group_ids_are_rejected(group_id: str) -> None:
    with pytest.raises(InvalidGroup, match="is not a valid group id"):
        check_group_id(group_id)


def test_dead_letter_topic_has_the_default_or_configured_name() -> None:
    assert dead_letter_name("auto", "orders", "billing") == "orders.billing.dlq"
    assert dead_letter_name("bad-orders", "orders", "billing") == "bad-orders"
    assert dead_letter_name("", "orders", "billing") == ""


@pytest.mark.parametrize(
    ("setting", "topic"),
    [("__groups", "t"), ("t", "t"), ("a b", "t"), ("auto", "t" * 244), ("x" * 250, "t")],
)
def test_invalid_dead_letter_topic_names_are_rejected(setting: str, topic: str) -> None:
    with pytest.raises(InvalidGroup):
        dead_letter_name(setting, topic, "g")


def test_longest_valid_name_is_accepted() -> None:
    assert len(dead_letter_name("auto", "t" * 243, "g")) == 249


def test_internal_names_are_reserved() -> None:
    reject_internal_name("orders.g.dlq")
    with pytest.raises(InvalidTopicName):
        reject_internal_name(GROUPS_TOPIC)
    assert can_auto_create("orders")
    assert not can_auto_create(GROUPS_TOPIC)
    assert not can_auto_create("orders.g.dlq")


# -- creation ------------------------------------------------------------------------------


def test_groups_topic_is_created_once(bench: Bench) -> None:
    assert prepare(bench) == []
    made = topics(bench)[GROUPS_TOPIC]
    assert made.state is TopicState.ONLINE
    assert len(made.partitions) == GROUP_PARTITIONS
    described = bench.describe(GROUPS_TOPIC)
    assert described.config["retention.ms"] == described.config["retention.bytes"] == "-1"
    assert prepare(bench) == []
    assert topics(bench) == {GROUPS_TOPIC: made}


def test_dead_letter_topic_mirrors_its_source_and_has_an_owner(bench: Bench) -> None:
    uuid = bench.create("orders", 3, max_message_bytes="20000", retention_ms="5000")
    assert prepare(bench, "orders", group_id="billing") == ["orders.billing.dlq"]
    described = bench.describe("orders.billing.dlq")
    assert len(described.partitions) == 3
    assert described.config["retention.ms"] == described.config["retention.bytes"] == "-1"
    assert described.config["max.message.bytes"] == str(20_000 + HEADER_ALLOWANCE_BYTES)
    assert described.config["ringlog.dead_letter_of"] == f"{uuid.hex()}:billing"
    assert topics(bench)["orders.billing.dlq"].config[DEAD_LETTER_OF] == dead_letter_owner(
        uuid, "billing"
    )
    assert bench.produce(batch(), topic="orders.billing.dlq", partition=2) == [0]


def test_dead_letter_batch_limit_never_exceeds_the_frame_size() -> None:
    bench = Bench(max_message_bytes=100_000)
    bench.create(max_message_bytes="90000")
    prepare(bench, "t")
    assert bench.describe("t.g.dlq").config["max.message.bytes"] == "100000"


def test_in_memory_topic_gets_a_durable_dead_letter_topic(bench: Bench) -> None:
    bench.create(storage="memory")
    prepare(bench, "t")
    assert bench.describe("t.g.dlq").config["storage"] == "wal"


def test_repeated_request_creates_nothing_even_after_a_restart(bench: Bench) -> None:
    bench.create("a")
    bench.create("b", 2)
    assert prepare(bench, "a", "b") == ["a.g.dlq", "b.g.dlq"]
    made = topics(bench)
    assert prepare(bench, "b", "a", "b") == ["b.g.dlq", "a.g.dlq", "b.g.dlq"]
    bench = bench.restarted()
    assert prepare(bench, "a") == ["a.g.dlq"]
    assert topics(bench) == made
    assert topics(bench)["a.g.dlq"].config[DEAD_LETTER_OF].endswith(":g")


def test_concurrent_requests_get_the_same_topics(bench: Bench) -> None:
    bench.create()
    replies = [send(bench, "t") for _ in range(3)]
    bench.settle()
    for reply in replies:
        assert reply.result(g.PrepareGroupResponse).dead_letter_topics == ["t.g.dlq"]
    assert set(topics(bench)) == {"t", "t.g.dlq", GROUPS_TOPIC}


def test_response_waits_until_all_topics_are_online(bench: Bench) -> None:
    bench.create()
    reply = send(bench, "t")
    while not reply.done:
        assert bench.has_ready_work
        bench.step()
    states = {topic.state for topic in topics(bench).values()}
    assert states == {TopicState.ONLINE}
    assert len(topics(bench)) == 3


def test_no_topic_is_created_when_dead_letters_are_disabled(bench: Bench) -> None:
    bench.create()
    assert prepare(bench, "t", dead_letters="") == [""]
    assert set(topics(bench)) == {"t", GROUPS_TOPIC}


def test_configured_dead_letter_topic_name_is_used(bench: Bench) -> None:
    bench.create()
    assert prepare(bench, "t", dead_letters="letters") == ["letters"]
    assert topics(bench)["letters"].config[DEAD_LETTER_OF].endswith(":g")


def test_dead_letter_topic_grows_with_its_source(bench: Bench) -> None:
    bench.create(partitions=2)
    prepare(bench, "t")
    bench.request(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest("t", 5, TIMEOUT_MS), m.Done)
    prepare(bench, "t")
    assert len(topics(bench)["t.g.dlq"].partitions) == 5
    assert bench.produce(batch(), topic="t.g.dlq", partition=4) == [0]


# -- rejections ----------------------------------------------------------------------------


def refused(
    bench: Bench, *names: str, group_id: str = "g", dead_letters: str = "auto"
) -> BrokerError:
    """Return the request's error, checking that no topic was created."""
    before = topics(bench)
    with pytest.raises(BrokerError) as refusal:
        prepare(bench, *names, group_id=group_id, dead_letters=dead_letters)
    assert topics(bench) == before
    return refusal.value


def test_unknown_topics_and_invalid_groups_are_rejected(bench: Bench) -> None:
    bench.create()
    assert isinstance(refused(bench, "t", "nope"), UnknownTopic)
    assert isinstance(refused(bench, "t", group_id="a b"), InvalidGroup)
    assert isinstance(refused(bench, "t", dead_letters="t"), InvalidGroup)
    assert isinstance(refused(bench, GROUPS_TOPIC), InvalidGroup)


def test_overlong_dead_letter_topic_name_is_rejected_with_its_length(bench: Bench) -> None:
    bench.create("t" * 240)
    error = refused(bench, "t" * 240, group_id="billing")
    assert isinstance(error, InvalidGroup)
    assert "252 characters" in error.cause
    assert "dead_letter_topic" in error.hint


def test_dead_letter_topic_cannot_have_its_own(bench: Bench) -> None:
    bench.create()
    prepare(bench, "t")
    error = refused(bench, "t.g.dlq", group_id="h")
    assert isinstance(error, InvalidGroup)
    assert "dead_letter_topic=None" in error.hint
    assert prepare(bench, "t.g.dlq", group_id="h", dead_letters="") == [""]


def test_ordinary_topic_is_never_used_for_dead_letters(bench: Bench) -> None:
    bench.create()
    bench.create("t.g.dlq")
    error = refused(bench, "t")
    assert isinstance(error, DeadLetterTopicTaken)
    assert "is not a dead-letter topic" in error.cause


def test_dead_letter_topic_of_another_owner_is_never_used(bench: Bench) -> None:
    bench.create()
    bench.create("u")
    prepare(bench, "t", dead_letters="letters")
    for names, group_id in ((("u",), "g"), (("t",), "h")):
        error = refused(bench, *names, group_id=group_id, dead_letters="letters")
        assert isinstance(error, DeadLetterTopicTaken)
        assert f"of group '{group_id}' and topic '{names[0]}' would go to 'letters'" in error.cause
        assert "holds the dead letters of group 'g' and topic 't'" in error.cause


def test_dead_letter_topic_of_a_deleted_topic_passes_only_to_the_same_group(bench: Bench) -> None:
    bench.create()
    prepare(bench, "t", dead_letters="letters")
    before = topics(bench)["letters"]
    bench.delete("t")
    topic_uuid = bench.create("t", 3)
    error = refused(bench, "t", group_id="h", dead_letters="letters")
    assert isinstance(error, DeadLetterTopicTaken)
    for _ in range(2):
        assert prepare(bench, "t", dead_letters="letters") == ["letters"]
    after = topics(bench)["letters"]
    assert (after.topic_uuid, len(after.partitions)) == (before.topic_uuid, 3)
    assert after.config[DEAD_LETTER_OF] == f"{topic_uuid.hex()}:g"


def test_colliding_name_counts_as_taken(bench: Bench) -> None:
    bench.create()
    prepare(bench, "t", group_id="a.b")
    assert isinstance(refused(bench, "t", group_id="a_b"), DeadLetterTopicTaken)


def test_two_topics_cannot_share_a_dead_letter_topic(bench: Bench) -> None:
    bench.create("a")
    bench.create("b")
    error = refused(bench, "a", "b", dead_letters="letters")
    assert isinstance(error, InvalidGroup)
    assert "several topics" in error.cause


def test_users_cannot_set_the_dead_letter_owner(bench: Bench) -> None:
    mine = m.CreateTopicRequest("u", 1, -1, {"ringlog.dead_letter_of": "x"}, b"", TIMEOUT_MS)
    with pytest.raises(InvalidConfig, match="no topic setting"):
        bench.request(m.ApiKey.CREATE_TOPIC, mine, m.CreateTopicResponse)
    bench.create()
    prepare(bench, "t")
    body = m.AlterTopicRequest("t.g.dlq", {"ringlog.dead_letter_of": None}, TIMEOUT_MS)
    with pytest.raises(InvalidConfig, match="no topic setting"):
        bench.request(m.ApiKey.ALTER_TOPIC, body, m.Done)
    # Changing the topic's other settings keeps the owner.
    bench.alter("t.g.dlq", segment_bytes="20000")
    assert topics(bench)["t.g.dlq"].config[DEAD_LETTER_OF].endswith(":g")


def test_topic_being_deleted_gives_a_retriable_error(bench: Bench) -> None:
    bench.create()
    prepare(bench, "t")
    bench.hold_flushes = bench.hold_calls = True
    bench.registry.mark_deleting("t.g.dlq", b"")
    with pytest.raises(StaleTopic, match="being deleted"):
        send(bench, "t").result(g.PrepareGroupResponse)


def test_topic_limits_apply_to_dead_letter_topics_but_not_the_groups_topic() -> None:
    bench = Bench(max_topics=1, max_partitions=3)
    bench.create(partitions=2)
    assert isinstance(_error(bench, "t"), LimitExceeded)
    assert prepare(bench, "t", dead_letters="") == [""]


def _error(bench: Bench, *names: str) -> BrokerError:
    with pytest.raises(BrokerError) as refusal:
        prepare(bench, *names)
    return refusal.value


def test_timeout_reports_an_unknown_outcome(bench: Bench) -> None:
    bench.hold_calls = True
    reply = send(bench, timeout_ms=50)
    bench.advance(50)
    with pytest.raises(RequestTimedOut, match="outcome is unknown"):
        reply.result(g.PrepareGroupResponse)
    bench.hold_calls = False
    bench.settle()
    assert GROUPS_TOPIC in topics(bench)
    assert prepare(bench) == []


# -- client access -------------------------------------------------------------------------


def test_groups_topic_is_read_only_for_clients(bench: Bench) -> None:
    prepare(bench)
    uuid = topics(bench)[GROUPS_TOPIC].topic_uuid
    assert bench.fetch(topic=GROUPS_TOPIC) == []
    with pytest.raises(InvalidTopicName, match="reserved for internal topics"):
        bench.produce(batch(), topic=GROUPS_TOPIC, uuid=uuid)
    with pytest.raises(InvalidTopicName):
        bench.delete_records(0, topic=GROUPS_TOPIC)
    with pytest.raises(InvalidTopicName):
        bench.delete(GROUPS_TOPIC, uuid)
    with pytest.raises(InvalidTopicName):
        bench.alter(GROUPS_TOPIC, retention_ms="1")
    with pytest.raises(InvalidTopicName):
        bench.request(
            m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(GROUPS_TOPIC, 32, 100), m.Done
        )
    with pytest.raises(InvalidTopicName):
        bench.create("__Groups")
    assert bench.partition(GROUPS_TOPIC).log.end.offset == 0


def test_topic_listing_hides_the_groups_topic_and_marks_dead_letter_topics(bench: Bench) -> None:
    bench.create()
    prepare(bench, "t")
    answer = bench.request(m.ApiKey.METADATA, m.MetadataRequest(None), m.MetadataResponse)
    assert {topic.name for topic in answer.topics} == {"t", "t.g.dlq"}
    named = bench.request(m.ApiKey.METADATA, m.MetadataRequest([GROUPS_TOPIC]), m.MetadataResponse)
    assert len(named.topics[0].partitions) == GROUP_PARTITIONS


def test_internal_and_dead_letter_topics_are_not_auto_created() -> None:
    bench = Bench(auto_create_topics=True)
    body = m.MetadataRequest([GROUPS_TOPIC, "t.g.dlq", "t"])
    found = bench.request(m.ApiKey.METADATA, body, m.MetadataResponse).topics
    errors = [topic.error.code if topic.error else 0 for topic in found]
    assert errors == [UnknownTopic.error_code, UnknownTopic.error_code, 0]
    assert prepare(bench, "t") == ["t.g.dlq"]


# -- a cluster -----------------------------------------------------------------------------


def ask_cluster(cluster: ClusterBench, at: Bench, *names: str) -> list[str]:
    reply = send(at, *names)
    for _ in range(100):
        if reply.done:
            break
        cluster.advance(100)
    return reply.result(g.PrepareGroupResponse).dead_letter_topics


def create(cluster: ClusterBench, name: str, partitions: int, factor: int) -> None:
    body = m.CreateTopicRequest(name, partitions, factor, {}, b"", TIMEOUT_MS)
    reply = cluster.controller.send(m.ApiKey.CREATE_TOPIC, body)
    cluster.advance(3000)
    reply.result(m.CreateTopicResponse)


def test_controller_creates_the_topics_with_suitable_replication() -> None:
    cluster = ClusterBench(3, rng=random.Random(5))
    create(cluster, "t", 4, 2)
    assert ask_cluster(cluster, cluster.controller, "t") == ["t.g.dlq"]
    assert {len(row.replicas) for row in cluster.topic(GROUPS_TOPIC).partitions} == {3}
    dead_letter_topic = cluster.topic("t.g.dlq").partitions
    assert [len(row.replicas) for row in dead_letter_topic] == [2] * 4
    # Every broker knows every partition's leader by the time of the response.
    for bench in cluster.brokers.values():
        metadata = m.MetadataRequest([GROUPS_TOPIC, "t.g.dlq"])
        reply = bench.send(m.ApiKey.METADATA, metadata)
        for topic in reply.result(m.MetadataResponse).topics:
            assert all(row.error is None for row in topic.partitions)
    assert ask_cluster(cluster, cluster.controller, "t") == ["t.g.dlq"]


def test_two_brokers_get_two_replicas() -> None:
    cluster = ClusterBench(2)
    ask_cluster(cluster, cluster.controller)
    assert {len(row.replicas) for row in cluster.topic(GROUPS_TOPIC).partitions} == {2}


def test_non_controller_redirects_to_the_controller() -> None:
    cluster = ClusterBench(2)
    other = next(b for b in cluster.brokers.values() if b is not cluster.controller)
    with pytest.raises(NotController) as refusal:
        ask_cluster(cluster, other)
    assert refusal.value.broker_id == cluster.shared.controller_id
    assert GROUPS_TOPIC not in cluster.shared.state.topics


def test_broker_outage_neither_blocks_new_topics_nor_lowers_their_replication() -> None:
    cluster = ClusterBench(3)
    create(cluster, "t", 1, 3)
    cluster.kill(3)
    assert ask_cluster(cluster, cluster.controller, "t") == ["t.g.dlq"]
    for name in (GROUPS_TOPIC, "t.g.dlq"):
        assert {len(row.replicas) for row in cluster.topic(name).partitions} == {3}
    cluster.kill(2)
    reply = send(cluster.controller, "t", group_id="new")
    cluster.advance(3000)
    with pytest.raises(InvalidReplicationFactor, match=r"only 1 is up \(down: 2, 3") as caught:
        reply.result(g.PrepareGroupResponse)
    assert caught.value.hint == "start 1 more; ringlog cluster brokers shows which are up"


def test_negative_timeout_is_rejected(bench: Bench) -> None:
    with pytest.raises(InvalidRequest):
        send(bench, timeout_ms=-1).result(g.PrepareGroupResponse)


def test_a_group_can_have_as_many_topics_as_the_cluster() -> None:
    bench = Bench()
    bench.create("t", 1)
    template = bench.registry.view().topics["t"]
    topics = {
        f"t{n}": replace(template, name=f"t{n}", topic_uuid=n.to_bytes(16)) for n in range(10_000)
    }
    request = PrepareGroupRequest("audit", list(topics), AUTO, 0)
    _, names = required_topics(request, topics, max_batch_bytes=1 << 20)
    assert names == [f"{name}.audit.dlq" for name in topics]
