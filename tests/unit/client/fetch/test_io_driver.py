"""Tests for `FetchAgent`: requests, wake-ups and new partitions of subscribed topics."""

import threading

import pytest

from ringlog.client.errors import (
    Busy,
    ClientClosed,
    NoBrokerReachable,
    NotLeader,
    PartitionDamaged,
    StaleTopic,
)
from ringlog.client.fetch.health import health_of
from ringlog.client.fetch.partition_state import ARRIVING_GRACE_MS, FetchStatus
from ringlog.client.network.connections import flow_control
from ringlog.client.network.requests import LEADER_CHECK_MS, AtBroker, Response
from ringlog.client.protocol.messages import (
    EARLIEST,
    FetchRequest,
    ListOffsetsRequest,
    MetadataResponse,
)
from ringlog.storage.types import TopicPartition
from tests.unit.client.agent_world import AgentWorld
from tests.unit.client.fetch_world import topic_metadata


def is_woken(world: AgentWorld) -> Waiter:
    return Waiter(world)


class Waiter:
    """A thread that waits on the condition. Its `with` block ends once it has been notified."""

    def __init__(self, world: AgentWorld) -> None:
        self.changed = world.agent.changed
        self.woken = False
        self.thread = threading.Thread(target=self._wait)

    def _wait(self) -> None:
        with self.changed:
            self.ready.set()
            self.woken = self.changed.wait(10)

    def __enter__(self) -> Waiter:
        self.ready = threading.Event()
        self.thread.start()
        self.ready.wait(10)
        return self

    def __exit__(self, *_: object) -> None:
        self.thread.join()
        assert self.woken


def test_offset_lookups_time_out_sooner_than_fetches() -> None:
    world = AgentWorld(2)
    world.assign(0, 1)
    world.turn()
    lookups = world.take_requests()
    assert [request.route for request in lookups] == [AtBroker(0), AtBroker(1)]
    assert all(isinstance(request.body, ListOffsetsRequest) for request in lookups)
    assert {request.timeout_ms for request in lookups} == {1_000}
    assert not any(request.retry for request in lookups)
    for request in lookups:
        world.answer(request)
    world.turn()
    fetches = world.take_requests()
    assert all(isinstance(request.body, FetchRequest) for request in fetches)
    assert {request.timeout_ms for request in fetches} == {3_500}
    assert not any(request.retry for request in fetches)


def test_response_wakes_waiters() -> None:
    world = AgentWorld()
    world.assign(0)
    world.turn()
    (look,) = world.take_requests()
    with is_woken(world):
        world.answer(look)
    assert world.partition_state().status is FetchStatus.READY


def test_error_without_a_response_wakes_waiters() -> None:
    world = AgentWorld()
    world.assign(0)
    world.partition_state().halt(PartitionDamaged("bad"))
    with is_woken(world):
        world.turn()


def test_stopping_the_client_wakes_waiters() -> None:
    world = AgentWorld()
    error = ClientClosed("closed")
    with is_woken(world):
        world.agent.on_client_ended(error)
    assert world.agent.failure is error


def test_stale_topics_are_refreshed_once() -> None:
    world = AgentWorld()
    world.assign(0)
    world.turn()
    world.answer(world.take_requests()[0], NotLeader("moved"))
    world.turn()
    world.agent.tick(world.now_ms)
    assert world.network.refreshed == ["t"]


def test_next_deadline_is_the_end_of_the_first_backoff() -> None:
    world = AgentWorld(2)
    world.assign(0, 1)
    world.turn()
    one, two = world.take_requests()
    world.answer(one, Busy("full"))
    world.answer(two, Busy("full"))
    due_ms = min(world.partition_state(number).not_before_ms for number in (0, 1))
    assert world.agent.tick(world.now_ms) == due_ms
    world.run()
    next_ms = world.agent.tick(world.now_ms)
    assert next_ms is not None
    assert next_ms > world.now_ms + LEADER_CHECK_MS, "only the overdue check remains"


def test_next_deadline_is_when_a_response_becomes_overdue() -> None:
    world = AgentWorld()
    world.assign(0)
    assert world.turn() == world.now_ms + LEADER_CHECK_MS
    (look,) = world.take_requests()
    world.answer(look)
    assert world.agent.tick(world.now_ms) == world.now_ms + 500 + LEADER_CHECK_MS


def test_each_metadata_response_triggers_another_refresh_while_a_leader_is_missing() -> None:
    world = AgentWorld()
    world.assign(0)
    world.turn()
    world.answer(world.take_requests()[0], NoBrokerReachable("gone"))
    for number in range(1, 5):
        world.network.metadata_responses += 1
        world.agent.tick(world.now_ms)
        assert world.network.refreshed == ["t"] * number, "the election can end at any time"


def test_offset_finders_run_alongside_the_fetcher() -> None:
    world = AgentWorld(2)
    world.leader.append(1, 5)
    finder = world.fetcher.offset_finder({world.topic_partition(1): 2_000})
    world.agent.finders.append(finder)
    world.turn()
    (look,) = world.take_requests()
    with is_woken(world):
        world.answer(look)
    assert finder.states[world.topic_partition(1)].found == 2
    assert world.fetcher.states == {}


def test_a_finder_backs_off_and_refreshes_like_the_fetcher() -> None:
    world = AgentWorld()
    finder = world.fetcher.offset_finder({world.topic_partition(): EARLIEST})
    world.agent.finders.append(finder)
    world.turn()
    world.answer(world.take_requests()[0], NotLeader("moved"))
    due_ms = finder.states[world.topic_partition()].not_before_ms
    assert world.agent.tick(world.now_ms) == due_ms
    assert world.network.refreshed == ["t"]


def grown(world: AgentWorld, partitions: int, topic: str = "t") -> None:
    world.metadata.apply(MetadataResponse("c", 0, [], [topic_metadata(partitions, topic)]))
    world.network.metadata_responses += 1
    world.turn()


def test_new_partitions_of_a_subscribed_topic_start_at_the_earliest_offset() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.subscribed = ("t",)
    world.run()
    grown(world, 3)
    assert world.agent.new_partitions == [world.topic_partition(1), world.topic_partition(2)]
    assert world.partition_state(1).target_ms == EARLIEST
    grown(world, 3)
    assert len(world.agent.new_partitions) == 2


def test_new_partitions_do_not_restart_halted_ones_or_clear_their_errors() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.subscribed = ("t",)
    world.run()
    world.agent.fetcher.fail(world.partition_state(0), StaleTopic("topic recreated"))
    grown(world, 2)
    assert world.agent.new_partitions == [world.topic_partition(1)]
    assert isinstance(world.agent.fetcher.take_error(), StaleTopic)


def test_manual_assignment_gains_no_partitions() -> None:
    world = AgentWorld()
    world.assign(0)
    grown(world, 3)
    assert world.agent.new_partitions == []
    assert list(world.fetcher.states) == [world.topic_partition(0)]


def test_unknown_or_unassigned_topic_gains_no_partitions() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.subscribed = ("t", "u", "v")
    grown(world, 2, topic="u")
    assert world.agent.new_partitions == []
    assert TopicPartition("u", 0) not in world.fetcher.states


def test_metadata_is_checked_only_after_a_response() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.subscribed = ("t",)
    world.turn()
    world.metadata.apply(MetadataResponse("c", 0, [], [topic_metadata(3)]))
    world.turn()
    assert world.agent.new_partitions == []


def test_wake_runs_an_event_loop_iteration() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.wake()
    assert world.partition_state().status is FetchStatus.READY


def test_forked_child_gets_an_unlocked_condition() -> None:
    world = AgentWorld()
    before = world.agent.changed
    world.agent.on_forked()
    assert world.agent.changed is not before


def test_slow_response_reduces_the_fetch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow_control, "MIN_BYTES", 7)
    world = AgentWorld()
    world.assign(0)
    world.run(1)
    world.turn()
    (late,) = world.take_requests()
    world.now_ms += 3_500
    world.answer(late, Busy("late"))
    world.turn()
    _, following = world.take_requests()
    assert isinstance(following.body, FetchRequest)
    assert following.body.max_bytes == 7


@pytest.mark.parametrize("is_behind_records", [False, True])
def test_high_latency_alone_does_not_reduce_the_fetch_size(
    monkeypatch: pytest.MonkeyPatch, *, is_behind_records: bool
) -> None:
    monkeypatch.setattr(flow_control, "MIN_BYTES", 7)
    world = AgentWorld()
    world.assign(0)
    world.run(1)
    world.turn()
    world.now_ms += 3_500
    world.answer(world.take_requests()[0], Busy("late"))
    world.turn()
    trip, fetch = world.take_requests()
    world.now_ms += 3_000
    if is_behind_records:
        fetch.on_done(Response(frames=[b"x"], error=Busy("late")), world.now_ms)
    trip.on_done(Response(), world.now_ms)
    if not is_behind_records:
        world.answer(fetch, Busy("late"))
    world.turn()
    following = world.take_requests()[-1].body
    assert isinstance(following, FetchRequest)
    assert (following.max_bytes == 7) == is_behind_records


def test_queued_responses_are_handled_before_new_requests() -> None:
    world = AgentWorld()
    world.assign(0)
    for has_completions, count in ((True, 0), (False, 1)):
        world.network.has_completions = has_completions
        world.turn()
        assert len(world.take_requests()) == count


@pytest.mark.parametrize("is_arriving", [False, True])
def test_response_in_transit_is_not_reported_as_missing(*, is_arriving: bool) -> None:
    world = AgentWorld()
    world.assign(0)
    world.run(1)
    world.turn()
    (fetch,), state = world.take_requests(), world.partition_state()
    assert fetch.on_transfer_check is not None
    fetch.on_transfer_check(is_arriving)
    why = health_of([state], None, 0, state.overdue_ms).why
    assert ("is slow" if is_arriving else "no response") in why
    assert state.is_unreadable(state.stalled_ms) != is_arriving
    assert state.is_unreadable(state.stalled_ms + ARRIVING_GRACE_MS), "the grace period is limited"
