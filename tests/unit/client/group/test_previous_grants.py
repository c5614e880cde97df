"""Acks and commits for records that were delivered under an earlier grant."""

import pytest

from ringlog.client.group.previous_grants import Past
from ringlog.client.group.processing_limits import Limits
from ringlog.client.protocol.groups import ACK_TIMEOUT, REJECT, Grant, LedgerView
from ringlog.client.protocol.leader_epochs import EpochOffsets
from ringlog.client.protocol.messages import FetchRequest
from ringlog.client.record import Record
from tests.unit.client.group.group_world import ZERO, Client, GroupWorld, joined
from tests.unit.client.group.scripted_coordinator import UUID


def granted_anew(kept: int) -> tuple[GroupWorld, Client, list[Record]]:
    """Deliver ten records of epoch 1, truncate the log to `kept`, refill it to 13 and regrant."""
    world, client = joined(5)
    world.append(5)
    old = client.take()
    leader = world.leader
    del leader.batches[0][kept // 5 :], leader.epochs[0][kept:]
    leader.end[0] = kept
    leader.move(0, 0)
    leader.append(0, 13 - kept)
    waiting, world.waiting = world.waiting, []
    world.coordinator.reset(0)
    world.run(100)
    for fetcher, request in waiting:
        assert isinstance(request.body, FetchRequest)
        request.body.partitions[0].leader_epoch = -1  # this fake leader cannot detect divergence
        fetcher.on_answer(request, leader.answer(request), world.now_ms)
    world.run(100)
    return world, client, old


def before(client: Client, offset: int) -> EpochOffsets:
    return client.core.holdings[ZERO].commit_row(offset).read_before


def test_ack_of_a_lost_record_does_not_apply_to_its_replacement() -> None:
    _, client, old = granted_anew(5)
    new, held = client.take(), client.core.held
    assert [one.generation for one in new] == [0] * 5 + [1] * 8
    assert held.ack(new[6])
    assert held.last.place_of(old[7]) < 0, "a lock-free ack would match it"
    assert not held.ack(old[7])
    assert not held.fail(old[7], REJECT, -1, "bad")
    assert held.ack(new[7])
    assert held.ack(old[2]), "that record was not lost"


def test_leader_change_and_new_grant_keep_the_generation() -> None:
    _, client, old = granted_anew(10)
    assert {one.generation for one in client.take()} == {0}
    assert client.core.held.ack(old[7])


def test_commit_lists_earlier_reads_until_the_application_catches_up() -> None:
    world, client, _ = granted_anew(5)
    assert [before(client, at) for at in (7, 10, 11)] == [((1, 7),), ((1, 10),), ()]
    client.attend()
    client.fill()
    client.core.held.current = client.ahead.take(7)[-1]
    assert [before(client, at) for at in (7, 10)] == [(), ((1, 10),)], "the rest is only prefetched"
    client.core.held.current = client.ahead.take(6)[-1]
    assert before(client, 10) == ()
    world.coordinator.reset(0)
    world.run(100)
    assert before(client, 10) == ((2, 10),), "its latest records are from the new log"


def test_record_started_by_a_handler_counts_as_received() -> None:
    _, client, _ = granted_anew(5)
    client.attend()
    client.fill()
    held = client.core.held
    *done, running = client.ahead.take(7)
    for record in done:
        held.ack(record)
    assert before(client, 7) == ((1, 7),)
    held.begin(running, 0, Limits(1_000, 2_000, ACK_TIMEOUT))
    assert [before(client, at) for at in (7, 8)] == [(), ((1, 8),)]


def test_seek_under_the_new_grant_allows_a_commit_up_to_it() -> None:
    _, client, _ = granted_anew(5)
    client.attend()
    holding = client.core.holdings[ZERO]
    assert holding.slot is not None
    client.core.sought(ZERO, [])
    holding.slot.start_at(8)
    assert [before(client, at) for at in (8, 10)] == [(), ((1, 10),)]


def test_commit_also_lists_a_start_offset_from_before_a_group_rewind() -> None:
    world, client = joined(13)
    ledger = LedgerView(10, -1, [], [], [], 0, log_epoch=0)
    client.core._on_granted(Grant("t", UUID, 0, client.member.epoch, ledger), world.now_ms)
    world.coordinator.ledger().committed = 10
    world.append(1)
    assert client.offsets() == [10, 11, 12, 13]
    world.coordinator.reset(5)
    world.run(100)
    assert (0, 10) in before(client, 14)


@pytest.mark.parametrize("epoch", [1, 2])
def test_recreated_topic_gets_a_generation_that_no_lost_record_had(epoch: int) -> None:
    past = Past()
    past.note_handed(((1, 10),), 10)
    assert past.generation_of(2, 5) == 1
    assert past.made_again(UUID).generation_of(epoch, 0) == 2
