"""A nacked record is redelivered, by default up to three times."""

from pathlib import Path

from tests.fixtures.consumer_group import broker_with_topic, member, read, wait_for_group


def test_record_acked_on_its_fourth_attempt_is_committed(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=1) as address, member(address) as consumer:
        for attempt in (1, 2, 3):
            (record,) = read(consumer, lambda found: len(found) >= 1)
            assert record.attempt == attempt
            consumer.nack(record, reason="not yet")
        (record,) = read(consumer, lambda found: len(found) >= 1)
        assert record.attempt == 4
        consumer.ack(record)
        found = wait_for_group(address, lambda found: found.partitions[0].committed == 1)
        assert found.partitions[0].parked == 0
