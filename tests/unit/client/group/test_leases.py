"""When a member in `shared` mode requests more leases."""

import pytest

from ringlog.client.errors import Busy
from ringlog.client.group.joining.coordinator_client import BACKOFF_MS, CoordinatorRequest
from ringlog.client.group.leases import ACQUIRE_RECORDS, LeaseAcquirer, LeaseBacklog
from ringlog.client.group.member import MAX_TICK_SHIFT_MS, TICK_MS
from ringlog.client.network.requests import Response
from ringlog.client.protocol.chunking import CHUNK_BYTES
from ringlog.client.protocol.groups import (
    Acquired,
    AcquireRequest,
    AcquireResponse,
    Hanging,
    SettleRequest,
)
from tests.unit.client.group.group_world import ZERO, Client, joined
from tests.unit.client.group.scripted_coordinator import UUID


def asked_for(client: Client) -> LeaseAcquirer:
    """Return the acquire requests sent for an application that polls for many records."""
    leases = LeaseAcquirer(
        client.core.coordinator,
        client.core.in_flight,
        client.core.changes,
        client.ranges,
        client.core.dispatcher,
        LeaseBacklog(),
    )
    leases.backlog.poll_size = 4 * ACQUIRE_RECORDS
    leases.backlog.note_request()
    return leases


def test_one_request_is_active_and_none_while_enough_is_leased() -> None:
    _, client = joined(0)
    leases = asked_for(client)
    requests: list[CoordinatorRequest] = []
    leases.step(requests, {}, 0)
    assert requests == []
    leases.step(requests, client.core.partitions, 0)
    leases.step(requests, client.core.partitions, 0)
    (ask,) = requests
    assert isinstance(ask.body, AcquireRequest)
    assert ask.body.max_records == ACQUIRE_RECORDS
    rows = [Acquired("t", UUID, 0, 5, 5 + ACQUIRE_RECORDS, 2), Acquired("u", UUID, 7, 0, 1, 1)]
    ask.on_response(Response(AcquireResponse(rows)), 0)
    range_reader = client.core.partitions[ZERO].range_reader
    assert range_reader is not None
    assert [(one.start, one.attempt) for one in range_reader.pending] == [(5, 2)]
    leases.step(requests, client.core.partitions, 0)
    assert len(requests) == 1
    range_reader.pending.clear()
    leases.step(requests, client.core.partitions, 0)
    assert len(requests) == 2


@pytest.mark.parametrize(("count", "lingers"), [(1, False), (2, True), (ACQUIRE_RECORDS, False)])
def test_only_a_partial_lease_of_several_records_lingers(count: int, *, lingers: bool) -> None:
    _, client = joined(0)
    leases = asked_for(client)
    leases.linger_ms = 20
    requests: list[CoordinatorRequest] = []
    leases.step(requests, client.core.partitions, 0)
    requests.pop().on_response(Response(AcquireResponse([Acquired("t", UUID, 0, 0, count, 1)])), 0)
    client.core.partitions[ZERO].range_reader.pending.clear()
    leases.step(requests, client.core.partitions, 19)
    assert len(requests) == (not lingers)
    leases.step(requests, client.core.partitions, 20)
    assert len(requests) == 1


@pytest.mark.parametrize(
    ("linger_ms", "acked_ms"),
    [
        (TICK_MS - MAX_TICK_SHIFT_MS, TICK_MS - MAX_TICK_SHIFT_MS),
        (TICK_MS + MAX_TICK_SHIFT_MS, TICK_MS + MAX_TICK_SHIFT_MS),
        (5, TICK_MS),
        (1_000, TICK_MS),
    ],
)
def test_acks_go_with_a_lingering_request_that_is_near(linger_ms, acked_ms):
    world, client = joined(0, group_mode="shared")
    client.core.leases.linger_ms = linger_ms
    client.take()
    world.run(TICK_MS)
    world.append(2)
    client.ack(*client.take())
    client.requests.clear()
    sent_ms = {}
    for elapsed_ms in range(1, 2 * TICK_MS):
        world.run(1)
        for request in client.requests:
            sent_ms.setdefault(type(request), elapsed_ms)
    assert sent_ms[SettleRequest] == acked_ms
    assert (sent_ms.get(AcquireRequest) == acked_ms) == (linger_ms == acked_ms)


def test_failure_backs_off_and_an_obsolete_response_is_ignored() -> None:
    _, client = joined(0)
    leases = asked_for(client)
    requests: list[CoordinatorRequest] = []
    leases.step(requests, client.core.partitions, 0)
    requests.pop().on_response(Response(error=Busy("full")), 0)
    leases.step(requests, client.core.partitions, BACKOFF_MS - 1)
    assert requests == []
    leases.step(requests, client.core.partitions, BACKOFF_MS)
    leases.forget()
    requests.pop().on_response(
        Response(AcquireResponse([Acquired("t", UUID, 0, 5, 6, 1)])), BACKOFF_MS
    )
    range_reader = client.core.partitions[ZERO].range_reader
    assert range_reader is not None
    assert not range_reader.pending


def test_member_with_too_many_leases_to_list_must_ack_first() -> None:
    _, client = joined(0)
    leases = asked_for(client)
    requests: list[CoordinatorRequest] = []
    deliveries = client.core.partitions[ZERO].deliveries
    client.core.changes.touch(ZERO)
    deliveries.acked = [2**40 + edge for edge in range(CHUNK_BYTES // 4)]
    leases.step(requests, client.core.partitions, 0)
    assert requests == []
    del deliveries.acked[100:]
    leases.step(requests, client.core.partitions, 0)
    assert len(requests) == 1


def test_lease_for_another_topic_of_the_same_name_is_ignored() -> None:
    world, client = joined(0, group_mode="shared")
    client.handle_events()
    (ask,) = [one for one, _ in client.outstanding if isinstance(one.body, AcquireRequest)]
    ask.on_response(Response(AcquireResponse([Acquired("t", b"o" * 16, 0, 0, 5, 1)])), world.now_ms)
    assert client.core.partitions[ZERO].redeliveries.held_ranges == []


def test_lease_of_deleted_records_is_still_listed_as_held() -> None:
    """Otherwise the coordinator would repeat the lease, and the gap would be reported twice."""
    world, client = joined(0, group_mode="shared")
    client.handle_events()
    (ask,) = [one for one, _ in client.outstanding if isinstance(one.body, AcquireRequest)]
    world.leader.append(0, 5)
    world.leader.start[0] = 5
    ask.on_response(Response(AcquireResponse([Acquired("t", UUID, 0, 0, 5, 1)])), world.now_ms)
    world.coordinator.refusal = Busy("it hears nothing")
    world.run(100)
    assert client.ranges.lost == [(ZERO, 0, 5)]
    assert client.core.partitions[ZERO].redeliveries.held_ranges == [0, 5]


def test_member_with_hung_handlers_requests_nothing() -> None:
    _, client = joined(0)
    requests: list[CoordinatorRequest] = []
    client.member.set_hanging(Hanging("why", "hint", []))
    asked_for(client).step(requests, client.core.partitions, 0)
    assert requests == []


def test_during_isolation_nothing_is_leased_until_the_application_waits() -> None:
    _, client = joined(0)
    leases, in_flight = asked_for(client), client.core.in_flight
    requests: list[CoordinatorRequest] = []
    in_flight.is_requested = True
    leases.step(requests, client.core.partitions, 0)
    in_flight.is_requested = False  # it is still processing an isolation batch
    requests.pop().on_response(Response(AcquireResponse([], is_isolating=True)), 0)
    leases.step(requests, client.core.partitions, 0)
    assert requests == []
    assert in_flight.note_request(), "the I/O thread must be woken"
    leases.step(requests, client.core.partitions, 0)
    assert len(requests) == 1


@pytest.mark.parametrize("is_return_stored_first", [False, True])
def test_a_lease_on_its_way_does_not_overtake_returned_ones(is_return_stored_first) -> None:
    _, client = joined(0)
    leases = asked_for(client)
    assigned = client.core.partitions[ZERO]
    requests: list[CoordinatorRequest] = []

    def step(*paused):
        client.core.changes.touch(ZERO)
        leases.step(requests, client.core.partitions, 0, paused)

    def lease(start, end):
        requests[-1].on_response(
            Response(AcquireResponse([Acquired("t", UUID, 0, start, end, 1)])), 0
        )

    step()
    lease(0, 10)
    step()  # the response to this request has 10 to 20, and is ignored
    assigned.range_reader.return_to_group()
    step(ZERO)
    step(ZERO)
    if is_return_stored_first:
        assigned.deliveries.failures.clear()
        step()
    assert (requests[-1].body.paused, requests[-1].body.wait_ms) == (((UUID, 0),), 0)
    lease(10, 20)
    assert not assigned.range_reader.pending
    assert assigned.deliveries.failures[-1].end == 20
    step()
    assert requests[-1].body.paused
    assigned.deliveries.failures.clear()
    step()
    assert not requests[-1].body.paused


def with_new_lease(count: int) -> Client:
    """Return a member whose request for up to 500 leases has just been granted `count`."""
    world, client = joined(0, group_mode="shared")
    client.handle_events()
    world.leader.append(0, count)
    (ask,) = (one for one, _ in client.outstanding if isinstance(one.body, AcquireRequest))
    ask.on_response(Response(AcquireResponse([Acquired("t", UUID, 0, 0, count, 1)])), world.now_ms)
    return client


def short_step(client: Client) -> list:
    core, now_ms = client.core, client.world.now_ms
    return core.request_leases(now_ms) if core.read_leases(now_ms) else []


def answer_fetch(client: Client) -> None:
    world = client.world
    (fetch,) = client.ranges.build_requests(world.now_ms, world.metadata)
    client.ranges.on_response(fetch, world.leader.answer(fetch), world.now_ms)


def test_short_step_reads_a_lease_and_asks_for_the_next() -> None:
    client = with_new_lease(2)
    core = client.core
    (ask,) = short_step(client)
    assert [one.ranges for one in ask.body.held] == [[0, 2]]
    assert core.leases.awaits_new_records
    assert not core.leases.has_fetched_all
    answer_fetch(client)
    assert core.leases.has_fetched_all
    client.fill()
    assert [one.offset for one in client.prefetched.take(10)] == [0, 1]


def test_short_step_is_not_enough_after_a_full_lease() -> None:
    client = with_new_lease(ACQUIRE_RECORDS)
    short_step(client)
    assert not client.core.leases.awaits_new_records


@pytest.mark.parametrize("change", ["pause", "stop", "isolation"])
def test_short_step_reads_nothing_after_a_change_that_no_step_has_seen(change) -> None:
    client = with_new_lease(2)
    core, world = client.core, client.world
    if change == "pause":
        core.pause([ZERO], client.prefetched, is_all=False)
    elif change == "stop":
        core.stop()
    else:
        core.in_flight.set_isolating(is_isolating=True)
    short_step(client)
    assert client.ranges.build_requests(world.now_ms, world.metadata) == []
    assert not core.leases.awaits_new_records
