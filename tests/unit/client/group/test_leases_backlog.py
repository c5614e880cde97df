"""The size of a member's lease backlog, and when it is returned to the group."""

import pytest

from ringlog.client.consumer.handlers.scheduler import HandlerScheduler
from ringlog.client.group.leases import (
    ACQUIRE_RECORDS,
    FORGET_MS,
    INACTIVE_AFTER_MS,
    PERIOD_MS,
    LeaseBacklog,
)
from ringlog.client.group.member import TICK_MS
from ringlog.client.protocol.groups import AcquireRequest
from tests.property.test_handler_scheduler import NoOpSync
from tests.unit.client.group.group_world import Client, GroupWorld, joined

INACTIVE_MS = INACTIVE_AFTER_MS + PERIOD_MS + 100
"""The time after which an inactive application's backlog has been returned."""


def leased(client: Client) -> list[int]:
    leases = client.world.coordinator.ledger().leased
    return sorted(offset for offset, to in leases.items() if to == client.member.member_id)


def step(client: Client) -> int | None:
    """Take and ack one record as an iteration would. Return None if none is available."""
    client.core.backlog.poll_size = 0
    if not client.prefetched:
        client.handle_events()
        client.fill()
    taken = client.prefetched.take(1)
    client.ack(*taken)
    return taken[0].offset if taken else None


def test_nothing_is_leased_before_the_application_asks() -> None:
    world, client = joined(10, group_mode="shared")
    world.run(200)
    assert leased(client) == []
    assert client.offsets() == list(range(10))


@pytest.mark.parametrize("polls", [True, False])
def test_other_members_get_the_unstarted_leases_of_a_hung_application(polls: bool) -> None:
    world, client = joined(40, group_mode="shared")
    assert (client.offsets(10) if polls else [step(client) for _ in range(10)]) == list(range(10))
    client.fill(0 if polls else 3)
    assert leased(client)[-1] > 13
    world.run(INACTIVE_MS)
    world.append(5)
    assert leased(client) == (list(range(10)) if polls else [])
    other = world.client()
    other.join()
    assert other.later(0) == [(offset, 1) for offset in range(10, 45)]
    other.core.paused.update(other.core.partitions)
    world.run()
    world.append(1)
    assert client.offsets() + client.offsets() == [45]  # after the records it fetched but returned


def test_timed_out_record_is_not_leased_to_the_hung_member_again() -> None:
    world, client = joined(1, group_mode="shared", ack_timeout_ms=INACTIVE_MS)
    assert client.offsets() == [0]
    world.run(INACTIVE_MS + 200)
    assert world.coordinator.ledger().retries == {0: 2}
    assert leased(client) == []


def test_slow_records_spread_over_the_members() -> None:
    world = GroupWorld(group_mode="shared")
    clients = [world.client() for _ in range(3)]
    for client in clients:
        client.join()
        assert step(client) is None
    world.append(60)
    for _ in range(4):
        assert None not in [step(client) for client in clients]
        world.run(PERIOD_MS)
        assert max(len(leased(client)) for client in clients) <= 3


def test_leases_grow_with_the_rate_but_stay_a_small_part_of_a_second_of_work() -> None:
    _, client = joined(20_000, group_mode="shared")
    client.core.backlog.poll_size, count = 0, 0
    client.handle_events()
    while count < 16_000:
        client.fill()
        taken = client.prefetched.take(500)
        client.ack(*taken)
        count += len(taken)
        asked = [one.max_records for one in client.requests if isinstance(one, AcquireRequest)]
        assert asked[-1] <= max(ACQUIRE_RECORDS, count // 8)
    assert asked[-1] > 3 * ACQUIRE_RECORDS


def test_fast_records_get_full_leases_which_return_in_order_when_work_slows() -> None:
    world, client = joined(2_500, group_mode="shared")
    client.core.backlog.poll_size, count = 0, 0
    client.handle_events()
    while count < 1_000:
        client.fill()
        taken = client.prefetched.take(500)
        client.ack(*taken)
        count += len(taken)
    asked = [one.max_records for one in client.requests if isinstance(one, AcquireRequest)]
    assert (asked[0], asked[-1]) == (1, ACQUIRE_RECORDS)
    assert len(asked) < 15
    for offset in range(count, count + 8):
        if (got := step(client)) is None:  # the returned leases are being stored
            world.run(TICK_MS)
            got = step(client)
        assert got == offset
        world.run(PERIOD_MS // 2)
    assert len(leased(client)) <= 4


def test_nothing_is_leased_while_every_handler_is_busy() -> None:
    world, client = joined(10, group_mode="shared")
    scheduler = HandlerScheduler(client.core, client.prefetched, NoOpSync(), NoOpSync(), 1)
    client.handle_events()
    client.fill()
    assert scheduler.next(None, world.now_ms) is not None
    for _ in range(3):
        world.run(INACTIVE_MS)
        client.handle_events()
        assert leased(client) == [0]
    scheduler.end()
    client.handle_events()
    assert leased(client) == [0, 1]


def test_application_that_polls_rarely_without_waiting_gets_records() -> None:
    backlog = LeaseBacklog()
    for now_ms in (0, 5_000):
        assert backlog.note_request()
        backlog.update(0, now_ms)
        backlog.leased(1)
        back = [backlog.update(1, at) for at in range(now_ms, now_ms + 5_000, PERIOD_MS)]
        assert any(back) == (now_ms == 0)
    # Once it polls frequently, it gets the normal inactivity timeout again.
    backlog.leased(2)
    backlog.update(2, 10_000)
    backlog.update(1, 10_001)
    assert backlog.update(1, 10_001 + INACTIVE_AFTER_MS)


@pytest.mark.parametrize(
    ("waited_ms", "under_way", "goes_back"),
    [(PERIOD_MS, 0, True), (PERIOD_MS - 1, 0, False), (PERIOD_MS, 1, False)],
)
def test_longer_inactivity_timeout_ends_once_a_poll_has_waited_a_full_period(
    waited_ms: int, under_way: int, goes_back: bool
) -> None:
    backlog = LeaseBacklog()
    backlog.note_request()
    backlog.update(0, 0)
    backlog.leased(1)
    assert any(backlog.update(1, at) for at in range(0, 5_000, PERIOD_MS))
    backlog.note_request()
    backlog.update(0, 60_000)
    backlog.leased(under_way)
    backlog.waited(100)
    backlog.waited(waited_ms - 100)
    backlog.leased(1 - under_way)
    assert any(backlog.update(1, at) for at in range(61_000, 66_000, PERIOD_MS)) == goes_back


def test_application_waiting_for_a_slow_fetch_is_woken_and_keeps_its_leases() -> None:
    backlog = LeaseBacklog()
    backlog.note_request()
    backlog.update(0, 0)
    at_rest = backlog.due_ms
    assert at_rest is None
    backlog.leased(1)
    assert not backlog.update(1, 60_000)
    for _ in range(10):
        if backlog.needs_wakeup:
            backlog.needs_wakeup = False
            backlog.note_request()
        assert backlog.due_ms is not None
        assert not backlog.update(1, backlog.due_ms)


def test_rate_estimate_survives_a_slow_coordinator_but_not_a_long_idle_time() -> None:
    backlog, now_ms = LeaseBacklog(), 0
    for _ in range(8):
        backlog.note_request()
        backlog.update(0, now_ms)
        count = backlog.wanted
        for _ in range(4):
            now_ms += PERIOD_MS
            backlog.update(0, now_ms)
        backlog.leased(count)
        backlog.update(0, now_ms)
    assert backlog.wanted > 20
    backlog.note_request()
    backlog.update(0, now_ms + FORGET_MS)
    assert backlog.wanted == 1


def test_no_lease_is_returned_while_a_deserializer_runs() -> None:
    world, client = joined(10, group_mode="shared")
    client.handle_events()
    client.prefetched.is_taking = True
    world.run(3 * INACTIVE_MS)
    assert leased(client) == list(range(10))
    client.prefetched.is_taking = False
    world.run(INACTIVE_MS)
    assert leased(client) == []


@pytest.mark.parametrize(
    ("is_full", "waits", "running", "poll_size", "interval_ms", "wanted"),
    [
        pytest.param(True, True, 0, 0, 80, 80, id="limited by leases"),
        pytest.param(False, True, 0, 0, 80, 10, id="short queue"),
        pytest.param(True, False, 0, 0, 80, 10, id="busy"),
        pytest.param(True, True, 10, 0, 80, 10, id="many slow handlers"),
        pytest.param(True, True, 0, 4, 80, 10, id="small polls"),
        pytest.param(True, True, 0, 0, 900, 10, id="bursts"),
    ],
)
def test_target_is_raised_only_if_leases_limit_the_application(
    is_full, waits, running, poll_size, interval_ms, wanted
):
    backlog = LeaseBacklog()
    backlog.poll_size = poll_size
    backlog.note_response(10, 0, is_full=True)
    backlog.leased(10)
    backlog.update(0, 1)
    for _ in range(running):
        backlog.prefetched.begin_batch([object()], 1)
    if waits:
        backlog.note_request()
    backlog.update(0, 2)
    backlog.note_response(10, interval_ms, is_full=is_full)
    assert backlog.wanted == wanted
    backlog.update(0, interval_ms + PERIOD_MS)
    assert backlog.wanted == 10


def test_raised_target_is_at_most_one_second_of_work():
    backlog = LeaseBacklog()
    backlog.note_response(10, 0, is_full=True)
    backlog.leased(10)
    backlog.update(0, 0)
    backlog.note_request()
    backlog.update(0, 400)
    backlog.note_response(10, 480, is_full=True)
    assert backlog.wanted == 25
