"""Records deleted before they were consumed are reported with their range, not skipped silently."""

import pytest

from ringlog.client import Admin, BatchProducer, TopicPartition
from ringlog.client.consumer.config import OffsetReset
from ringlog.client.errors import InvalidArgument, OffsetOutOfRange
from ringlog.client.fetch.gaps import Lost
from tests.fixtures.clients import Clients, fill, make_topic, read
from tests.fixtures.waiting import until


def test_on_lost_reports_the_deleted_range_and_reading_continues(
    address: str, clients: Clients
) -> None:
    topic = make_topic(address, f"lost-{clients.kind}", records=10)
    reported: list[Lost] = []
    settings = {"auto_offset_reset": "earliest", "on_lost": reported.append}
    with clients.consumer(address, topic, **settings) as consumer, Admin(address) as admin:
        assert [one.offset for one in read(consumer, 3)] == [0, 1, 2]
        admin.delete_records(topic, 0, 7)
        consumer.seek(topic, 0, 3)
        assert [one.offset for one in read(consumer, 3)] == [7, 8, 9]
        assert [(one.from_offset, one.to_offset) for one in reported] == [(3, 7)]


def test_deleted_offset_raises_with_auto_offset_reset_none(address: str, clients: Clients) -> None:
    topic = make_topic(address, f"lost-none-{clients.kind}", records=10)
    with Admin(address) as admin:
        admin.delete_records(topic, 0, 7)
    with clients.consumer(address, topic, auto_offset_reset="none") as consumer:
        consumer.seek(topic, 0, 3)
        with pytest.raises(OffsetOutOfRange, match="3"):
            consumer.poll(30)
        assert consumer.health().state == "stuck"
        consumer.seek(topic, 0, 7)
        assert [one.offset for one in read(consumer, 3)] == [7, 8, 9]


@pytest.mark.parametrize("reset", ["earliest", "latest"])
def test_group_counts_records_deleted_before_it_consumed_them(
    address: str, clients: Clients, reset: OffsetReset
) -> None:
    """Records past the committed offset are deleted while the group has no members."""
    topic = make_topic(address, f"lost-group-{clients.kind}-{reset}", records=10)
    with clients.consumer(address, topic, group_id=topic) as consumer:
        consumer.ack(read(consumer, 1)[0])
    reported: list[Lost] = []
    with Admin(address) as admin:
        admin.delete_records(topic, 0, 7)
        until(lambda: admin.describe_group(topic).lag == 3, "the deletion is known")
        assert admin.describe_group(topic).partitions[0].lost == 6, "before a member comes"
        settings = {"auto_offset_reset": reset, "on_lost": reported.append}
        with clients.consumer(address, topic, group_id=topic, **settings) as consumer:
            assert [one.offset for one in read(consumer, 3)] == [7, 8, 9]
            assert [(one.from_offset, one.to_offset) for one in reported] == [(1, 7)]
        (row,) = admin.describe_group(topic).partitions
        assert row.lost == 6


def test_commit_beyond_the_log_end_is_rejected_and_new_records_are_consumed(
    address: str, clients: Clients
) -> None:
    topic = make_topic(address, f"lost-behind-{clients.kind}", records=5)
    with clients.consumer(address, topic, group_id=topic) as consumer:
        assert len(read(consumer, 5)) == 5
        with pytest.raises(
            OffsetOutOfRange, match=r"offset 50 is beyond the end offset .*, which is 5"
        ):
            consumer.commit({TopicPartition(topic, 0): 50})
        consumer.commit({TopicPartition(topic, 0): 5})
    fill(address, topic, 3)
    with clients.consumer(address, topic, group_id=topic) as consumer:
        assert [one.offset for one in read(consumer, 3)] == [5, 6, 7]


def test_group_rejects_auto_offset_reset_none(address: str, clients: Clients) -> None:
    with pytest.raises(InvalidArgument, match="on_lost"):
        clients.consumer(address, "lost", group_id="lost", auto_offset_reset="none")


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_group_counts_deleted_records_of_a_partition_it_never_consumed(
    address: str, clients: Clients, mode: str
) -> None:
    topic = make_topic(address, f"lost-added-{clients.kind}-{mode}", records=1)
    with clients.consumer(address, topic, group_id=topic, group_mode=mode) as consumer:
        consumer.ack(read(consumer, 1)[0])
    reported: list[Lost] = []
    with Admin(address) as admin:
        admin.add_partitions(topic, 2)
        with BatchProducer(address) as producer:
            for _ in range(10):
                producer.send(topic, b"x", partition=1)
        admin.delete_records(topic, 1, 7)
        until(lambda: admin.describe_group(topic).partitions[1].lost == 7)
        with clients.consumer(address, topic, group_id=topic, on_lost=reported.append) as consumer:
            assert [one.offset for one in read(consumer, 3)] == [7, 8, 9]
        assert reported == [Lost(TopicPartition(topic, 1), 0, 7)]
        assert admin.describe_group(topic).partitions[1].lost == 7
