"""Each delivered record is tracked until it is acked or its ack timeout expires."""

from pathlib import Path

from tests.fixtures.consumer_group import broker_with_topic, member, read, wait_for_group


def test_ack_succeeds_once_and_unacked_record_is_redelivered(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=3) as address, member(address) as consumer:
        records = read(consumer, lambda found: len(found) >= 3)
        assert consumer.ack(records[0])
        assert not consumer.ack(records[0])
        assert consumer.ack(records[2])
        # Only this delivery gets a short timeout, so that no ack has to race against one.
        assert consumer.extend(records[1], 100)
        (again,) = read(consumer, lambda found: len(found) >= 1)[:1]
        assert (again.offset, again.attempt) == (1, 2)
        consumer.ack(again)
        wait_for_group(address, lambda found: found.partitions[0].committed == 3)
