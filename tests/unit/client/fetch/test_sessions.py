"""The fetcher's use of fetch sessions, against scripted responses."""

import pytest
from msgspec.structs import replace

from ringlog.client.errors import InvalidRequest, NoBrokerReachable
from ringlog.client.fetch.fetcher import SESSION_RETRY_MS
from ringlog.client.fetch.health import health_of
from ringlog.client.network.requests import Response
from ringlog.client.protocol import messages as m
from ringlog.tools.simulator.cluster.groups.full_scan import check_fetcher
from tests.unit.client.fetch_world import LIMITS, UUID, FetchWorld


def step(world, ms=0):
    world.now_ms += ms
    requests = world.fetcher.build_requests(world.now_ms, world.metadata)
    check_fetcher(world.fetcher)
    assert world.fetcher.buffered_bytes + world.fetcher.requested_bytes <= LIMITS.buffer_bytes
    return requests


def listed(request):
    return [row.partition for row in request.body.partitions]


def answer(world, request, *rows):
    """Respond as a broker with sessions. In a session, the response names `rows`."""
    frames = []
    results = [
        world.leader.fetch(row, frames, request.max_bytes)
        for row in (rows if request.body.session_id else request.body.partitions)
    ]
    world.reply(request, Response(m.FetchResponse(results, request.body.session_id, rows), frames))


@pytest.fixture
def parked():
    """A fetcher with partitions 0 and 2 in a session, and the request that opened it."""
    world = FetchWorld(3)
    world.assign(0, 2)
    world.exchange(1)
    answer(world, world.only_request())
    (request,) = step(world)
    assert (listed(request), request.body.session_epoch) == ([0, 2], 0)
    assert step(world) == []
    assert not world.fetcher.marked
    return world, request


def test_requests_list_only_the_partitions_that_were_named(parked):
    world, opening = parked
    answer(world, opening)
    (request,) = step(world)
    assert (listed(request), request.body.session_epoch) == ([], 1)
    world.leader.append(2, 3)
    answer(world, request, opening.body.partitions[1])
    (request,) = step(world)
    assert [(row.partition, row.offset) for row in request.body.partitions] == [(2, 3)]
    assert world.offsets() == [0, 1, 2]


def test_a_paused_partition_leaves_the_session_until_it_is_resumed(parked):
    world, opening = parked
    world.partition_state(0).paused = True
    assert step(world) == []
    world.leader.append(0, 3)
    answer(world, opening, opening.body.partitions[0])
    assert world.fetcher.buffered_bytes == 0
    world.partition_state(0).paused = False
    assert [listed(request) for request in step(world)] == [[0]]


def test_a_result_from_before_a_seek_is_ignored(parked):
    world, opening = parked
    world.leader.append(0, 3)
    world.fetcher.seek(world.partition_state(0), 2)
    answer(world, opening, opening.body.partitions[0])
    assert world.offsets() == []
    for request in step(world):
        answer(world, request)
    assert world.offsets() == [2]


@pytest.mark.parametrize(
    "response",
    [
        Response(m.FetchResponse([], 0)),
        Response(m.FetchResponse([m.FetchResult(0, 0, -1)] * 2)),
        Response(error=InvalidRequest("a fetch request must name at least one partition")),
    ],
    ids=["refused", "ignored by an older broker", "rejected by an older broker"],
)
def test_ordinary_fetches_replace_a_session_for_a_while(parked, response):
    world, opening = parked
    world.reply(opening, response)
    (request,) = step(world)
    assert (listed(request), request.body.session_id) == ([0, 2], 0)
    assert not world.fetcher.has_error
    answer(world, request)
    (request,) = step(world, SESSION_RETRY_MS)
    assert request.body.session_id not in {0, opening.body.session_id}


def test_a_lost_connection_refreshes_the_metadata(parked):
    world, opening = parked
    world.refuse(opening, NoBrokerReachable("cut"))
    assert world.fetcher.stale_topics == {"t"}
    assert listed(world.only_request()) == [0, 2]


def test_a_partition_leaves_a_silent_leader(parked):
    world, _ = parked
    world.now_ms = world.fetcher.next_deadline_ms(world.now_ms)
    assert step(world) == []
    assert world.fetcher.stale_topics == {"t"}
    health = health_of(world.fetcher.states.values(), None, 0, world.now_ms)
    assert "no response from broker 0" in health.why
    rows = [m.PartitionMetadata(n, 1 if n else 0, 2, [0, 1]) for n in range(3)]
    world.metadata.apply(m.MetadataResponse("c", 0, [], [m.TopicMetadata("t", UUID, rows)]))
    (request,) = step(world)
    assert (request.broker_id, listed(request)) == (1, [2])


def push(world, request, row):
    frames = []
    result = world.leader.fetch(row, frames, request.max_bytes)
    body = m.FetchResponse([result], request.body.session_id, (row,), is_interim=True)
    return world.fetcher.on_interim(request, Response(body, frames))


def test_pushed_bytes_move_from_the_reserved_space_to_the_buffer(parked):
    world, opening = parked
    fetcher, state = world.fetcher, world.partition_state(0)
    before = fetcher.requested_bytes, state.reserved_bytes
    world.leader.append(0, 1)
    assert push(world, opening, opening.body.partitions[0])
    assert (fetcher.requested_bytes + fetcher.buffered_bytes, state.reserved_bytes) == before
    assert step(world) == []
    assert world.offsets() == [0]


def test_a_push_from_before_a_partition_was_added_again_is_ignored(parked):
    world, opening = parked
    world.fetcher.seek(world.partition_state(0), 0)
    (again,) = step(world)
    world.leader.append(0, 1)
    push(world, opening, opening.body.partitions[0])
    assert world.offsets() == []
    answer(world, again, *again.body.partitions)
    assert world.offsets() == [0]


def pulse(world, request, *pushed):
    body = m.FetchResponse([], request.body.session_id, pushed, is_interim=True)
    return world.fetcher.on_pulse(request, Response(body), world.now_ms)


def test_a_held_fetch_is_overdue_two_seconds_after_its_last_pulse(parked):
    world, opening = parked
    assert opening.body.hold_ms > 0
    for _ in range(10):
        assert step(world, 1_000) == []
        assert pulse(world, opening)
    step(world, 1_999)
    assert not world.fetcher.stale_topics
    step(world, 1)
    assert world.fetcher.stale_topics == {"t"}
    assert not pulse(world, opening), "only a response ends an overdue session"


def test_a_pulse_reveals_a_lost_interim_response(parked):
    world, opening = parked
    world.leader.append(0, 1)
    assert not pulse(world, opening, replace(opening.body.partitions[0], offset=1))
    (again,) = step(world)
    answer(world, again, *again.body.partitions)
    assert world.offsets() == [0]


def test_a_hold_is_ended_when_its_partitions_are_revoked(parked):
    world, opening = parked
    world.fetcher.assign([], m.EARLIEST)
    assert not pulse(world, opening)


def test_a_hold_is_ended_when_it_leaves_no_space_for_another_partition():
    world = FetchWorld(5, limits=LIMITS._replace(buffer_bytes=2_000))
    world.fetcher.uses_sessions = False
    fetches = []
    for count in range(1, 6):  # each fetch keeps the share that its partition had at the time
        assert all(pulse(world, one) for one in fetches)
        world.assign(*range(count))
        for _ in ("lookup", "first fetch"):
            for request in step(world):
                world.reply(request)
        fetches += step(world)
    assert [one.body.hold_ms > 0 for one in fetches] == [True] * 4
    assert not pulse(world, fetches[0])
    answer(world, fetches[0])
    assert 4 in [number for request in step(world) for number in listed(request)]


@pytest.mark.parametrize("limit", [{"max_wait_ms": 499}, {"min_bytes": 2}])
def test_a_short_wait_or_a_minimum_size_prevents_holds(limit):
    world = FetchWorld(1, limits=LIMITS._replace(**limit))
    world.fetcher.uses_sessions = False
    world.assign(0)
    world.exchange(2)
    assert world.only_request().body.hold_ms == 0
