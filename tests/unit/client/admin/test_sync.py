"""`Admin` against a scripted broker: the requests that it sends and how it retries."""

import contextlib
from collections.abc import Iterator

import msgspec
import pytest

from ringlog.client import BatchProducer, Consumer
from ringlog.client.admin.sync import Admin
from ringlog.client.errors import (
    DeadlineExceeded,
    InvalidArgument,
    InvalidPartitions,
    LeaderNotAvailable,
    NoBrokerReachable,
    TopicExists,
    UnknownTopic,
)
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import (
    AddPartitionsRequest,
    AlterTopicRequest,
    ApiKey,
    CreateTopicRequest,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DeleteTopicRequest,
    DescribeBrokerResponse,
    DescribeTopicResponse,
    Done,
    MetadataRequest,
    PartitionDescription,
    TransferLeaderRequest,
)
from tests.fixtures.waiting import until
from tests.unit.client.scripted_broker import ScriptedBroker


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    with ScriptedBroker({"t": 3, "a": 1}) as running:
        yield running


@pytest.fixture
def admin(broker: ScriptedBroker) -> Iterator[Admin]:
    with Admin(broker.address, request_timeout_ms=5_000) as running:
        yield running


def test_create_topic_sends_string_settings_and_the_default_replication_factor(
    broker: ScriptedBroker, admin: Admin
) -> None:
    config = {"retention.ms": 5, "a": "x", "preallocate": True, "ratio": 0.5}
    created = admin.create_topic("new", partitions=2, config=config)
    assert (created.name, created.topic_uuid, created.partitions) == ("new", b"u" * 16, 2)
    assert (created.replication_factor, created.warnings) == (2, ("fragile",))
    body = broker.bodies[-1]
    assert isinstance(body, CreateTopicRequest)
    assert body.replication_factor == -1
    assert body.config == {"retention.ms": "5", "a": "x", "preallocate": "true", "ratio": "0.5"}
    assert len(body.request_id) == 16


def test_timeout_grows_with_the_partition_count(broker: ScriptedBroker, admin: Admin) -> None:
    admin.create_topic("one")
    admin.create_topic("many", partitions=2_000)
    bodies = [body for body in broker.bodies if isinstance(body, CreateTopicRequest)]
    assert [body.timeout_ms for body in bodies] == [5_050, 105_000]
    admin.add_partitions("t", 1_000)
    (body,) = (one for one in broker.bodies if isinstance(one, AddPartitionsRequest))
    assert body.timeout_ms == 55_000


def test_create_topic_retry_has_the_same_request_id(broker: ScriptedBroker, admin: Admin) -> None:
    def drop_connections(request: RequestHeader, count: int) -> object:
        first = request.api_key == ApiKey.CREATE_TOPIC and count == 0
        return "disconnect" if first else None

    broker.script = drop_connections
    admin.create_topic("new")
    ids = [one.request_id for one in broker.bodies if isinstance(one, CreateTopicRequest)]
    assert len(ids) == 2
    assert ids[0] == ids[1]


def test_broker_errors_include_cause_and_hint(broker: ScriptedBroker, admin: Admin) -> None:
    broker.script = lambda request, _: (
        TopicExists("topic 't' exists", hint="choose another name")
        if request.api_key == ApiKey.CREATE_TOPIC
        else None
    )
    with pytest.raises(TopicExists) as caught:
        admin.create_topic("t")
    assert (caught.value.cause, caught.value.hint) == ("topic 't' exists", "choose another name")
    assert caught.value.code == "TOPIC_EXISTS"


def test_list_topics_and_describe_cluster(broker: ScriptedBroker, admin: Admin) -> None:
    assert admin.list_topics() == ["a", "t"]
    cluster = admin.describe_cluster()
    assert (cluster.cluster_id, cluster.controller) == ("cluster", 1)
    assert [row.endpoint for row in cluster.brokers] == [broker.address]


def test_describe_topic(broker: ScriptedBroker, admin: Admin) -> None:
    row = PartitionDescription(
        *(0, -1, 4, [1], 5, 6, 7, 800),
        error=UnknownTopic("no leader").info(),
        conditions=("starting",),
    )
    found = DescribeTopicResponse("t", b"u", "online", 1, {"a": "b"}, ["a"], [row], ("weak",))
    broker.script = lambda request, _: found if request.api_key == ApiKey.DESCRIBE_TOPIC else None
    topic = admin.describe_topic("t")
    assert (topic.state, dict(topic.config), topic.overrides) == ("online", {"a": "b"}, ("a",))
    (partition,) = topic.partitions
    assert (partition.log_start, partition.high_watermark, partition.log_end) == (5, 6, 7)
    assert isinstance(partition.error, UnknownTopic)
    assert (partition.replicas, partition.conditions) == ((1,), ("starting",))
    assert topic.warnings == ("weak",)
    with pytest.raises(AttributeError):
        topic.name = "x"  # type: ignore[misc]  # frozen


def test_alter_topic_with_none_resets_to_the_default(broker: ScriptedBroker, admin: Admin) -> None:
    admin.alter_topic("t", {"a": 5, "b": None}, accept_loss=True)
    assert isinstance(broker.bodies[-1], AlterTopicRequest)
    assert broker.bodies[-1].config == {"a": "5", "b": None}


def test_delete_topic_sends_the_topic_uuid_it_looked_up(
    broker: ScriptedBroker, admin: Admin
) -> None:
    admin.delete_topic("t")
    assert isinstance(broker.bodies[-1], DeleteTopicRequest)
    assert broker.bodies[-1].topic_uuid == b"u" * 16
    with pytest.raises(UnknownTopic):
        admin.delete_topic("unheard-of")


def test_delete_topic_succeeds_after_a_lost_response(broker: ScriptedBroker, admin: Admin) -> None:
    def script(request: RequestHeader, count: int) -> object:
        if request.api_key != ApiKey.DELETE_TOPIC:
            return None
        return "disconnect" if count == 0 else UnknownTopic("no such topic")

    broker.script = script
    admin.delete_topic("t")
    with pytest.raises(UnknownTopic):
        admin.delete_topic("t")


@pytest.mark.parametrize("lost", [True, False])
def test_add_partitions_after_a_lost_response(
    broker: ScriptedBroker, admin: Admin, lost: bool
) -> None:
    def script(request: RequestHeader, count: int) -> object:
        if request.api_key != ApiKey.ADD_PARTITIONS:
            return None
        return "disconnect" if count == 0 and lost else InvalidPartitions("it has 3")

    broker.script = script
    if lost:
        admin.add_partitions("t", 3)
        assert isinstance(broker.bodies[-2], AddPartitionsRequest)
    else:
        with pytest.raises(InvalidPartitions):
            admin.add_partitions("t", 3)


def test_delete_records_goes_to_the_leader(broker: ScriptedBroker, admin: Admin) -> None:
    broker.script = lambda request, _: (
        DeleteRecordsResponse(12) if request.api_key == ApiKey.DELETE_RECORDS else None
    )
    assert admin.delete_records("t", 2, 12) == 12
    assert isinstance(broker.bodies[-1], DeleteRecordsRequest)
    assert (broker.bodies[-1].partition, broker.bodies[-1].before_offset) == (2, 12)


def test_transfer_leader_goes_to_the_leader(broker: ScriptedBroker, admin: Admin) -> None:
    broker.script = lambda request, _: Done() if request.api_key == ApiKey.TRANSFER_LEADER else None
    admin.transfer_leader("t", 2, 5)
    body = TransferLeaderRequest("t", b"u" * 16, 2, 5, 5_000)
    assert broker.bodies[-1] == body


def test_describe_broker_by_address_and_by_id(broker: ScriptedBroker, admin: Admin) -> None:
    facts = DescribeBrokerResponse(
        1, "0.1.0", "c", 9, 0, 0, "l", "a", "/d", 1, 1, 1, 1, "majority", 0, [], []
    )
    broker.script = lambda request, _: facts if request.api_key == ApiKey.DESCRIBE_BROKER else None
    assert admin.describe_broker(broker.address) == facts
    assert admin.describe_broker(1) == facts


def test_describe_broker_explains_an_unreachable_address(admin: Admin) -> None:
    with pytest.raises(NoBrokerReachable, match="refused"):
        admin.describe_broker("127.0.0.1:1")


def test_change_without_a_response_has_an_unknown_outcome(broker: ScriptedBroker) -> None:
    broker.script = lambda request, _: "drop" if request.api_key == ApiKey.CREATE_TOPIC else None
    admin = Admin(broker.address, request_timeout_ms=200)

    def is_connected():  # a request that is never sent has a known outcome
        with contextlib.suppress(DeadlineExceeded):
            return admin.list_topics() is not None
        return False

    until(is_connected)
    with admin, pytest.raises(DeadlineExceeded, match="may have been carried out"):
        admin.create_topic("new")


@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("create_topic", ("", 1)),
        ("create_topic", (5, 1)),
        ("create_topic", ("t", 0)),
        ("create_topic", ("t", True)),
        ("create_topic", ("t", 1, 0)),
        ("create_topic", ("t", 1, None, {"a": object()})),
        ("create_topic", ("t", 1, None, {5: "a"})),
        ("alter_topic", ("t", {"a": []})),
        ("delete_topic", ("",)),
        ("add_partitions", ("t", 0)),
        ("delete_records", ("t", -1, 0)),
        ("delete_records", ("t", 0, -2)),
        ("transfer_leader", ("t", -1, 0)),
        ("transfer_leader", ("t", 0, -1)),
        ("describe_broker", ("nonsense",)),
    ],
)
def test_bad_arguments_never_reach_a_broker(name: str, args: tuple[object, ...]) -> None:
    with Admin("127.0.0.1:1") as admin, pytest.raises(InvalidArgument):
        getattr(admin, name)(*args)


def test_bad_addresses_are_rejected_immediately() -> None:
    with pytest.raises(InvalidArgument):
        Admin("tcp://127.0.0.1:1")


@pytest.mark.parametrize("config", [{"\udcff": "1"}, {"retention.ms": "\udcff"}])
def test_setting_with_invalid_unicode_is_rejected(config: dict[str, object]) -> None:
    with Admin("127.0.0.1:1") as admin:
        with pytest.raises(InvalidArgument, match="Unicode"):
            admin.create_topic("t", config=config)
        with pytest.raises(InvalidArgument, match="Unicode"):
            admin.alter_topic("t", config)


def test_garbage_collected_admin_stops_its_thread_and_warns(broker: ScriptedBroker) -> None:
    admin = Admin(broker.address)
    admin.list_topics()
    thread = admin._client._thread
    assert thread is not None
    with pytest.warns(ResourceWarning, match="not closed"):
        del admin
    thread.join(30)
    assert not thread.is_alive()


@pytest.mark.parametrize("call", ["send", "subscribe", "reset"])
def test_clients_retry_metadata_while_a_topic_is_being_created(
    broker: ScriptedBroker, admin: Admin, call: str
) -> None:
    refused: list[MetadataRequest] = []

    def script(request: RequestHeader, _count: int) -> object:
        if request.api_key != ApiKey.METADATA or len(refused) == 2:
            return None
        body = msgspec.msgpack.decode(request.body, type=MetadataRequest)
        if not body.for_use:
            return None
        refused.append(body)
        return LeaderNotAvailable("the topic is still being created")

    broker.script = script
    if call == "send":
        with BatchProducer(broker.address) as producer:
            producer.send("t", b"")
    elif call == "subscribe":
        Consumer("t", bootstrap_servers=broker.address).close()
    else:
        admin._run(admin._calls._require_topic("t"))
    assert [one.topics for one in refused] == [["t"], ["t"]]
