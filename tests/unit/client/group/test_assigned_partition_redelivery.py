"""Redeliveries: what a new owner delivers first, and which retries a position may pass."""

import pytest

from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.group.redelivery.key_order import Redelivery
from ringlog.client.protocol.groups import NACK, REJECT, RELEASED, Retry
from tests.unit.client.group.group_world import ZERO
from tests.unit.client.group.test_assigned_partition import (
    assigned_partition,
    deliver,
    passing,
    record,
)
from tests.unit.client.group.test_order import next_owner, read_all


@pytest.mark.parametrize("order", ["continue", "key", "block"])
@pytest.mark.parametrize("careful_until", [0, 7])
def test_new_owner_starts_with_the_record_left_by_a_crash(order: str, careful_until: int) -> None:
    _, client = next_owner(order, {0: 2}, {}, careful_until=careful_until)
    assert read_all(client) == list(range(10))


def test_first_deliveries_wait_only_for_the_oldest_inherited_retry() -> None:
    assert assigned_partition(retries=[Retry(0, 1, 2, 0)]).redeliveries.is_blocked
    assert not assigned_partition(retries=[Retry(0, 1, 2, 500)]).redeliveries.is_blocked
    assert not assigned_partition(retries=[Retry(1, 2, 2, 0)]).redeliveries.is_blocked


def test_position_passes_only_retries_that_failed_on_this_member() -> None:
    assigned = assigned_partition(retries=[Retry(0, 1, 3, 0), Retry(1, 4, 2, 500)])
    assert assigned.first_unseen(5) == 0
    assigned.redeliveries.schedule(Redelivery(0, 1, 4, 9_000))
    assert assigned.first_unseen(5) == 1
    assert assigned.first_unseen(0) == 0, "at the seek target"


def test_position_advances_past_a_retry_delivered_at_the_seek_target() -> None:
    world, client = next_owner("continue", {0: 2}, {})
    client.core.take_backs.start_seek(ZERO, ())
    client.fetcher.seek(client.fetcher.states[ZERO], 0)
    world.run(100)
    assert client.offsets(1) == [0]
    assert client.core.partitions[ZERO].first_unseen(client.fetcher.states[ZERO].position) == 1


def test_rejected_record_does_not_block_its_key() -> None:
    assigned = assigned_partition(order="key")
    deliver(assigned, record(0, b"a"))
    assigned._in_flight.fail(record(0), REJECT, -1, "")
    assigned.redeliveries.note_failures()
    assert passing(assigned, [record(1, b"a")]) == (1, [1])


def test_time_spent_on_a_taken_back_record_costs_no_attempt() -> None:
    assigned, rows = (
        assigned_partition(order="key"),
        [record(0, b"a"), record(1, b"a"), record(2, b"b")],
    )
    assigned._in_flight.poll_batch = PollBatch(0)
    deliver(assigned, *rows)
    assigned._in_flight.fail(rows[0], NACK, -1, "")
    failures = assigned.redeliveries.note_failures()
    assert [offset for _, offset in assigned.redeliveries.take_overtaking(failures)] == [1]
    for now_ms in (0, 100):
        assigned._in_flight.collect(now_ms, 100, 10_000)
    assert [(one.start, one.kind) for one in assigned.outbox.unstored_failures] == [
        (0, NACK),
        (2, RELEASED),
    ]
