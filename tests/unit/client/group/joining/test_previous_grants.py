"""Acks and commits for records that were delivered under an earlier grant."""

import pytest

from ringlog.client.group.joining.previous_grants import PreviousGrants
from ringlog.client.group.processing_limits import ProcessingLimits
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
        fetcher.on_response(request, leader.answer(request), world.now_ms)
    world.run(100)
    return world, client, old


def before(client: Client, offset: int) -> EpochOffsets:
    return client.core.partitions[ZERO].commit_entry(offset).read_before


def test_ack_of_a_lost_record_does_not_apply_to_its_replacement() -> None:
    _, client, old = granted_anew(5)
    new, in_flight = client.take(), client.core.in_flight
    assert [one.generation for one in new] == [0] * 5 + [1] * 8
    assert in_flight.ack(new[6])
    assert in_flight.last.index_of(old[7]) < 0, "a lock-free ack would match it"
    assert not in_flight.ack(old[7])
    assert not in_flight.fail(old[7], REJECT, -1, "bad")
    assert in_flight.ack(new[7])
    assert in_flight.ack(old[2]), "that record was not lost"


def test_leader_change_and_new_grant_keep_the_generation() -> None:
    _, client, old = granted_anew(10)
    assert {one.generation for one in client.take()} == {0}
    assert client.core.in_flight.ack(old[7])


def test_commit_lists_earlier_reads_until_the_application_catches_up() -> None:
    world, client, _ = granted_anew(5)
    assert [before(client, at) for at in (7, 10, 11)] == [((1, 7),), ((1, 10),), ()]
    client.handle_events()
    client.fill()
    client.core.in_flight.current = client.prefetched.take(7)[-1]
    assert [before(client, at) for at in (7, 10)] == [(), ((1, 10),)], "the rest is only prefetched"
    client.core.in_flight.current = client.prefetched.take(6)[-1]
    assert before(client, 10) == ()
    world.coordinator.reset(0)
    world.run(100)
    assert before(client, 10) == ((2, 10),), "its latest records are from the new log"


def test_record_started_by_a_handler_counts_as_received() -> None:
    _, client, _ = granted_anew(5)
    client.handle_events()
    client.fill()
    in_flight = client.core.in_flight
    *done, running = client.prefetched.take(7)
    for record in done:
        in_flight.ack(record)
    assert before(client, 7) == ((1, 7),)
    in_flight.begin(running, 0, ProcessingLimits(1_000, 2_000, ACK_TIMEOUT))
    assert [before(client, at) for at in (7, 8)] == [(), ((1, 8),)]


def test_seek_under_the_new_grant_allows_a_commit_up_to_it() -> None:
    _, client, _ = granted_anew(5)
    client.handle_events()
    assigned = client.core.partitions[ZERO]
    assert assigned.fetch_state is not None
    client.core.take_backs.start_seek(ZERO, [])
    assigned.fetch_state.start_at(8)
    assert [before(client, at) for at in (8, 10)] == [(), ((1, 10),)]


def test_commit_also_lists_a_start_offset_from_before_a_group_rewind() -> None:
    world, client = joined(13)
    ledger = LedgerView(10, -1, [], [], [], 0, log_epoch=0)
    client.core.grants.on_granted(Grant("t", UUID, 0, client.member.epoch, ledger), world.now_ms)
    world.coordinator.ledger().committed = 10
    world.append(1)
    assert client.offsets() == [10, 11, 12, 13]
    world.coordinator.reset(5)
    world.run(100)
    assert (0, 10) in before(client, 14)


@pytest.mark.parametrize("epoch", [1, 2])
def test_recreated_topic_gets_a_generation_that_no_lost_record_had(epoch: int) -> None:
    past = PreviousGrants()
    past.note_delivered(((1, 10),), 10)
    assert past.generation_of(2, 5) == 1
    assert past.recreated(UUID).generation_of(epoch, 0) == 2
