"""Write and check what release 0.3.0 can store beyond `sample_data`. Do not change the sample.

Transactions, scheduled records, backups, batches of dead letters, old passwords and recorded
deletions have archives of their own. To write this one, copy this folder into a checkout of the
release, correct the imports of the modules that have moved since, and run there:

    python -m tests.compat.level_3_data data_0_3_0.tar.xz
"""

import sys
import tarfile
import tempfile
from contextlib import ExitStack
from pathlib import Path

import kombu
from confluent_kafka import TopicPartition

import ringlog.celery  # noqa: F401 registers the transport
from ringlog.archive.target import Batch, Chunk, Target, Topic
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.runtime.config import ClientConfig
from ringlog.pubsub import dead_letter_topic, get_pubsub
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.launch.ports import HOST, free_port
from tests.compat import sample_data
from tests.features.kafka import clients as kafka
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.schema_registry import Rest, record, registry_for
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""
KEPT = {"retention.ms": "-1"}
SETTINGS = {
    **KEPT,
    "cleanup.policy": "compact",
    "max.compaction.lag.ms": "60000",
    "message.timestamp.type": "LogAppendTime",
    "min.insync.replicas": "1",
    "segment.ms": "500",
}
UNFINISHED = Topic("unfinished", "somewhere", 1, KEPT)
FINISHED = Topic("finished", "somewhere", 1, KEPT)
FILES = "q1/shop/flow/files"
LARGE = b"0123456789" * 1_100_000
PROTOBUF = 'syntax = "proto3"; message Order { int32 id = 1; }'
TIMEOUT_MS = int(WAIT_TIMEOUT_S * 1000)


def stored(address, topic):
    with Consumer(bootstrap_servers=address) as reader:
        return [(one.offset, one.value) for one in reader.replay(topic)]


def import_record(address, topic, offset, *, finish):
    with Target(ClientConfig((address,))) as target:
        target.open([topic])
        batch = Batch(offset, offset + 1, encode_batch([b"x"], base_offset=offset))
        target.write({(topic.name, 0): Chunk([batch], offset + 1)})
        if finish:
            target.finish()


def write_schemas(address):
    with registry_for(address) as url, Rest(url) as rest:
        rest.register("avro", record(id="int"))
        rest.register("avro", record(id="int", note=("string", "")))
        reference = {"name": "Order", "subject": "avro", "version": 2}
        rest.register("outer", record("Outer", order="Order"), references=[reference])
        rest.register("json", {"type": "object"}, schemaType="JSON")
        rest.register("protobuf", PROTOBUF, schemaType="PROTOBUF")
        rest.delete("/subjects/avro/versions/1").raise_for_status()
        rest.put("/config/avro", json={"compatibility": "FULL"}).raise_for_status()


def check_schemas(address):
    with registry_for(address) as url, Rest(url) as rest:
        assert rest.get("/subjects").json() == ["avro", "json", "outer", "protobuf"]
        assert rest.get("/subjects/avro/versions").json() == [2]
        assert rest.get("/subjects/avro/versions?deleted=true").json() == [1, 2]
        assert rest.get("/subjects/avro/versions/2/referencedby").json() == [3]
        assert rest.get("/config/avro").json() == {"compatibilityLevel": "FULL"}
        # The stored digests still match, so a known schema keeps its id.
        assert rest.register("avro", record(id="int", note=("string", "")))["id"] == 2
        assert rest.register("json", {"type": "object"}, schemaType="JSON")["id"] == 4
        assert rest.register("protobuf", PROTOBUF, schemaType="PROTOBUF")["id"] == 5
        assert rest.register("new", record("New", id="int"))["id"] == 6


def write_chunks(address):
    """Send a message in chunks, and make it a dead letter of one subscription."""
    with get_pubsub(ringlog_bootstrap_servers=address) as pubsub:
        consumer = pubsub.create_consumer(FILES, "w", bytes, max_attempts=1)
        letters = pubsub.create_consumer(dead_letter_topic(FILES, "w"), "old", bytes, "earliest")
        pubsub.create_producer(FILES, bytes, chunking_enabled=True).send(LARGE)
        consumer.negative_acknowledge(consumer.receive(TIMEOUT_MS))
        letters.receive(TIMEOUT_MS)


def check_chunks(address):
    def is_whole(topic):
        consumer = pubsub.create_consumer(topic, "new", bytes, "earliest")
        return consumer.receive(TIMEOUT_MS).value() == LARGE

    with get_pubsub(ringlog_bootstrap_servers=address) as pubsub, Admin(address) as admin:
        assert is_whole(FILES)
        admin.delete_records(f"{pubsub.map_topic(FILES)}..chunks", 0, 3)
        assert is_whole(dead_letter_topic(FILES, "w"))


def write_mixed_group(listener):
    """Commit an offset while the group has a member of each Kafka protocol."""
    members = []

    def all_have_partitions():
        for member in members:
            member.poll(0.05)
        return all(member.assignment() for member in members)

    with ExitStack() as stack:
        for protocol in ("classic", "consumer"):
            settings = {"group.id": "mixed", "group.protocol": protocol}
            members.append(stack.enter_context(kafka.consumer_of(listener, **settings)))
            members[-1].subscribe(["__state"])
            until(all_have_partitions)
        for member in members:
            [own] = member.assignment()
            offsets = [TopicPartition("__state", own.partition, 1)]
            member.commit(offsets=offsets, asynchronous=False)


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    listener = f"{HOST}:{free_port()}"
    with (
        InProcessBroker(folder / "level-3", kafka_listen=listener) as broker,
        Admin(broker.address) as admin,
    ):
        address = broker.address
        admin.create_topic("__state", 2, config=SETTINGS)
        with BatchProducer(address) as producer:
            for partition in (0, 1):
                producer.send("__state", b"v", key=b"k", partition=partition)
        write_mixed_group(listener)
        write_schemas(address)
        write_chunks(address)
        with kombu.Connection(f"ringlog://{address}") as link:
            queue = kombu.Queue("jobs", routing_key="jobs")
            link.Producer().publish({"n": 1}, "jobs", headers={"task": "add"}, declare=[queue])
        for name in admin.list_topics():
            admin.alter_topic(name, KEPT)
        import_record(address, FINISHED, 7, finish=True)
        import_record(address, UNFINISHED, 7, finish=False)


def check(folder, **settings):
    """Assert that the settings, group, schemas, chunks, task and imports are whole, and work."""
    with InProcessBroker(folder / "level-3", **settings) as broker, Admin(broker.address) as admin:
        address = broker.address
        info = admin.describe_topic("__state")
        assert {name: info.config[name] for name in info.overrides} == SETTINGS
        assert stored(address, "__state") == [(0, b"v")] * 2
        assert [one.committed for one in admin.describe_group("mixed").partitions] == [1, 1]
        check_schemas(address)
        check_chunks(address)
        with kombu.Connection(f"ringlog://{address}") as link, link.SimpleQueue("jobs") as queue:
            task = queue.get(timeout=WAIT_TIMEOUT_S)
            assert (task.payload, task.headers["task"]) == ({"n": 1}, "add")
            task.ack()
        assert stored(address, "finished") == [(7, b"x")]
        with Target(ClientConfig((address,))) as target:
            target.open([FINISHED])  # it is recognised as the same import
            target.finish()
        import_record(address, UNFINISHED, 9, finish=True)
        assert stored(address, "unfinished") == [(7, b"x"), (9, b"x")]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for name in ("data", "level-3"):
            tar.add(
                Path(root, name),
                name,
                filter=lambda one: one.replace(uname="", gname="", deep=False),
            )
