"""Each request that waits at a coordinator is answered exactly once."""

import pytest

from ringlog.client.errors import BrokerStopping, InvalidRequest, StorageFailed, UnknownMember
from ringlog.client.protocol import groups as g
from tests.unit.broker.groups.group_broker import ScriptedMember, fill, group_broker, nack


def sharing() -> tuple[ScriptedMember, bytes]:
    """Return a shared-mode member that has leased the only record, and the topic's UUID."""
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 1)
    user = ScriptedMember(bench)
    user.join(group_mode="shared")
    user.begin()
    user.heartbeat(owned=user.owned())
    leased = user.acquire(1)
    bench.settle()
    assert leased.result(g.AcquireResponse).ranges
    return user, topic_uuid


def test_stop_answers_all_waiting_requests_and_leaves_no_work() -> None:
    user, topic_uuid = sharing()
    user.settle(topic_uuid, [], [nack(0, 1, delay_ms=60_000)])
    waiting = [
        user.acquire(1, 3_000),
        user.send_settle(topic_uuid, [1, 5]),
        user.send_heartbeat(3_000),
    ]
    user.bench.settle()
    assert not any(reply.done for reply in waiting)
    user.bench.stop()
    assert [type(reply.error) for reply in waiting] == [BrokerStopping] * 3
    user.bench.advance(2_999)
    assert user.bench.timers.next_deadline_ms() is None


def test_ack_that_is_never_stored_gets_an_error() -> None:
    user, topic_uuid = sharing()
    user.bench.hold_flushes = True
    reply = user.send_settle(topic_uuid, [0, 1])
    user.bench.settle()
    user.bench.core.abandon(StorageFailed("a flush failed"))
    user.bench.settle()
    assert reply.error is not None


def test_waiting_acquire_of_a_departed_member_gets_no_records() -> None:
    user, topic_uuid = sharing()
    waiter, pending = user.acquire(1, 3_000), user.send_settle(topic_uuid, [1, 5])
    user.heartbeat(epoch=g.LEAVING)
    fill(user.bench, 5)
    user.bench.advance(3_100)
    assert waiter.result(g.AcquireResponse).ranges == []
    assert isinstance(pending.error, UnknownMember)


@pytest.mark.parametrize("records", [0, 1])
def test_deadline_of_a_finished_wait_does_not_end_the_next_one(records: int) -> None:
    user, _ = sharing()
    first = [user.acquire(1, 1_000), user.send_heartbeat(1_000)]
    if records:
        fill(user.bench, records)
    user.bench.advance(500)
    second = [user.acquire(1, 2_000), user.send_heartbeat(2_000)]
    user.bench.advance(1_999)
    assert [reply.done for reply in first + second] == [True, True, False, False]
    user.bench.advance(1)
    assert all(reply.done for reply in second)


def test_wait_ends_when_a_retry_is_due() -> None:
    user, topic_uuid = sharing()
    user.settle(topic_uuid, [], [nack(0, 1, delay_ms=70)])
    reply = user.acquire(1, 3_000)
    user.bench.advance(71)
    assert [row.attempt for row in reply.result(g.AcquireResponse).ranges] == [2]


def test_acquire_for_zero_records_or_with_an_empty_range_is_rejected() -> None:
    user, topic_uuid = sharing()
    for reply in (user.acquire(0), user.acquire(held=[g.HeldRanges(topic_uuid, 0, [0, 0])])):
        assert isinstance(reply.error, InvalidRequest)
