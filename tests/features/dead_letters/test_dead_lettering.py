"""A record is dead-lettered after three retries, and does not block the other records."""

from pathlib import Path

from ringlog.client import Admin
from tests.fixtures.consumer_group import GROUP, TOPIC, broker_with_topic, member, wait_for_group


def test_failing_record_is_dead_lettered_after_four_deliveries(tmp_path: Path) -> None:
    attempts: list[int] = []
    with broker_with_topic(tmp_path, records=3) as address, member(address) as consumer:
        while len(attempts) < 4:
            for record in consumer.poll(1):
                if record.value == b"1":
                    attempts.append(record.attempt)
                    consumer.nack(record, reason="never")
                else:
                    consumer.ack(record)
        wait_for_group(
            address,
            lambda found: (found.partitions[0].committed, found.partitions[0].parked) == (3, 1),
        )
        assert attempts == [1, 2, 3, 4]
        with Admin(address) as admin:
            (letter,) = admin.list_dead_letters(TOPIC, GROUP)
        assert (letter.record.value, letter.reason) == (b"1", "never")
