"""The first to say where a partition begins is right."""

import pytest

from ringlog.client.errors import Busy
from ringlog.client.protocol import chunking
from ringlog.client.protocol.groups import CommitOffsetsRequest
from ringlog.client.protocol.messages import EARLIEST, LATEST
from tests.unit.client.group.group_world import Client, GroupWorld


def begins(client: Client) -> list[tuple[int, int]]:
    bodies = [one for one in client.asked if isinstance(one, CommitOffsetsRequest)]
    assert all(one.only_first for one in bodies)
    return [(row.partition, row.offset) for one in bodies for row in one.partitions]


def test_all_partitions_that_were_found_share_a_request() -> None:
    world = GroupWorld(3)
    for partition in range(3):
        world.append(4, partition)
    client = world.client(reset_ms=LATEST)
    client.join()
    assert sorted(begins(client)) == [(0, 4), (1, 4), (2, 4)]
    assert [one.committed for one in client.core.holdings.values()] == [4, 4, 4]


def test_more_partitions_than_a_request_holds_begin_by_several(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunking, "PORTION_BYTES", 100)
    client = GroupWorld(20).client()
    client.join()
    assert sorted(begins(client)) == [(partition, 0) for partition in range(20)]
    assert len([one for one in client.asked if isinstance(one, CommitOffsetsRequest)]) > 2
    assert all(one.begun for one in client.core.holdings.values())


def test_where_another_member_began_first_this_one_reads_too() -> None:
    world = GroupWorld()
    world.append(9)
    client = world.client(reset_ms=LATEST)
    ledger = world.coordinator.ledger()
    serve = world.coordinator.commit

    def late(body: CommitOffsetsRequest) -> object:
        ledger.committed = 2
        return serve(body)

    world.coordinator.commit = late  # type: ignore[method-assign, assignment]  # of this one
    client.join()
    assert begins(client) == [(0, 9)]
    assert client.offsets() == list(range(2, 9))


@pytest.mark.parametrize(("reset_ms", "committed"), [(EARLIEST, 0), (LATEST, 4)])
def test_a_seek_while_the_beginning_is_stored_stands(reset_ms: int, committed: int) -> None:
    world = GroupWorld()
    world.append(9)
    client = world.client(reset_ms=reset_ms)
    serve = world.coordinator.commit

    def seek_meanwhile(body: CommitOffsetsRequest) -> object:
        if body.only_first:
            ((partition, slot),) = client.fetcher.slots.items()
            client.core.sought(partition, [])
            client.fetcher.seek(slot, 4)
        return serve(body)

    world.coordinator.commit = seek_meanwhile  # type: ignore[method-assign, assignment]  # of this one
    client.join()
    if reset_ms == EARLIEST:
        assert [one._got for one in client.core.holdings.values()] == [4]
    assert client.offsets() == list(range(4, 9))
    assert world.coordinator.ledger().committed == committed


def test_a_failure_is_tried_again_and_nothing_is_handed_out_before() -> None:
    world = GroupWorld()
    world.append(3)
    client = world.client()
    serve = world.coordinator.commit
    errors = [Busy("full"), Busy("full")]

    def busy(body: CommitOffsetsRequest) -> object:
        return errors.pop() if errors else serve(body)

    world.coordinator.commit = busy  # type: ignore[method-assign, assignment]  # of this one
    client.join()
    assert client.offsets() == []
    world.run(1_000)
    assert client.offsets() == [0, 1, 2]
    assert begins(client) == [(0, 0)] * 3


def test_what_is_newer_than_its_group_begins_at_its_start() -> None:
    world = GroupWorld(2)
    for partition in range(2):
        world.append(4, partition)
    world.coordinator.newer = {("t", 1)}
    client = world.client(reset_ms=LATEST)
    client.join()
    assert sorted(begins(client)) == [(0, 4), (1, 0)]
