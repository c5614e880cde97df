"""Write a fixed set of topics, records and group state to a broker, and check it.

Every release's archive holds what `write` stored, so do not change the sample. This file runs
under release 0.1.0 too, and may use only its API.

`write ADDRESS` and `check ADDRESS` work on a running broker.
"""

import hashlib
import sys
import time

from ringlog.client import Admin, BatchProducer, Consumer

# Retention is off everywhere, so that the archive does not expire.
SETTINGS = {
    "orders": {"retention.ms": "-1", "segment.bytes": "16384"},
    "events": {"retention.ms": "-1", "flush.policy": "interval", "flush.interval.ms": "250"},
}
COUNTS = {("orders", 0): 300, ("orders", 1): 40, ("events", 0): 20}
COMMITTED = {0: 120, 1: 40}
REJECTED_OFFSET = 7  # In partition 0 of "orders".


def sample(topic, partition, offset):
    """Return the key, value, headers and timestamp of one record."""
    name = f"{topic}-{partition}-{offset}".encode()
    key = None if offset % 5 == 0 else b"key-%d" % (offset % 11)
    value = None if offset % 50 == 49 else name * 12 + hashlib.sha256(name).digest()[:4]
    headers = (("id", name), ("id", b"\x00\xff"), ("empty", None)) if offset % 2 else ()
    return key, value, headers, 1_700_000_000_000 + offset


def contents(record):
    return record.key, record.value, record.headers, record.timestamp


def receive(consumer, count):
    records, deadline = [], time.monotonic() + 60
    while len(records) < count:
        assert time.monotonic() < deadline, f"received {len(records)} of {count} records"
        records += consumer.poll(timeout=0.2)
    return records


def write(address):
    with Admin(address) as admin:
        admin.create_topic("orders", partitions=2, config=SETTINGS["orders"])
        admin.create_topic("events", config=SETTINGS["events"])
        with BatchProducer(address) as plain, BatchProducer(address, compression="lz4") as lz4:
            for (topic, partition), count in COUNTS.items():
                for offset in range(count):  # Batches of ten, alternately plain and LZ4.
                    producer = lz4 if offset // 10 % 2 else plain
                    key, value, headers, timestamp = sample(topic, partition, offset)
                    delivery = producer.send(topic, value, key, headers, partition, timestamp)
                    if offset % 10 == 9:
                        assert delivery.result(timeout=30).offset == offset
        with Consumer(
            "orders", bootstrap_servers=address, group_id="billing", max_attempts=9
        ) as consumer:
            for record in receive(consumer, 340):
                if (record.partition, record.offset) == (0, REJECTED_OFFSET):
                    consumer.reject(record, "bad order")
                elif record.offset < COMMITTED[record.partition]:
                    consumer.ack(record)
            deadline = time.monotonic() + 30
            while {each: consumer.committed("orders", each) for each in COMMITTED} != COMMITTED:
                assert time.monotonic() < deadline, "the offsets were not committed"
                consumer.poll(timeout=0.1)
        admin.alter_topic("orders.billing.dlq", {"retention.ms": -1})


def check(address, other_topics=()):
    """Assert that the broker holds the whole sample, then that it accepts new work."""
    with Admin(address) as admin, Consumer(bootstrap_servers=address) as reader:
        assert admin.list_topics() == ["events", "orders", "orders.billing.dlq", *other_topics]
        for topic, settings in SETTINGS.items():
            info = admin.describe_topic(topic)
            assert {name: info.config[name] for name in info.overrides} == settings
            stored = {(r.partition, r.offset): contents(r) for r in reader.replay(topic)}
            assert stored == {
                (each.partition, offset): sample(topic, each.partition, offset)
                for each in info.partitions
                for offset in range(COUNTS[topic, each.partition])
            }
        group = admin.describe_group("billing")
        assert group.settings["max_attempts"] == 9
        assert {each.partition: each.committed for each in group.partitions} == COMMITTED
        [letter] = admin.list_dead_letters("orders", "billing")
        assert (letter.partition, letter.offset, letter.reason) == (0, REJECTED_OFFSET, "bad order")
        original = (letter.record.key, letter.record.value, letter.headers, letter.timestamp_ms)
        assert original == sample("orders", 0, REJECTED_OFFSET)

        with BatchProducer(address) as producer:
            for (topic, partition), count in COUNTS.items():
                assert producer.send(topic, b"new", partition=partition).result(30).offset == count
        with Consumer("orders", bootstrap_servers=address, group_id="billing") as consumer:
            expected = [(0, offset) for offset in range(COMMITTED[0], 301)] + [(1, 40)]
            records = receive(consumer, len(expected))
            assert sorted((each.partition, each.offset) for each in records) == expected
            for record in records:
                consumer.ack(record)
            consumer.commit()
            assert consumer.committed("orders", 0) == 301
        assert admin.redrive("orders", "billing", only_this_group=False).redriven == 1
        [redriven] = reader.replay("orders", start={0: 301, 1: 41})
        assert redriven.value == letter.record.value


if __name__ == "__main__":
    {"write": write, "check": check}[sys.argv[1]](sys.argv[2])
