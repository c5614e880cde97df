"""Group members share a topic without duplicates, and their offsets survive a broker restart."""

from pathlib import Path

from ringlog.client import Record
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import fill
from tests.fixtures.consumer_group import TOPIC, broker_with_topic, member, read, wait_for_group


def test_two_members_share_a_topic_and_offsets_survive_a_restart(tmp_path: Path) -> None:
    seen: list[tuple[int, int]] = []

    def note(records: list[Record]) -> None:
        seen.extend((record.partition, record.offset) for record in records)

    with (
        broker_with_topic(tmp_path, partitions=2) as address,
        member(address) as first,
        member(address) as second,
    ):
        first.poll(0)
        second.poll(0)
        wait_for_group(
            address,
            lambda found: sorted(len(row.partitions) for row in found.members) == [1, 1],
            first,
            second,
        )
        fill(address, TOPIC, 10, 2)
        for consumer in (first, second):
            records = read(consumer, lambda found: len(found) >= 5)
            note(records)
            for record in records:
                assert consumer.ack(record)
            consumer.commit()
    with InProcessBroker(tmp_path) as broker:
        fill(broker.address, TOPIC, 2, 2)
        with member(broker.address) as consumer:
            note(read(consumer, lambda found: len(found) >= 2))
    assert sorted(seen) == [(number, offset) for number in range(2) for offset in range(6)]
