"""`AsyncAdmin` against a scripted broker. The operations are tested in `../admin/`."""

import asyncio
from collections.abc import Iterator

import pytest

from ringlog.client.admin.operations import AdminCalls
from ringlog.client.aio.admin import AsyncAdmin
from ringlog.client.errors import ClientClosed, InvalidArgument, TopicExists, UnknownTopic
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import (
    ApiKey,
    CreateTopicRequest,
    DeleteRecordsResponse,
    DescribeBrokerResponse,
    DescribeTopicResponse,
    PartitionDescription,
)
from ringlog.client.protocol.retention import CheckAlterationResponse
from tests.fixtures.looped import looped
from tests.unit.client.scripted_broker import ScriptedBroker
from tests.unit.client.scripted_cluster import ScriptedCluster


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    with ScriptedBroker({"t": 3, "a": 1}) as running:
        yield running


@looped
async def test_topic_operations(broker: ScriptedBroker) -> None:
    row = PartitionDescription(*(0, 1, 4, [1], 5, 6, 7, 800))
    found = DescribeTopicResponse("t", b"u", "online", 1, {"a": "b"}, ["a"], [row])

    def script(request: RequestHeader, _count: int) -> object:
        match request.api_key:
            case ApiKey.DESCRIBE_TOPIC:
                return found
            case ApiKey.DELETE_RECORDS:
                return DeleteRecordsResponse(4)
            case ApiKey.CHECK_ALTERATION:
                return CheckAlterationResponse({}, [])
            case _:
                return None

    broker.script = script
    async with AsyncAdmin(broker.address) as admin:
        created = await admin.create_topic("new", 2, None, {"retention.ms": 5})
        assert (created.name, created.partitions, created.warnings) == ("new", 2, ("fragile",))
        body = broker.bodies[-1]
        assert isinstance(body, CreateTopicRequest)
        assert body.config == {"retention.ms": "5"}
        assert await admin.list_topics() == ["a", "t"]
        assert (await admin.describe_topic("t")).partitions[0].size_bytes == 800
        await admin.alter_topic("t", {"a": None})
        await admin.add_partitions("t", 4)
        assert await admin.delete_records("t", 0, -1) == 4
        await admin.transfer_leader("t", 0, 1)
        await admin.delete_topic("t")
        with pytest.raises(UnknownTopic):
            await admin.delete_topic("nope")
        with pytest.raises(InvalidArgument):
            await admin.create_topic("t", partitions=0)
        cluster = await admin.describe_cluster()
        assert [one.endpoint for one in cluster.brokers] == [broker.address]


@looped
async def test_broker_errors_are_raised(broker: ScriptedBroker) -> None:
    broker.script = lambda request, _: (
        TopicExists("topic 't' exists", hint="choose another name")
        if request.api_key == ApiKey.CREATE_TOPIC
        else None
    )
    async with AsyncAdmin(broker.address) as admin:
        with pytest.raises(TopicExists) as caught:
            await admin.create_topic("t")
    assert caught.value.hint == "choose another name"


@looped
async def test_describe_topic_queries_leaders_in_parallel() -> None:
    cluster = ScriptedCluster()
    async with AsyncAdmin(cluster.brokers[1].address, request_timeout_ms=3_000) as admin:
        topic = await admin.describe_topic("t")
    assert [row.size_bytes for row in topic.partitions] == [100, 200, 300, 200]
    assert cluster.asked(ApiKey.DESCRIBE_TOPIC) == {1: 1, 2: 1, 3: 1}
    cluster.close()


@looped
async def test_cancelled_call_does_not_affect_other_calls(broker: ScriptedBroker) -> None:
    broker.script = lambda request, _: "drop" if request.api_key == ApiKey.CREATE_TOPIC else None
    async with AsyncAdmin(broker.address, request_timeout_ms=60_000) as admin:
        task = asyncio.create_task(admin.create_topic("new"))
        while ApiKey.CREATE_TOPIC not in broker.seen:
            await asyncio.sleep(0.005)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        assert await admin.list_topics() == ["a", "t"]
    with pytest.raises(ClientClosed):
        await admin.list_topics()


@looped
async def test_describe_broker_by_address(broker: ScriptedBroker) -> None:
    facts = DescribeBrokerResponse(
        *(1, "1.0", "c", 77, 0, 0, "a:1", "a:1", "/data", 1, 1, 1, 1, "majority", 0, [], []),
    )
    broker.script = lambda request, _: facts if request.api_key == ApiKey.DESCRIBE_BROKER else None
    async with AsyncAdmin(broker.address) as admin:
        assert await admin.describe_broker(broker.address) == facts
        assert await admin.describe_broker(1) == facts


def test_every_operation_has_an_async_method() -> None:
    calls = {name for name in dir(AdminCalls) if not name.startswith("_")}
    methods = (name for name, member in vars(AsyncAdmin).items() if callable(member))
    assert calls == {name for name in methods if not name.startswith("_")} - {"close"}


@looped
async def test_garbage_collected_admin_is_closed_with_a_warning(broker: ScriptedBroker) -> None:
    admin = AsyncAdmin(broker.address)
    await admin.list_topics()
    client = admin._client
    with pytest.warns(ResourceWarning, match="not closed"):
        del admin
    await asyncio.sleep(0)
    assert client.loop is None
