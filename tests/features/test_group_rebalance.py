"""A group rebalances its partitions whenever a member joins or leaves."""

from pathlib import Path

from tests.features.consumer_group import broker_with_topic, member, wait_for_group


def test_each_join_and_leave_rebalances_the_partitions(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, partitions=4) as address, member(address) as first:
        first.poll(0)
        assert len(first.assignment) == 4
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
