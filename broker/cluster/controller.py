"""The controller's state machine for creating, growing and deleting topics.

Brokers gossip the state of their replicas (`broker.cluster.topic_lifecycle`), and the controller
records its decisions in the registry. A standalone broker is its own controller.

| Topic            | Brokers report                | The controller                          |
|------------------|-------------------------------|-----------------------------------------|
| creating         | READY from every replica      | sets it online                          |
| creating         | FAILED from one replica       | rolls back by marking it deleting       |
| creating         | nothing, and a broker is down | rolls back, so that the client retries  |
| online, growing  | READY from every new replica  | sets the new partitions online          |
| online, growing  | FAILED from one replica       | fails the request, but keeps trying     |
| deleting         | GONE from every live broker   | removes it, listing dead ones as pending|
| removed, pending | GONE from a returned broker   | takes that broker off the pending list  |

All progress is in the registry, so a new controller continues where the old one stopped.

A request is answered once every reachable broker has seen the new registry version, or after
`PROPAGATION_TIMEOUT_MS`. Any broker then knows the topic, although leader information spreads by
gossip and may lag briefly.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TypeVar

from ringlog.broker.cluster.replication_factor import fragility
from ringlog.broker.cluster.topic_lifecycle import replication_factor_of
from ringlog.broker.peers.gossip import Mesh
from ringlog.broker.peers.replica_states import MADE, WHOLE_TOPIC, Holding, HoldingState
from ringlog.broker.runtime.error_codes import once_begun
from ringlog.broker.runtime.interface import Shell
from ringlog.client.errors import (
    BrokerError,
    ErrorInfo,
    LeaderNotAvailable,
    RequestTimedOut,
    UnknownTopic,
    error_from,
)
from ringlog.registry.errors import ChangeUnknown, RegistryAway
from ringlog.registry.errors import NotController as Deposed
from ringlog.registry.interface import Membership, Registry
from ringlog.registry.model import Assignment, RegistryState, TopicInfo, TopicState
from ringlog.storage.errors import DiskFull, StorageError

R = TypeVar("R")
Ended = Callable[[TopicInfo | None, Exception | None], None]
"""Completion callback of an operation. Receives the topic's current state or an error."""

SEEN_GRACE_MS = 2000
RETRY_MS = 1000

_log = logging.getLogger(__name__)


class _Task:
    """A topic that is being created, grown or deleted, and the requests that wait for it."""

    __slots__ = ("busy", "creates", "deletes", "failure", "grows", "topic")

    def __init__(self, topic: TopicInfo) -> None:
        self.topic = topic
        self.busy = False
        self.failure: Exception | None = None
        """The error that is causing the creation to be rolled back."""
        self.creates: list[Ended] = []
        self.grows: list[Ended] = []
        self.deletes: list[Ended] = []


class _Waiter:
    """A response that is delayed until all reachable brokers have seen a registry version."""

    __slots__ = ("answer", "due_ms", "topic", "version")

    def __init__(
        self, version: int, topic: TopicInfo, due_ms: int, answer: Callable[[], None]
    ) -> None:
        self.version = version
        self.topic = topic
        self.due_ms = due_ms
        self.answer = answer


class Controller:
    """Runs topic operations while this broker is the controller. Runs on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        registry: Registry,
        mesh: Mesh,
        broker_id: int,
        retry: Callable[[bytes], None],
    ) -> None:
        """The controller is idle until `follow` is called.

        `retry` takes a topic UUID and makes this broker retry the replicas that it failed to
        create.
        """
        self._shell = shell
        self._registry = registry
        self._mesh = mesh
        self._broker_id = broker_id
        self._retry = retry
        self._view = RegistryState()
        self._members = registry.membership()
        self._tasks: dict[bytes, _Task] = {}
        self._waiters: list[_Waiter] = []
        self._confirming: set[bytes] = set()
        self._stopped = False

    @property
    def is_active(self) -> bool:
        """Whether this broker is the controller and is connected to the registry."""
        return self._members.controller_id == self._broker_id and self._members.connected

    # -- events

    def follow(self, view: RegistryState, members: Membership) -> None:
        """Update the pending operations after a change of the registry or its broker list."""
        self._view, self._members = view, members
        if not self.is_active:
            self._resign()
            return
        left = set(self._tasks)
        for topic in view.topics.values():
            left.discard(topic.topic_uuid)
            task = self._tasks.get(topic.topic_uuid)
            if task is not None:
                task.topic = topic
            elif _is_on_its_way(topic):
                self._tasks[topic.topic_uuid] = _Task(topic)
        for topic_uuid in left:
            if not self._tasks[topic_uuid].busy:
                self._forgotten(self._tasks[topic_uuid])
        self.look()

    def look(self) -> None:
        """Advance all pending operations. Call this when gossiped replica states change."""
        if self._stopped:
            return
        if self.is_active:
            for task in list(self._tasks.values()):
                self._advance(task)
            for key in self._view.deleted:
                self._confirm(bytes.fromhex(key))
        self._answer_seen()

    def stop(self) -> None:
        """Stop advancing operations."""
        self._stopped = True

    # -- operations

    def create(self, topic: TopicInfo, ended: Ended) -> None:
        """Create a topic. A repeated request id returns the topic that it first created."""

        def registered(made: TopicInfo | None, error: Exception | None) -> None:
            if made is None:
                ended(None, error)
            elif _is_on_its_way(made):
                task = self._task(made)
                task.creates.append(ended)
                self._advance(task)
            else:
                self._end_seen(made, ended)

        self._change(lambda: self._registry.create_topic(topic), registered)

    def delete(self, name: str, topic_uuid: bytes, ended: Ended) -> None:
        """Delete a topic. It can no longer be read or written when `ended` is called."""

        def marked(topic: TopicInfo | None, error: Exception | None) -> None:
            if topic is None:
                ended(None, error)
            else:
                task = self._task(topic)
                task.deletes.append(ended)
                self._advance(task)

        self._change(lambda: self._registry.mark_deleting(name, topic_uuid), marked)

    def alter(self, name: str, changes: Mapping[str, str | None], ended: Ended) -> None:
        """Apply setting changes, which the caller must have validated."""

        def altered(topic: TopicInfo | None, error: Exception | None) -> None:
            if topic is None:
                ended(None, error)
            else:
                self._end_seen(topic, ended)

        self._change(lambda: self._registry.alter_topic(name, b"", changes), altered)

    def add_partitions(
        self, name: str, added: Sequence[Assignment], first: int, ended: Ended
    ) -> None:
        """Add partitions numbered from `first`. If `added` is empty, resume an earlier addition."""

        def grown(topic: TopicInfo | None, error: Exception | None) -> None:
            if topic is None:
                ended(None, error)
                return
            task = self._task(topic)
            task.grows.append(ended)
            if not added:
                self._retry(topic.topic_uuid)
            self._advance(task)

        present = self._view.topics.get(name)
        if present is not None and not added:
            grown(present, None)
        else:
            self._change(
                lambda: self._registry.add_partitions(name, b"", added, first=first), grown
            )

    # -- one topic

    def _task(self, topic: TopicInfo) -> _Task:
        task = self._tasks.get(topic.topic_uuid)
        if task is None:
            task = self._tasks[topic.topic_uuid] = _Task(topic)
        task.topic = topic
        return task

    def _advance(self, task: _Task) -> None:
        """Take a topic's next step, or answer the waiting requests if it has none left."""
        if task.busy or self._stopped:
            return
        topic = task.topic
        if topic.state is TopicState.DELETING:
            self._advance_delete(task)
        elif _is_on_its_way(topic):
            self._advance_create(task)
        else:
            self._finish(task)

    def _advance_create(self, task: _Task) -> None:
        topic = task.topic
        failure = self._failure(topic) or self._absence(topic)
        if task.failure is not None:
            self._take_back(task)
        elif failure is not None and topic.state is TopicState.CREATING:
            task.failure = failure
            self._take_back(task)
        elif failure is not None:
            grows, task.grows = task.grows, []
            for ended in grows:
                ended(None, once_begun(failure))
        elif all(self._is_ready(topic, number, broker) for number, broker in _growing(topic)):
            self._decide(task, lambda: self._registry.set_online(topic.name, topic.topic_uuid))

    def _take_back(self, task: _Task) -> None:
        topic = task.topic
        self._decide(task, lambda: self._registry.mark_deleting(topic.name, topic.topic_uuid))

    def _advance_delete(self, task: _Task) -> None:
        topic = task.topic
        rows = self._mesh.rows_of(topic.topic_uuid).get(WHOLE_TOPIC, {})
        holders = {broker for row in topic.partitions for broker in row.holders}
        left = [broker for broker in sorted(holders) if not _is_gone(rows.get(broker))]
        for broker in left:
            row = rows.get(broker)
            if row is not None and row.error is not None:
                self._fail_deletes(task, row.error)
        if any(self._is_alive(broker) for broker in left):
            return

        def forget() -> TopicInfo:
            self._registry.remove_topic(topic.name, topic.topic_uuid, left)
            return topic

        self._decide(task, forget, lambda: self._forgotten(task))

    def _forgotten(self, task: _Task) -> None:
        """Complete a topic's requests after it has been removed from the registry."""
        topic = task.topic
        self._tasks.pop(topic.topic_uuid, None)
        for ended in task.deletes:
            self._end_seen(topic, ended)
        failure = task.failure or UnknownTopic(f"topic {topic.name!r} was deleted")
        for ended in [*task.creates, *task.grows]:
            ended(None, failure)

    def _fail_deletes(self, task: _Task, info: ErrorInfo) -> None:
        """Fail the delete requests with a broker's error. That broker keeps retrying."""
        deletes, task.deletes = task.deletes, []
        for ended in deletes:
            ended(None, once_begun(error_from(info)))

    def _finish(self, task: _Task) -> None:
        """Complete the requests for a topic whose partitions are all online."""
        self._tasks.pop(task.topic.topic_uuid, None)
        for ended in [*task.creates, *task.grows]:
            self._end_seen(task.topic, ended)

    def _confirm(self, topic_uuid: bytes) -> None:
        row = self._view.deleted.get(topic_uuid.hex())
        if row is None or topic_uuid in self._confirming:
            return
        rows = self._mesh.rows_of(topic_uuid).get(WHOLE_TOPIC, {})
        gone = [broker for broker in row.pending if _is_gone(rows.get(broker))]
        if not gone:
            return
        self._confirming.add(topic_uuid)

        def confirmed(_none: None, error: Exception | None) -> None:
            self._confirming.discard(topic_uuid)
            if error is not None:
                self._later()

        self._change(lambda: self._registry.confirm_deleted(topic_uuid, gone), confirmed)

    # -- gossiped replica states

    def _is_ready(self, topic: TopicInfo, number: int, broker: int) -> bool:
        row = self._mesh.rows_of(topic.topic_uuid).get(number, {}).get(broker)
        return row is not None and row.state in MADE

    def _failure(self, topic: TopicInfo) -> BrokerError | None:
        rows = self._mesh.rows_of(topic.topic_uuid)
        for number, broker in _growing(topic):
            row = rows.get(number, {}).get(broker)
            if row is not None and row.state is HoldingState.FAILED and row.error is not None:
                return error_from(row.error)
        return None

    def _absence(self, topic: TopicInfo) -> BrokerError | None:
        """Return an error if a broker died before it created an assigned replica, else None."""
        for number, broker in _growing(topic):
            if not self._is_ready(topic, number, broker) and not self._is_alive(broker):
                # Added partitions stay in the registry, and are created when the broker returns.
                kind = LeaderNotAvailable if topic.state is TopicState.CREATING else RequestTimedOut
                return kind(
                    f"partition {topic.name}-{number} was assigned to broker {broker}, "
                    "which has gone down",
                    hint="retry to have it assigned to a live broker",
                )
        return None

    def _is_alive(self, broker: int) -> bool:
        registered = any(row.broker_id == broker for row in self._members.brokers)
        return broker == self._broker_id or registered or self._mesh.is_connected(broker)

    # -- registry changes

    def _decide(
        self,
        task: _Task,
        change: Callable[[], TopicInfo],
        then: Callable[[], None] | None = None,
    ) -> None:
        """Write one step of a topic operation to the registry, then continue from the result."""

        def decided(topic: TopicInfo | None, error: Exception | None) -> None:
            task.busy = False
            if topic is None:
                assert error is not None, "a change returns a topic or an error"
                self._not_decided(task, error)
            elif then is not None:
                then()
            else:
                if task.topic.state is TopicState.CREATING and topic.state is TopicState.ONLINE:
                    _note_created(topic)
                task.topic = topic
                self._advance(task)

        task.busy = True
        self._change(change, decided)

    def _not_decided(self, task: _Task, error: Exception) -> None:
        if isinstance(error, (RegistryAway, ChangeUnknown)):
            self._later()  # if the change was applied after all, `follow` will see it
            return
        if isinstance(error, Deposed):
            return  # `follow` will be called with the new controller
        if task.failure is None and task.topic.state is TopicState.CREATING:
            task.failure = error
            self._take_back(task)
            return
        _log.warning("topic %s is %s: %s", task.topic.name, task.topic.state, error)
        for ended in [*task.creates, *task.grows, *task.deletes]:
            ended(None, task.failure or once_begun(error))
        task.creates, task.grows, task.deletes = [], [], []
        if isinstance(error, DiskFull):
            self._later()
        else:
            self._tasks.pop(task.topic.topic_uuid, None)

    def _later(self) -> None:
        self._shell.call_at(self._shell.monotonic_ms() + RETRY_MS, self.look)

    def _change(
        self, fn: Callable[[], R], on_done: Callable[[R | None, Exception | None], None]
    ) -> None:
        """Run a registry change on a worker. Storage errors other than a full disk are fatal."""

        def changed(result: R | None, error: Exception | None) -> None:
            if isinstance(error, StorageError) and not isinstance(error, DiskFull):
                self._shell.fatal(error)
            on_done(result, error)

        self._shell.run(fn, changed)

    def _resign(self) -> None:
        """Fail all pending requests, because this broker is no longer the active controller."""
        tasks, self._tasks = self._tasks, {}
        error = RequestTimedOut("this broker is no longer the controller", hint="retry the request")
        for task in tasks.values():
            for ended in [*task.creates, *task.grows, *task.deletes]:
                ended(None, error)
        self._answer_seen()

    # -- waiting for propagation

    def _end_seen(self, topic: TopicInfo, ended: Ended) -> None:
        """Call `ended` once every reachable broker has seen the change, or after a timeout."""
        version = self._registry.view().version
        due_ms = self._shell.monotonic_ms() + SEEN_GRACE_MS
        waiter = _Waiter(version, topic, due_ms, partial(ended, topic, None))
        self._waiters.append(waiter)
        self._answer_seen()
        if waiter in self._waiters:
            self._shell.call_at(due_ms, self._answer_seen)

    def _answer_seen(self) -> None:
        now_ms = self._shell.monotonic_ms()
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if now_ms >= waiter.due_ms or self._is_seen(waiter):
                waiter.answer()
            else:
                self._waiters.append(waiter)

    def _is_seen(self, waiter: _Waiter) -> bool:
        if self._view.version < waiter.version:
            return False
        for row in self._members.brokers:
            broker = row.broker_id
            if broker == self._broker_id or not self._mesh.is_connected(broker):
                continue
            if self._mesh.version_seen(broker) < waiter.version:
                return False
        present = self._view.topics.get(waiter.topic.name)
        if present is None or present.topic_uuid != waiter.topic.topic_uuid:
            return True
        return all(self._is_served(present, number) for number in range(len(present.partitions)))

    def _is_served(self, topic: TopicInfo, number: int) -> bool:
        rows = self._mesh.rows_of(topic.topic_uuid).get(number, {})
        return topic.partitions[number].creating or any(
            row.state in {HoldingState.LEADING, HoldingState.DOWN} for row in rows.values()
        )


def _note_created(topic: TopicInfo) -> None:
    count, factor = len(topic.partitions), replication_factor_of(topic)
    _log.info("topic %s created, partitions: %d, replication factor: %d", topic.name, count, factor)
    if text := fragility(topic):
        _log.warning("%s", text)


def _is_on_its_way(topic: TopicInfo) -> bool:
    return topic.state is not TopicState.ONLINE or any(row.creating for row in topic.partitions)


def _growing(topic: TopicInfo) -> Iterator[tuple[int, int]]:
    """Yield (partition, broker id) for each replica that is being created."""
    for number, row in enumerate(topic.partitions):
        if row.creating or topic.state is TopicState.CREATING:
            for broker in row.replicas:
                yield number, broker


def _is_gone(row: Holding | None) -> bool:
    return row is not None and row.state is HoldingState.GONE
