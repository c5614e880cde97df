"""A group rebalances its partitions whenever a member joins or leaves."""

from pathlib import Path

import pytest

from ringlog.client.errors import GroupNotEmpty, GroupSettingsDiffer, InvalidArgument
from tests.fixtures.clients import fill, make_topic, read
from tests.fixtures.consumer_group import GROUP, TOPIC, broker_with_topic, member, wait_for_group
from tests.fixtures.waiting import until


def test_each_join_and_leave_rebalances_the_partitions(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, partitions=4) as address, member(address) as first:
        until(lambda: first.poll(0.05) == [] and len(first.assignment) == 4)
        with member(address) as second:
            second.poll(0)
            wait_for_group(
                address,
                lambda found: sorted(len(row.partitions) for row in found.members) == [2, 2],
                first,
                second,
            )
        found = wait_for_group(
            address, lambda found: [len(row.partitions) for row in found.members] == [4]
        )
        assert found.state == "stable"


def test_partition_moves_only_when_its_delivered_records_are_committed(
    broker, clients, monkeypatch
):
    monkeypatch.setattr("ringlog.client.group.joining.grants.REVOKE_TIMEOUT_MS", 1)
    make_topic(broker.address, TOPIC, 10, partitions=2)
    with clients.consumer(broker.address, TOPIC, group_id=GROUP) as first:
        records = read(first, 10)
        with clients.consumer(broker.address, TOPIC, group_id=GROUP) as second:
            until(lambda: len(first.assignment) == 1)
            assert (second.poll(0.3), second.assignment) == ([], set())
            assert first.commit(records) == []
            fill(broker.address, TOPIC, 2, partitions=2)
            assert read(second, 1)[0].offset == 5


def test_commit_returns_the_partition_that_moved_after_max_processing_ms(broker, clients):
    make_topic(broker.address, TOPIC, 10, partitions=2)
    with clients.consumer(broker.address, TOPIC, group_id=GROUP, max_processing_ms=200) as first:
        records = read(first, 10)
        with clients.consumer(broker.address, TOPIC, group_id=GROUP) as second:
            assert [record.offset for record in read(second, 5)] == [0, 1, 2, 3, 4]
            assert first.commit(records) == list(second.assignment)
            assert first.commit() == []


def test_consumer_can_replace_the_settings_of_a_running_group(broker, clients):
    address = broker.address
    make_topic(address, TOPIC)
    with member(address, max_attempts=3):
        with pytest.raises(GroupSettingsDiffer, match="replace_group_settings=True"):
            member(address, max_attempts=5)
        with pytest.raises(GroupNotEmpty, match="change its mode"):
            member(address, group_mode="shared", replace_group_settings=True)
        with clients.consumer(
            address, TOPIC, group_id=GROUP, max_attempts=5, replace_group_settings=True
        ) as second:
            settings = wait_for_group(address, lambda found: len(found.members) == 2).settings
            assert (settings["max_attempts"], settings["retry_backoff_ms"]) == (5, 1)
            assert second.poll(0) == []
    with pytest.raises(InvalidArgument, match="replace_group_settings requires a consumer group"):
        clients.consumer(address, replace_group_settings=True)
