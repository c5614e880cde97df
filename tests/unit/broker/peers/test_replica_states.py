"""Tests for the replica state table: digests, lookups and replacement."""

import msgspec
import pytest

from ringlog.broker.peers.replica_states import (
    MAX_TEXT,
    Leader,
    ReplicaState,
    ReplicaStateSet,
    ReplicaStateTable,
    ReplicaStatus,
    announced,
    rounded_down,
    rounded_up,
    state_hash,
)
from ringlog.client.errors import ErrorInfo

TOPIC = b"t" * 16
OTHER = b"o" * 16


def row(
    partition: int = 0,
    state: ReplicaStatus = ReplicaStatus.LEADING,
    epoch: int = 1,
    error: ErrorInfo | None = None,
    topic: bytes = TOPIC,
) -> ReplicaState:
    return ReplicaState(topic, partition, state, epoch, error)


def test_digest_depends_only_on_the_current_states() -> None:
    rows = ReplicaStateSet([row(0), row(1), row(2)])
    assert not rows.put(row(1))
    assert rows.put(row(1, epoch=2))
    assert rows.drop((TOPIC, 0))
    assert not rows.drop((TOPIC, 0))
    assert rows.put(row(5))
    again = ReplicaStateSet([row(5), row(2), row(1, epoch=2)])
    assert (len(rows), rows.digest) == (len(again), again.digest)
    for key in list(rows.states):
        rows.drop(key)
    assert rows.digest == 0


@pytest.mark.parametrize(
    "other",
    [
        row(1),
        row(topic=OTHER),
        row(state=ReplicaStatus.READY),
        row(epoch=2),
        row(error=ErrorInfo(1, "cause")),
        row(error=ErrorInfo(2, "cause")),
        row(error=ErrorInfo(1, "cause", "hint")),
    ],
    ids=repr,
)
def test_every_field_changes_the_hash(other: ReplicaState) -> None:
    assert state_hash(other) != state_hash(row())
    assert state_hash(other) == state_hash(msgspec.structs.replace(other))


def test_the_hash_is_the_same_in_every_process_and_version() -> None:
    assert state_hash(row()) == 0x722D99B33049EA7
    assert state_hash(row(error=ErrorInfo(1, "cause", "hint"))) == 0x8C9016CD6CD95236


def test_states_are_indexed_by_topic_partition_and_broker() -> None:
    table = ReplicaStateTable()
    table.put(1, row(0))
    table.put(2, row(0, ReplicaStatus.READY))
    table.put(2, row(3))
    table.put(2, row(0, topic=OTHER))
    assert table.states_of(TOPIC) == {
        0: {1: row(0), 2: row(0, ReplicaStatus.READY)},
        3: {2: row(3)},
    }
    table.drop(2, (TOPIC, 3))
    assert table.states_of(TOPIC).keys() == {0}
    assert not table.drop(2, (TOPIC, 3))
    assert not table.drop(7, (TOPIC, 0))


def test_leader_has_the_highest_epoch_then_the_lowest_id() -> None:
    table = ReplicaStateTable()
    assert table.leader_of(TOPIC, 0) is None
    table.put(3, row(0, ReplicaStatus.READY, 9))
    assert table.leader_of(TOPIC, 0) is None
    table.put(2, row(0, epoch=4))
    assert table.leader_of(TOPIC, 0) == Leader(2, 4)
    table.put(1, row(0, epoch=4))
    assert table.leader_of(TOPIC, 0) == Leader(1, 4)
    table.put(3, row(0, epoch=5))
    table.put(4, row(0, epoch=5))
    assert table.leader_of(TOPIC, 0) == Leader(3, 5)
    table.drop(4, (TOPIC, 0))
    table.put(3, row(0, ReplicaStatus.DOWN))
    assert table.leader_of(TOPIC, 0) == Leader(1, 4)


def test_replace_drops_missing_states_and_keeps_other_brokers() -> None:
    table = ReplicaStateTable()
    table.put(1, row(0))
    table.put(1, row(1))
    table.put(2, row(0))
    assert table.replace(1, ReplicaStateSet([row(1, epoch=2), row(2)]))
    assert table.states_of(TOPIC) == {0: {2: row(0)}, 1: {1: row(1, epoch=2)}, 2: {1: row(2)}}
    assert not table.replace(1, ReplicaStateSet([row(2), row(1, epoch=2)]))


def test_forget_removes_all_states_of_a_broker() -> None:
    table = ReplicaStateTable()
    table.put(1, row(0))
    assert table.forget(1)
    assert table.states_of(TOPIC) == {}
    assert len(table.of(1)) == 0
    table.replace(2, ReplicaStateSet())
    assert not table.forget(2)


def test_announced_error_is_truncated_encodable_and_without_redirect() -> None:
    plain = row()
    assert announced(plain) is plain
    error = ErrorInfo(7, "bad name \udcff " + "x" * 1000, "h" * 1000, 3, "host:1", 5)
    gossiped = announced(row(error=error)).error
    assert gossiped is not None
    assert (gossiped.code, len(gossiped.cause), gossiped.hint) == (7, MAX_TEXT, "h" * MAX_TEXT)
    assert gossiped.cause.startswith("bad name \\udcff ")
    assert (gossiped.broker_id, gossiped.endpoint, gossiped.leader_epoch) == (-1, "", -1)
    msgspec.msgpack.encode(gossiped)


def test_size_is_rounded_to_an_eighth_and_excluded_from_the_hash() -> None:
    rows = ReplicaStateSet([row()])
    digest = rows.digest
    assert rows.put(msgspec.structs.replace(row(), size_bytes=1 << 20))
    assert rows.digest == digest
    for size in (*range(0, 1 << 21, 4099), (1 << 50) - 1, 1 << 50, (1 << 50) + 1):
        down, up = rounded_down(size), rounded_up(size)
        assert down <= size <= up
        assert size - down <= max(size / 8, 65_535)
        assert up - size <= max(size / 8, 65_535)
        assert rounded_up(up) == rounded_down(up) == up
