"""A key maps to the same partition in every client and process."""

import zlib

from tests.fixtures.clients import Clients, consumer_of, make_topic, read
from tests.fixtures.processes import ringlog

PARTITIONS = 6


def test_equal_keys_go_to_the_documented_partition(address: str, clients: Clients) -> None:
    """The partition is the key's CRC-32 modulo the count, unaffected by hash randomization."""
    topic = make_topic(address, f"keys-{clients.kind}", partitions=PARTITIONS)
    keys = [b"key-%d" % number for number in range(20)]
    with clients.producer(address) as producer:
        for key in keys:
            producer.send(topic, b"here", key=key)
    lines = b"".join(key + b":there\n" for key in keys)
    done = ringlog("produce", topic, "-b", address, "--key-separator", ":", stdin=lines)
    assert done.returncode == 0, done
    with consumer_of(address, topic, auto_offset_reset="earliest") as consumer:
        found = {(one.key, one.value, one.partition) for one in read(consumer, 2 * len(keys))}
    assert found == {
        (key, value, zlib.crc32(key) % PARTITIONS) for key in keys for value in (b"here", b"there")
    }
