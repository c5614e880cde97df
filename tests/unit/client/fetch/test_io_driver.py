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
from ringlog.client.fetch.partition_state import ARRIVING_MS, SlotState
from ringlog.client.network import flow_control
from ringlog.client.network.requests import PATIENCE_MS, Answer, AtBroker
from ringlog.client.protocol.messages import (
    EARLIEST,
    FetchRequest,
    ListOffsetsRequest,
    MetadataResponse,
)
from ringlog.storage.types import TopicPartition
from tests.unit.client.agent_world import AgentWorld
from tests.unit.client.fetch_world import topic_metadata


def is_woken(world: AgentWorld) -> "Waiter":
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

    def __enter__(self) -> "Waiter":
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
    looks = world.asked()
    assert [request.route for request in looks] == [AtBroker(0), AtBroker(1)]
    assert all(isinstance(request.body, ListOffsetsRequest) for request in looks)
    assert {request.timeout_ms for request in looks} == {1_000}
    assert not any(request.retry for request in looks)
    for request in looks:
        world.answer(request)
    world.turn()
    fetches = world.asked()
    assert all(isinstance(request.body, FetchRequest) for request in fetches)
    assert {request.timeout_ms for request in fetches} == {3_500}
    assert not any(request.retry for request in fetches)


def test_response_wakes_waiters() -> None:
    world = AgentWorld()
    world.assign(0)
    world.turn()
    (look,) = world.asked()
    with is_woken(world):
        world.answer(look)
    assert world.slot().state is SlotState.READY


def test_error_without_a_response_wakes_waiters() -> None:
    world = AgentWorld()
    world.assign(0)
    world.slot().halt(PartitionDamaged("bad"))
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
    world.answer(world.asked()[0], NotLeader("moved"))
    world.turn()
    world.agent.turn(world.now_ms)
    assert world.session.refreshed == ["t"]


def test_next_deadline_is_the_end_of_the_first_backoff() -> None:
    world = AgentWorld(2)
    world.assign(0, 1)
    world.turn()
    one, two = world.asked()
    world.answer(one, Busy("full"))
    world.answer(two, Busy("full"))
    due_ms = min(world.slot(number).not_before_ms for number in (0, 1))
    assert world.agent.turn(world.now_ms) == due_ms
    world.run()
    next_ms = world.agent.turn(world.now_ms)
    assert next_ms is not None
    assert next_ms > world.now_ms + PATIENCE_MS, "only the overdue check remains"


def test_next_deadline_is_when_a_response_becomes_overdue() -> None:
    world = AgentWorld()
    world.assign(0)
    assert world.turn() == world.now_ms + PATIENCE_MS
    (look,) = world.asked()
    world.answer(look)
    assert world.agent.turn(world.now_ms) == world.now_ms + 500 + PATIENCE_MS


def test_each_metadata_response_triggers_another_refresh_while_a_leader_is_missing() -> None:
    world = AgentWorld()
    world.assign(0)
    world.turn()
    world.answer(world.asked()[0], NoBrokerReachable("gone"))
    for number in range(1, 5):
        world.session.metadata_answers += 1
        world.agent.turn(world.now_ms)
        assert world.session.refreshed == ["t"] * number, "the election can end at any time"


def test_offset_finders_run_alongside_the_fetcher() -> None:
    world = AgentWorld(2)
    world.leader.append(1, 5)
    finder = world.fetcher.finder({world.place(1): 2_000})
    world.agent.finders.append(finder)
    world.turn()
    (look,) = world.asked()
    with is_woken(world):
        world.answer(look)
    assert finder.slots[world.place(1)].found == 2
    assert world.fetcher.slots == {}


def test_a_finder_backs_off_and_refreshes_like_the_fetcher() -> None:
    world = AgentWorld()
    finder = world.fetcher.finder({world.place(): EARLIEST})
    world.agent.finders.append(finder)
    world.turn()
    world.answer(world.asked()[0], NotLeader("moved"))
    due_ms = finder.slots[world.place()].not_before_ms
    assert world.agent.turn(world.now_ms) == due_ms
    assert world.session.refreshed == ["t"]


def grown(world: AgentWorld, partitions: int, topic: str = "t") -> None:
    world.metadata.apply(MetadataResponse("c", 0, [], [topic_metadata(partitions, topic)]))
    world.session.metadata_answers += 1
    world.turn()


def test_new_partitions_of_a_subscribed_topic_start_at_the_earliest_offset() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.subscribed = ("t",)
    world.run()
    grown(world, 3)
    assert world.agent.gained == [world.place(1), world.place(2)]
    assert world.slot(1).target_ms == EARLIEST
    grown(world, 3)
    assert len(world.agent.gained) == 2


def test_new_partitions_do_not_restart_halted_ones_or_clear_their_errors() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.subscribed = ("t",)
    world.run()
    world.agent.fetcher.fail(world.slot(0), StaleTopic("made again"))
    grown(world, 2)
    assert world.agent.gained == [world.place(1)]
    assert isinstance(world.agent.fetcher.take_error(), StaleTopic)


def test_manual_assignment_gains_no_partitions() -> None:
    world = AgentWorld()
    world.assign(0)
    grown(world, 3)
    assert world.agent.gained == []
    assert list(world.fetcher.slots) == [world.place(0)]


def test_unknown_or_unassigned_topic_gains_no_partitions() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.subscribed = ("t", "u", "v")
    grown(world, 2, topic="u")
    assert world.agent.gained == []
    assert TopicPartition("u", 0) not in world.fetcher.slots


def test_metadata_is_checked_only_after_a_response() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.subscribed = ("t",)
    world.turn()
    world.metadata.apply(MetadataResponse("c", 0, [], [topic_metadata(3)]))
    world.turn()
    assert world.agent.gained == []


def test_wake_runs_an_event_loop_iteration() -> None:
    world = AgentWorld()
    world.assign(0)
    world.agent.wake()
    assert world.slot().state is SlotState.READY


def test_forked_child_gets_an_unlocked_condition() -> None:
    world = AgentWorld()
    before = world.agent.changed
    world.agent.on_forked()
    assert world.agent.changed is not before


def test_slow_response_reduces_the_fetch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow_control, "LEAST_BYTES", 7)
    world = AgentWorld()
    world.assign(0)
    world.run(1)
    world.turn()
    (late,) = world.asked()
    world.now_ms += 3_500
    world.answer(late, Busy("late"))
    world.turn()
    _, following = world.asked()
    assert isinstance(following.body, FetchRequest)
    assert following.body.max_bytes == 7


@pytest.mark.parametrize("is_behind_records", [False, True])
def test_high_latency_alone_does_not_reduce_the_fetch_size(
    monkeypatch: pytest.MonkeyPatch, *, is_behind_records: bool
) -> None:
    monkeypatch.setattr(flow_control, "LEAST_BYTES", 7)
    world = AgentWorld()
    world.assign(0)
    world.run(1)
    world.turn()
    world.now_ms += 3_500
    world.answer(world.asked()[0], Busy("late"))
    world.turn()
    trip, fetch = world.asked()
    world.now_ms += 3_000
    if is_behind_records:
        fetch.on_done(Answer(frames=[b"x"], error=Busy("late")), world.now_ms)
    trip.on_done(Answer(), world.now_ms)
    if not is_behind_records:
        world.answer(fetch, Busy("late"))
    world.turn()
    following = world.asked()[-1].body
    assert isinstance(following, FetchRequest)
    assert (following.max_bytes == 7) == is_behind_records


def test_queued_responses_are_handled_before_new_requests() -> None:
    world = AgentWorld()
    world.assign(0)
    for has_answers, count in ((True, 0), (False, 1)):
        world.session.has_answers = has_answers
        world.turn()
        assert len(world.asked()) == count


@pytest.mark.parametrize("is_arriving", [False, True])
def test_response_in_transit_is_not_reported_as_missing(*, is_arriving: bool) -> None:
    world = AgentWorld()
    world.assign(0)
    world.run(1)
    world.turn()
    (fetch,), slot = world.asked(), world.slot()
    assert fetch.on_look is not None
    fetch.on_look(is_arriving)
    why = health_of([slot], None, 0, slot.late_ms).why
    assert ("is slow" if is_arriving else "no response") in why
    assert slot.is_unreadable(slot.silent_ms) != is_arriving
    assert slot.is_unreadable(slot.silent_ms + ARRIVING_MS), "the grace period is limited"
