"""Storing a group's initial offsets, where the first member to propose one wins."""

import pytest

from ringlog.client.errors import Busy
from ringlog.client.protocol import chunking
from ringlog.client.protocol.groups import CommitOffsetsRequest
from ringlog.client.protocol.messages import EARLIEST, LATEST
from tests.unit.client.group.group_world import Client, GroupWorld


def begins(client: Client) -> list[tuple[int, int]]:
    bodies = [one for one in client.requests if isinstance(one, CommitOffsetsRequest)]
    assert all(one.only_first for one in bodies)
    return [(row.partition, row.offset) for one in bodies for row in one.partitions]


def test_resolved_partitions_share_one_request() -> None:
    world = GroupWorld(3)
    for partition in range(3):
        world.append(4, partition)
    client = world.client(reset_ms=LATEST)
    client.join()
    assert sorted(begins(client)) == [(0, 4), (1, 4), (2, 4)]
    assert [one.committed for one in client.core.partitions.values()] == [4, 4, 4]


def test_too_many_partitions_for_one_request_are_split(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunking, "CHUNK_BYTES", 100)
    client = GroupWorld(20).client()
    client.join()
    assert sorted(begins(client)) == [(partition, 0) for partition in range(20)]
    assert len([one for one in client.requests if isinstance(one, CommitOffsetsRequest)]) > 2
    assert all(one.is_initialized for one in client.core.partitions.values())


def test_member_adopts_the_initial_offset_that_another_stored_first() -> None:
    world = GroupWorld()
    world.append(9)
    client = world.client(reset_ms=LATEST)
    ledger = world.coordinator.ledger()
    serve = world.coordinator.commit

    def late(body: CommitOffsetsRequest) -> object:
        ledger.committed = 2
        return serve(body)

    world.coordinator.commit = late  # type: ignore[method-assign, assignment]  # patch this instance
    client.join()
    assert begins(client) == [(0, 9)]
    assert client.offsets() == list(range(2, 9))


@pytest.mark.parametrize(("reset_ms", "committed"), [(EARLIEST, 0), (LATEST, 4)])
def test_seek_survives_a_concurrent_initial_commit(reset_ms: int, committed: int) -> None:
    world = GroupWorld()
    world.append(9)
    client = world.client(reset_ms=reset_ms)
    serve = world.coordinator.commit

    def seek_meanwhile(body: CommitOffsetsRequest) -> object:
        if body.only_first:
            ((partition, fetch_state),) = client.fetcher.states.items()
            client.core.take_backs.start_seek(partition, [])
            client.fetcher.seek(fetch_state, 4)
        return serve(body)

    world.coordinator.commit = seek_meanwhile  # type: ignore[method-assign, assignment]  # patch this instance
    client.join()
    if reset_ms == EARLIEST:
        assert [one._received_end for one in client.core.partitions.values()] == [4]
    assert client.offsets() == list(range(4, 9))
    assert world.coordinator.ledger().committed == committed


def test_failed_initial_commit_is_retried_before_any_delivery() -> None:
    world = GroupWorld()
    world.append(3)
    client = world.client()
    serve = world.coordinator.commit
    errors = [Busy("full"), Busy("full")]

    def busy(body: CommitOffsetsRequest) -> object:
        return errors.pop() if errors else serve(body)

    world.coordinator.commit = busy  # type: ignore[method-assign, assignment]  # patch this instance
    client.join()
    assert client.offsets() == []
    world.run(1_000)
    assert client.offsets() == [0, 1, 2]
    assert begins(client) == [(0, 0)] * 3


def test_partition_newer_than_the_group_is_read_from_its_start() -> None:
    world = GroupWorld(2)
    for partition in range(2):
        world.append(4, partition)
    world.coordinator.newer = {("t", 1)}
    client = world.client(reset_ms=LATEST)
    client.join()
    assert sorted(begins(client)) == [(0, 4), (1, 0)]
