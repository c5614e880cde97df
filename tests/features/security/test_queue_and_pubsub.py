"""The queue and pub/sub on a broker that requires keys."""

import asyncio
from dataclasses import dataclass

import pytest

import ringlog
from ringlog.client import AuthenticationFailed, InvalidArgument, NotAuthorized
from ringlog.pubsub import LoginRefused, dead_letter_topic, get_pubsub, queue, topic
from ringlog.queue import PulsingBackend
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@dataclass
class Job:
    name: str


@pytest.fixture
def broker(tmp_path):
    with SecuredBroker(tmp_path) as running:
        yield running


def as_tenant(broker, tenant):
    key = broker.add_user(tenant, topic=f"{tenant}.*", group=f"{tenant}.*")
    return get_pubsub(ringlog_bootstrap_servers=broker.address, ringlog_credentials=str(key))


@pytest.mark.parametrize(
    "name",
    [
        topic("jobs", tenant="acme"),
        topic("Ünusual/" + "long" * 60, tenant="acme"),
        queue("jobs", "request", "acme"),
    ],
    ids=["plain", "hashed", "topicspace"],
)
def test_one_rule_gives_a_tenant_everything_of_its_own_and_nothing_else(broker, name):
    dead_letters = dead_letter_topic(name, "worker")
    with as_tenant(broker, "acme") as acme, as_tenant(broker, "acme-two") as other:
        consumer = acme.create_consumer(name, "worker", Job, max_attempts=1)
        acme.create_producer(name, Job).send(Job("secret"))
        consumer.negative_acknowledge(consumer.receive(60_000))
        inspector = acme.create_consumer(dead_letters, "look", Job, initial_position="earliest")
        assert inspector.receive(60_000).value() == Job("secret")

        assert not other.topic_exists(name)
        for attempt in (
            lambda: other.create_producer(name, Job),
            lambda: other.create_consumer(name, "worker", Job),
            lambda: other.create_consumer(dead_letters, "look", Job).receive(60_000),
            lambda: other.delete_topic(name),
            lambda: acme.create_producer(topic("jobs", tenant="acme-two"), Job),
        ):
            with pytest.raises(NotAuthorized):
                attempt()
        assert acme.topic_exists(name)


@pytest.mark.long
def test_revoked_key_ends_a_send(broker):
    with as_tenant(broker, "acme") as acme, broker.admin() as admin:
        producer = acme.create_producer(topic("jobs", tenant="acme"), Job, send_timeout=100)
        producer.send(Job("first"))
        admin.remove_user("acme")
        with pytest.raises((LoginRefused, NotAuthorized)):
            until(lambda: producer.send(Job("second")))


def test_queue_and_pulsing_backend_use_the_given_key(broker):
    key = broker.add_user("ann", topic="clicks*", group="*")

    async def use():
        with pytest.raises(AuthenticationFailed):
            await ringlog.init(broker.address)
        await ringlog.init(broker.address, credentials=key)
        try:
            await (await ringlog.queue.write("clicks")).put({"id": 1})
            reader = await ringlog.queue.read("clicks", name="counter")
            assert await reader.get(limit=1) == [{"id": 1}]
            with pytest.raises(NotAuthorized):
                await ringlog.queue.write("wages")
            with pytest.raises(InvalidArgument, match="other credentials"):
                await ringlog.init(broker.address, credentials=broker.admin_key)
        finally:
            await ringlog.shutdown()
        backend = PulsingBackend(
            0, "unused", bootstrap_servers=broker.address, credentials=key, topic="clicks-2"
        )
        try:
            await backend.put({"id": 2})
            assert await backend.get(1, 0) == [{"id": 2}]
        finally:
            await backend.close()

    asyncio.run(use())


def test_private_broker_rejects_a_key(broker, tmp_path):
    with pytest.raises(InvalidArgument, match="private broker"):
        asyncio.run(ringlog.init(data_dir=tmp_path / "private", credentials=broker.admin_key))


def test_suggested_command_lets_a_named_reader_save_its_offsets(broker):
    key = broker.add_user("ann", "create,read,write", topic="clicks")

    async def use():
        await ringlog.init(broker.address, credentials=key)
        try:
            await (await ringlog.queue.write("clicks")).put({"id": 1})
            with pytest.raises(NotAuthorized, match=r"clicks\.offsets\.counter") as refused:
                await ringlog.queue.read("clicks", name="counter")
            assert refused.value.hint.endswith("--operations create,read,write")
            broker.follow_hint(refused.value.hint)
            reader = await ringlog.queue.read("clicks", name="counter")
            assert await reader.get(limit=1) == [{"id": 1}]
            await reader.commit()
        finally:
            await ringlog.shutdown()

    asyncio.run(use())
