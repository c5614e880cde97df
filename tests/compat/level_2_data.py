"""Write and check what release 0.2.0 can store beyond `sample_data`. Do not change the sample.

To write a release's archive, copy this folder into a checkout of it, and run there:

    python -m tests.compat.level_2_data data_X_Y_Z.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition

import ringlog
from ringlog.client import Admin, BatchProducer, Consumer, Credentials, NotAuthorized, ReadOnly
from ringlog.tools.launch.ports import HOST, free_port
from tests.compat import sample_data
from tests.features.kafka import clients as kafka
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.mirror import mirroring
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

SECRET_KEY, PASSWORD = "5a" * 32, "only a sample"
TOPICS = ["rows", "rows.offsets.trainer", "shop"]
KEPT = {"retention.ms": -1}
ROWS = [{"id": number, "text": f"row {number}"} for number in range(6)]


def values(address):
    with Consumer(bootstrap_servers=address) as reader:
        return [record.value for record in reader.replay("shop")]


def send_and_mirror(primary, standby, value):
    with BatchProducer(primary) as producer:
        producer.send("shop", value).result(WAIT_TIMEOUT_S)
    with mirroring(primary, standby, topics="shop"), Admin(standby) as admin:
        until(lambda: "shop" in admin.list_topics() and values(standby) == values(primary))


async def use_queue(address, new_rows, count):
    """Put rows in the queue, and return the next `count` rows of its named reader."""
    await ringlog.init(bootstrap_servers=address)
    try:
        writer = await ringlog.queue.write("rows", num_buckets=1, backend_options=KEPT)
        await writer.put(new_rows)
        reader = await ringlog.queue.read("rows", name="trainer")
        found = await reader.get(limit=count)
        await reader.commit()
        return found
    finally:
        await ringlog.shutdown()


def write(folder):
    listener = f"{HOST}:{free_port()}"
    with (
        InProcessBroker(folder, kafka_listen=listener) as primary,
        InProcessBroker(folder / "standby") as standby,
        Admin(primary.address) as admin,
    ):
        sample_data.write(primary.address)
        admin.create_topic("shop", config=KEPT)
        send_and_mirror(primary.address, standby.address, b"old")
        assert asyncio.run(use_queue(primary.address, ROWS[:5], 2)) == ROWS[:2]
        with kafka.consumer_of(listener, **{"group.id": "kafka"}) as member:
            member.subscribe(["events"])
            until(lambda: member.poll(0.1) or member.assignment())
            member.commit(offsets=[TopicPartition("events", 0, 12, "note")], asynchronous=False)
    with SecuredBroker(folder) as broker, broker.admin() as admin:
        admin.add_user("ann", Credentials("ann", SECRET_KEY, ()).public_key)
        admin.set_password("ann", PASSWORD)
        admin.allow("ann", "read", topic="*", group="kafka")
        admin.deny("ann", "all", topic="orders*")


def check(folder, **settings):
    """Assert that the users, ACLs, Kafka group, queue and mirror pair are whole, and still work."""
    listener = f"{HOST}:{free_port()}"
    with SecuredBroker(folder, kafka_listen=listener, **settings) as broker:
        ann = Credentials("ann", SECRET_KEY, Credentials.load(broker.admin_key).broker_keys)
        with broker.admin(ann) as admin:
            assert admin.whoami() == "ann"
            assert {(a.effect, a.resource, a.pattern, a.operation) for a in admin.list_acls()} == {
                ("allow", "topic", "*", "read"),
                ("allow", "group", "kafka", "read"),
                ("deny", "topic", "orders*", "all"),
            }
            with pytest.raises(NotAuthorized):
                admin.describe_topic("orders")
        login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        login |= {"sasl.username": "ann", "sasl.password": PASSWORD, "group.id": "kafka"}
        with kafka.consumer_of(listener, **login) as member:
            [found] = member.committed([TopicPartition("events", 0)], WAIT_TIMEOUT_S)
        assert (found.offset, found.metadata) == (12, "note")
    with (
        InProcessBroker(folder, require_keys=False, **settings) as primary,
        InProcessBroker(folder / "standby") as standby,
    ):
        assert asyncio.run(use_queue(primary.address, ROWS[5:], 9)) == ROWS[2:]
        assert values(standby.address) == [b"old"]
        with BatchProducer(standby.address) as producer, pytest.raises(ReadOnly):
            producer.send("shop", b"refused").result(WAIT_TIMEOUT_S)
        send_and_mirror(primary.address, standby.address, b"new")
        assert values(standby.address) == [b"old", b"new"]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for name in ("data", "standby"):
            tar.add(
                Path(root, name),
                name,
                filter=lambda one: one.replace(uname="", gname="", deep=False),
            )
