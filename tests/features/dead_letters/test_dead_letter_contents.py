"""The contents of a dead letter."""

import time
from pathlib import Path

from ringlog.client import Admin, BatchProducer
from tests.fixtures.consumer_group import (
    GROUP,
    TOPIC,
    broker_with_topic,
    member,
    read,
    wait_for_group,
)


def test_dead_letter_has_original_record_reason_time_and_attempts(tmp_path: Path) -> None:
    began_ms = time.time_ns() // 1_000_000
    with broker_with_topic(tmp_path) as address:
        with BatchProducer(address) as producer:
            producer.send(TOPIC, b"\x00\xff", key=b"k", headers=[("h", b"1"), ("h", None)])
        with member(address) as consumer:
            (record,) = read(consumer, lambda found: len(found) >= 1)
            consumer.reject(record, reason="of no use")
            wait_for_group(address, lambda found: found.partitions[0].parked == 1)
        with Admin(address) as admin:
            (letter,) = admin.list_dead_letters(TOPIC, GROUP)
        assert (letter.record.key, letter.record.value) == (b"k", b"\x00\xff")
        assert letter.headers == (("h", b"1"), ("h", None))
        assert (letter.topic, letter.partition, letter.offset) == (TOPIC, 0, 0)
        assert (letter.reason, letter.attempts, letter.group_id) == ("of no use", 1, GROUP)
        assert letter.timestamp_ms == record.timestamp
        assert began_ms <= letter.parked_ms <= time.time_ns() // 1_000_000
