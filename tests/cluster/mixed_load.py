"""A client process that runs one workload until it is killed, for the long memory test.

python -m tests.cluster.mixed_load produce|consume|administer HOST:PORT
"""

import contextlib
import itertools
import random
import sys
import time

from ringlog.client import Admin, BatchProducer, Consumer

TOPIC, GROUP = "load", "load"
BURST = 2_000
PAUSE_S = 0.1
TIMEOUT_MS = 600_000
"""A generous timeout, since the test measures memory and not speed."""
SETTINGS = {"retention.bytes": str(32 << 20), "segment.bytes": str(4 << 20)}


def produce(address: str) -> None:
    """Send records of varying size with keys and headers, alternating plain and LZ4 bursts."""
    rng = random.Random(1)
    values = [rng.randbytes(rng.randrange(1, 2_000)) for _ in range(100)]
    with (
        BatchProducer(address, delivery_timeout_ms=TIMEOUT_MS) as plain,
        BatchProducer(address, compression="lz4") as packed,
    ):
        for producer in itertools.cycle((plain, packed)):
            sent = [
                producer.send(TOPIC, rng.choice(values), key=b"%d" % number, headers={"n": b"1"})
                for number in range(BURST)
            ]
            for delivery in sent:
                delivery.result(TIMEOUT_MS / 1000)
            time.sleep(PAUSE_S)


def consume(address: str) -> None:
    """Consume as a group member, and nack one record in a thousand on its first attempt."""
    with Consumer(TOPIC, group_id=GROUP, bootstrap_servers=address) as consumer:
        for record in consumer:
            if record.offset % 1_000 == 0 and record.attempt == 1:
                consumer.nack(record, reason="the first time", delay_ms=100)
            else:
                consumer.ack(record)


def administer(address: str) -> None:
    """Repeatedly create, use and delete a topic, with new clients each time."""
    for number in itertools.count():
        name = f"passing-{number}"
        with Admin(address, request_timeout_ms=TIMEOUT_MS) as admin:
            admin.create_topic(name, partitions=4)
            with BatchProducer(address, delivery_timeout_ms=TIMEOUT_MS) as producer:
                producer.send(name, b"value").result(TIMEOUT_MS / 1000)
            with Consumer(name, bootstrap_servers=address, auto_offset_reset="earliest") as reader:
                assert reader.poll(TIMEOUT_MS / 1000)
            admin.describe_topic(name)
            admin.list_groups()
            admin.delete_topic(name)
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    role = {"produce": produce, "consume": consume, "administer": administer}[sys.argv[1]]
    with contextlib.suppress(KeyboardInterrupt):
        role(sys.argv[2])
