"""Default retention waits for groups, and an explicit retention does not."""

import dataclasses
import time
from contextlib import ExitStack, closing

import pytest

from ringlog.broker.config.topic import SETTINGS
from ringlog.broker.groups import chunk_holds
from ringlog.broker.groups.retention_holds import RetentionHolds
from ringlog.broker.health import monitor
from ringlog.client import Admin, BatchProducer, Consumer, InvalidConfig, OffsetOutOfRange
from ringlog.pubsub import get_pubsub
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

COMPACTED = {"cleanup.policy": "compact", "segment.ms": 1, "min.cleanable.dirty.ratio": 0}


class Shop(ExitStack):
    """A broker on which records and tombstones are due at once, unless a topic says otherwise."""

    def __init__(self, folder):
        super().__init__()
        broker = InProcessBroker(
            folder / "data", retention_check_interval_ms=20, object_store=(folder / "s").as_uri()
        )
        self.address = self.enter_context(broker).address
        self.admin = self.enter_context(Admin(self.address))
        self.producer = self.enter_context(BatchProducer(self.address))

    def topic(self, name, config=None):
        """Create a topic that the group `billing` reads from its start."""
        self.admin.create_topic(name, config=config or {})
        self.admin.reset_group("billing", name, "earliest", create=True)

    def send(self, topic, *values, **options):
        for value in values:
            self.producer.send(topic, value, **options).result()

    def start(self, topic, partition=0):
        return self.admin.describe_topic(topic).partitions[partition].log_start

    def holders(self):
        problems = self.admin.cluster_status().problems
        return " ".join(one.text for one in problems if one.kind == "retention_held")

    def work(self, topic, **settings):
        values = []
        with Consumer(topic, group_id="billing", bootstrap_servers=self.address, **settings) as one:
            one.run(lambda record: values.append(record.value), until_end=True)
        return values


@pytest.fixture
def shop(tmp_path, monkeypatch):
    for name in ("retention.ms", "delete.retention.ms"):
        monkeypatch.setitem(SETTINGS, name, dataclasses.replace(SETTINGS[name], default="1"))
    monkeypatch.setattr(monitor, "INTERVAL_MS", 20)
    with Shop(tmp_path) as running:
        yield running


def test_expired_records_stay_until_the_group_has_finished_them(shop):
    shop.topic("orders")
    shop.admin.create_topic("unread")
    for topic in ("orders", "unread"):
        shop.send(topic, b"a", b"b")
    until(lambda: shop.start("unread") == 2)
    assert "group 'billing'" in until(shop.holders)
    assert shop.work("orders") == [b"a", b"b"]
    until(lambda: shop.start("orders") == 2 and not shop.holders())


def test_a_partition_that_was_added_while_the_group_was_down_is_held(shop):
    shop.topic("orders")
    shop.admin.add_partitions("orders", 2)
    with BatchProducer(shop.address) as producer:
        producer.send("orders", b"a", partition=1)
    assert "orders-1" in until(shop.holders)
    assert shop.work("orders") == [b"a"]


def test_deleting_an_abandoned_group_frees_its_records(shop):
    shop.topic("orders")
    shop.send("orders", b"a")
    assert "ringlog group delete billing" in until(shop.holders)
    shop.admin.delete_group("billing")
    until(lambda: shop.start("orders") == 1)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("limit", [{"retention.ms": 1}, {"retention.bytes": 0}])
def test_an_explicit_limit_passes_a_group_which_then_fails_once(shop, limit, mode):
    shop.topic("orders", limit)
    shop.send("orders", b"a", b"b")
    until(lambda: shop.start("orders") == 2)
    shop.admin.alter_topic("orders", {"retention.ms": -1, "retention.bytes": -1})
    time.sleep(0.05)
    shop.send("orders", b"c")
    with pytest.raises(OffsetOutOfRange, match="offsets 0 to 2"):
        shop.work("orders", group_mode=mode)
    assert shop.admin.describe_group("billing").partitions[0].lost == 2
    shop.work("orders", group_mode=mode)
    assert shop.admin.describe_group("billing").partitions[0].committed == 3


def test_a_tombstone_stays_until_the_group_has_finished_it(shop):
    def stored(topic):
        with Consumer(bootstrap_servers=shop.address) as consumer:
            return [one.value for one in consumer.replay(topic)]

    shop.topic("held", COMPACTED)
    shop.topic("explicit", COMPACTED | {"delete.retention.ms": 1})
    for topic in ("held", "explicit"):
        shop.send(topic, b"old", None, key=b"deleted")
        until(lambda topic=topic: stored(topic) == [None])
        shop.send(topic, b"last", key=b"other")
    until(lambda: stored("explicit") == [b"last"])
    assert "held-0" in until(shop.holders)
    assert shop.work("held") == [None, b"last"]
    until(lambda: stored("held") == [b"last"])


def test_a_held_message_keeps_its_chunks(shop, monkeypatch):
    monkeypatch.setattr(chunk_holds, "MARGIN_MS", 3_000)
    body, topic = bytes(11 << 20), "q1/tg/flow/scans"
    with closing(get_pubsub(ringlog_bootstrap_servers=shop.address)) as pubsub:
        chunks = f"{pubsub.map_topic(topic)}..chunks"
        pubsub.create_consumer(topic, "billing", bytes, initial_position="earliest").close()
        pubsub.create_producer(topic, bytes, chunking_enabled=True).send(body)
        # These chunks have no message, so they go once the margin has passed for all chunks.
        shop.admin.create_topic("empty")
        shop.admin.create_topic("empty..chunks")
        shop.send("empty..chunks", b"a")
        until(lambda: shop.start("empty..chunks") == 1)
        assert shop.start(chunks) == 0

        consumer = pubsub.create_consumer(topic, "billing", bytes)
        message = consumer.receive(10_000)
        is_whole = message.value() == body
        assert is_whole
        consumer.acknowledge(message)
        until(lambda: shop.start(chunks) == 3)


def test_held_chunks_give_way_to_a_full_disk(shop, monkeypatch):
    shop.topic("scans")
    shop.admin.create_topic("scans..chunks")
    shop.send("scans..chunks", b"a")
    monkeypatch.setattr(RetentionHolds, "_lacking_bytes", lambda *_: 1)
    until(lambda: shop.start("scans..chunks") == 1)


def test_a_long_history_needs_an_explicit_retention(shop):
    admin, tiered = shop.admin, {"remote.storage.enable": "true"}
    admin.create_topic("plain")
    admin.create_topic("table", config={"cleanup.policy": "compact"})
    admin.create_topic("history", config=tiered | {"retention.ms": -1})
    for change in (
        lambda: admin.create_topic("new", config=tiered),
        lambda: admin.alter_topic("plain", tiered),
        lambda: admin.alter_topic("history", {"retention.ms": None}),
        lambda: admin.alter_topic("table", {"cleanup.policy": None}),
        lambda: admin.alter_topic("table", {"cleanup.policy": "compact,delete"}),
    ):
        with pytest.raises(InvalidConfig, match=r"explicit retention\.ms"):
            change()
    admin.alter_topic("table", {"cleanup.policy": "delete", "retention.ms": "30d"})
