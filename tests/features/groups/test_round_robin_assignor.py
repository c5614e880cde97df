"""`assignor="roundrobin"` assigns the sorted partitions to the sorted members in rotation."""

from pathlib import Path

from tests.fixtures.consumer_group import broker_with_topic, member, wait_for_group


def test_partitions_are_assigned_round_robin(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, partitions=5) as address,
        member(address, assignor="roundrobin") as first,
        member(address) as second,
    ):
        first.poll(0)
        second.poll(0)
        found = wait_for_group(
            address,
            lambda found: (
                len(found.members) == 2
                and sorted(len(row.partitions) for row in found.members) == [2, 3]
            ),
            first,
            second,
        )
        members = sorted(found.members, key=lambda row: row.member_id)
        numbers = [[where.partition for where in row.partitions] for row in members]
        assert numbers == [[0, 2, 4], [1, 3]]
