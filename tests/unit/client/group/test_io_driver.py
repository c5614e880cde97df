"""The driver that connects the group core to the network and the polling thread."""

import threading
from functools import partial
from types import SimpleNamespace
from typing import cast

import pytest

from ringlog.client.errors import GroupTaken
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.io_driver import GroupAgent
from ringlog.client.group.joining.coordinator_client import CoordinatorRequest
from ringlog.client.group.joining.rebalance_listener import Callbacks, Notice
from ringlog.client.group.member import GroupCore
from ringlog.client.group.redelivery.aborted_transactions import Aborts
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import ANY_BROKER, Response
from ringlog.client.protocol.messages import MetadataRequest
from ringlog.client.runtime.signal_safe import Monitor
from ringlog.storage.types import TopicPartition
from tests.unit.client.agent_world import AgentWorld

ZERO, ONE = TopicPartition("t", 0), TopicPartition("t", 1)


class RevokedPartition:
    is_revocation_reported = False

    def __init__(self, partition):
        self.partition = partition

    def on_revocation_reported(self):
        self.is_revocation_reported = True


class World(AgentWorld):
    """A driver around a scripted stub of the group core."""

    def __init__(self) -> None:
        super().__init__()
        self.due: list[CoordinatorRequest] = []
        self.notice: Notice | None = None
        self.was_locked: list[bool] = []
        self.core = SimpleNamespace(
            step=self.take_requests_due,
            next_deadline_ms=lambda now_ms: now_ms + 7,
            aborts=Aborts(None),
            take_notice=lambda _ahead: self.notice,
            member=SimpleNamespace(is_accepted=lambda _topics: True),
            needs_wakeup=False,
            waiters=0,
            partitions={},
            has_events=True,
            is_idle=False,
            _collects=False,
            in_flight=InFlightRecords(),
        )
        for name in ("take_wakeup", "put_back_notice", "on_notice_reported"):
            setattr(self.core, name, partial(getattr(GroupCore, name), self.core))
        self.group = GroupAgent(
            cast("Client", self.client), self.agent, cast("GroupCore", self.core)
        )

    def take_requests_due(self, _now_ms: int) -> list[CoordinatorRequest]:
        self.was_locked.append(is_locked(self))
        requests, self.due = self.due, []
        return requests

    def attend(self) -> None:
        self.run_operation(self.group.take_event(PrefetchQueue()))


def is_locked(world: AgentWorld) -> bool:
    """Return True if another thread cannot acquire the consumer's lock."""
    changed = world.agent.changed
    assert isinstance(changed, Monitor)
    got: list[bool] = []

    def take() -> None:
        if changed.acquire(blocking=False):
            changed.release()
            got.append(True)

    other = threading.Thread(target=take)
    other.start()
    other.join()
    return not got


def test_requests_are_sent_and_responses_handled_under_the_lock() -> None:
    world = World()
    answers: list[tuple[Response, int, bool]] = []

    def on_answer(answer: Response, now_ms: int) -> None:
        answers.append((answer, now_ms, is_locked(world)))

    world.due = [CoordinatorRequest(ANY_BROKER, MetadataRequest(), 900, on_answer)]
    assert world.group.tick(100) == 107
    assert world.was_locked == [True]
    (request,) = world.take_requests()
    assert (request.route, request.timeout_ms) == (ANY_BROKER, 900)
    answer = Response()
    request.on_done(answer, 111)
    assert answers == [(answer, 111, True)]


def test_waiting_threads_are_woken_when_the_core_asks() -> None:
    world = World()
    world.core.needs_wakeup = True
    woken = threading.Event()
    changed = world.agent.changed

    def wait() -> None:
        with changed:
            started.set()
            if changed.wait(20):
                woken.set()

    started = threading.Event()
    other = threading.Thread(target=wait)
    other.start()
    assert started.wait(20)
    world.group.tick(0)
    other.join(20)
    assert woken.is_set()
    assert world.core.needs_wakeup is False


def test_callbacks_run_in_order_before_a_partition_is_released() -> None:
    world = World()
    reported: list[object] = []
    partitions = [RevokedPartition(each) for each in (ONE, ZERO)]
    callbacks = Callbacks(
        lambda which: reported.append(("in", which, is_locked(world))),
        lambda which: reported.append(
            ("out", which, is_locked(world), [each.is_revocation_reported for each in partitions])
        ),
    )
    world.group.callbacks.register(("t",), callbacks)
    world.notice = Notice([ONE, ZERO], partitions)  # type: ignore[arg-type]  # stubs
    world.attend()
    assert reported == [
        ("in", [ZERO, ONE], False),
        ("out", [ZERO, ONE], False, [False, False]),
    ]
    assert [each.is_revocation_reported for each in partitions] == [True, True]
    assert world.core.in_flight.is_urgent


def test_callback_exception_propagates_without_delaying_the_release() -> None:
    world = World()
    assigned = RevokedPartition(ZERO)

    def fail(_which: list[TopicPartition]) -> None:
        raise ValueError("mine")

    world.group.callbacks.register(("t",), Callbacks(on_revoke=fail))
    world.notice = Notice([], [assigned])  # type: ignore[list-item]  # stub
    with pytest.raises(ValueError, match="mine"):
        world.attend()
    assert assigned.is_revocation_reported


def test_group_error_is_raised_and_no_event_is_a_no_op() -> None:
    world = World()
    world.attend()
    world.notice = Notice([], [], GroupTaken("in use"))
    with pytest.raises(GroupTaken):
        world.attend()
    assert (world.group.has_events, world.group.is_idle) == (True, False)


def test_wait_ends_when_the_condition_holds_or_the_client_fails() -> None:
    world = World()
    world.drop_requests = True

    def wait(until_ms: int) -> bool:
        with world.agent.changed:
            return world.run_operation(
                world.group.wait_until(lambda: world.core.needs_wakeup, until_ms)
            )

    assert wait(0) is False
    world.core.needs_wakeup = True
    assert wait(0) is True


def test_next_step_is_soon_if_due_within_a_tick_and_nothing_is_urgent() -> None:
    world = World()
    world.core.in_flight.needs_step = False
    assert not world.group.steps_soon(1_000), "none is due"
    world.group.tick(1_000)
    assert world.group.steps_soon(1_000)
    assert not world.group.steps_soon(900)
    world.core.in_flight.needs_step = True
    assert not world.group.steps_soon(1_000)


def test_step_is_skipped_while_responses_are_waiting() -> None:
    world = World()
    world.network.has_completions = True
    world.group.tick(0)
    assert world.was_locked == []
