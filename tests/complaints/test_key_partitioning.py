"""Row 33: a key has one partition, whichever client, process or machine sends it."""

import zlib

from tests.fixtures.clients import Clients, consumer_of, make_topic, read
from tests.fixtures.processes import ringlog

PARTITIONS = 6


def test_c33_equal_keys_meet_in_the_published_partition(address: str, clients: Clients) -> None:
    """CRC-32 of the key, modulo their number; also in another process, where hash() differs."""
    topic = make_topic(address, f"c33-{clients.kind}", partitions=PARTITIONS)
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
