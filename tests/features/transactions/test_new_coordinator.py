"""A new coordinator distrusts older connections, and Kafka clients still commit."""

import asyncio
from contextlib import closing

import aiokafka
import confluent_kafka
import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.client import Admin
from ringlog.client.protocol.groups import GROUPS_TOPIC, coordinator_partition
from ringlog.testing import LocalCluster
from tests.features.kafka.wire import Wire
from tests.features.transactions.raw import WireProducer
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.cluster, pytest.mark.long]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(3) as running:
        yield running


def coordinators(admin, name):
    return admin.describe_topic(GROUPS_TOPIC).partitions[coordinator_partition(name)]


def move_away_and_back(cluster, name):
    with Admin(cluster.address) as admin:
        until(lambda: coordinators(admin, name).conditions.count("following") == 2)
        row = coordinators(admin, name)
        for broker_id in (next(one for one in row.replicas if one != row.leader), row.leader):
            admin.transfer_leader(GROUPS_TOPIC, row.partition, broker_id)
        admin.list_transactions()  # waits until the coordinator is ready


def with_confluent(cluster, name):
    settings = {"bootstrap.servers": cluster.kafka_address, "transactional.id": name}
    producer = confluent_kafka.Producer(settings)
    producer.init_transactions(WAIT_TIMEOUT_S)
    producer.begin_transaction()
    producer.produce(name, b"x")
    producer.flush(WAIT_TIMEOUT_S)
    move_away_and_back(cluster, name)
    producer.commit_transaction(WAIT_TIMEOUT_S)


def with_kafka_python(cluster, name):
    import kafka  # it warns when it is imported

    servers = cluster.kafka_address.split(",")
    with closing(kafka.KafkaProducer(bootstrap_servers=servers, transactional_id=name)) as producer:
        producer.init_transactions()
        producer.begin_transaction()
        producer.send(name, b"x").get(WAIT_TIMEOUT_S)
        move_away_and_back(cluster, name)
        producer.commit_transaction()


def with_aiokafka(cluster, name):
    async def run():
        settings = {"bootstrap_servers": cluster.kafka_address, "transactional_id": name}
        async with aiokafka.AIOKafkaProducer(**settings) as producer, producer.transaction():
            await producer.send_and_wait(name, b"x")
            move_away_and_back(cluster, name)

    asyncio.run(run())


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("commit", [with_confluent, with_kafka_python, with_aiokafka])
def test_a_client_repeats_its_commit_on_a_new_connection(cluster, commit):
    name = commit.__name__
    cluster.create_topic(name)
    commit(cluster, name)
    assert [record.value for record in cluster.records(name)] == [b"x"]


def test_a_connection_from_before_the_term_cannot_end_the_transaction(cluster):
    cluster.create_topic("t")
    with_confluent(cluster, "t")  # creates the coordinators
    with Admin(cluster.address) as admin:
        address = cluster.kafka_address.split(",")[coordinators(admin, "g").leader - 1]
    with closing(Wire(address)) as wire:
        producer = WireProducer(wire, name="g")
        assert producer.add("t") == [0]
        move_away_and_back(cluster, "g")
        assert producer.end(True) == Code.NOT_COORDINATOR
        assert wire.is_closed_by_broker()
