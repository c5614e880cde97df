"""B27: each record is tracked until it is acknowledged, in time or not."""

from pathlib import Path

from tests.features.consumer_group import broker_with_topic, group_when, member, read


def test_b27_an_ack_is_true_once_and_what_has_none_in_time_is_known(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, ack_timeout_ms=300, max_attempts=1_000) as consumer,
    ):
        records = read(consumer, lambda found: len(found) >= 3)
        assert consumer.ack(records[0])
        assert not consumer.ack(records[0])
        assert consumer.ack(records[2])
        # Nobody says anything about record 1: it counts as failed, and comes again.
        (again,) = read(consumer, lambda found: len(found) >= 1)[:1]
        assert (again.offset, again.attempt) == (1, 2)
        consumer.ack(again)
        group_when(address, lambda found: found.partitions[0].committed == 3)
