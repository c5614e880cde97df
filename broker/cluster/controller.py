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

A replica whose broker was already down when it was assigned is left out of all this. That broker
creates it when it returns.

All progress is in the registry, so a new controller continues where the old one stopped.

A request is answered once every reachable broker has seen the new registry version, or after
`PROPAGATION_TIMEOUT_MS`. Any broker then knows the topic, although leader information spreads by
gossip and may lag briefly.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from ringlog.broker.cluster import deletions
from ringlog.broker.cluster.replication_factor import two_replica_warning
from ringlog.broker.cluster.topic_lifecycle import replication_factor_of
from ringlog.broker.peers.gossip import Gossip
from ringlog.broker.peers.replica_states import (
    CREATED_STATUSES,
    WHOLE_TOPIC,
    ReplicaState,
    ReplicaStatus,
)
from ringlog.broker.runtime.error_codes import broker_error_after_start
from ringlog.broker.runtime.interface import Runtime
from ringlog.client.errors import (
    BrokerError,
    ErrorInfo,
    LeaderNotAvailable,
    RequestTimedOut,
    UnknownTopic,
    error_from,
)
from ringlog.registry.errors import ChangeUnknown, RegistryUnreachable
from ringlog.registry.errors import NotController as Deposed
from ringlog.registry.interface import Membership, Registry
from ringlog.registry.model import Assignment, HistoryChange, RegistryState, TopicInfo, TopicState
from ringlog.registry.placement.assign import placeholder_directory
from ringlog.storage.errors import DiskFull, StorageError

OnComplete = Callable[[TopicInfo | None, Exception | None], None]
"""Completion callback of an operation. Receives the topic's current state or an error."""

PROPAGATION_TIMEOUT_MS = 2000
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
        self.creates: list[OnComplete] = []
        self.grows: list[OnComplete] = []
        self.deletes: list[OnComplete] = []


class _Waiter:
    """A response that is delayed until all reachable brokers have seen a registry version."""

    __slots__ = ("due_ms", "respond", "topic", "version")

    def __init__(
        self, version: int, topic: TopicInfo, due_ms: int, respond: Callable[[], None]
    ) -> None:
        self.version = version
        self.topic = topic
        self.due_ms = due_ms
        self.respond = respond


class Controller:
    """Runs topic operations while this broker is the controller. Runs on the reactor thread."""

    def __init__(
        self,
        shell: Runtime,
        registry: Registry,
        gossip: Gossip,
        broker_id: int,
        retry: Callable[[bytes], None],
    ) -> None:
        """The controller is idle until `follow` is called.

        `retry` takes a topic UUID and makes this broker retry the replicas that it failed to
        create.
        """
        self._runtime = shell
        self._registry = registry
        self._gossip = gossip
        self._broker_id = broker_id
        self._retry = retry
        self.is_withdrawn: Callable[[int], bool] = lambda _broker_id: False
        """Returns True if a broker counts as down because of a stalled disk. Set by `Cluster`."""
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
            elif _is_in_progress(topic):
                self._tasks[topic.topic_uuid] = _Task(topic)
        for topic_uuid in left:
            if not self._tasks[topic_uuid].busy:
                self._on_removed(self._tasks[topic_uuid])
        self.poll()

    def poll(self) -> None:
        """Advance all pending operations. Call this when gossiped replica states change."""
        if self._stopped:
            return
        if self.is_active:
            for task in list(self._tasks.values()):
                self._advance(task)
            for key in self._view.deleted:
                self._confirm_deletion(bytes.fromhex(key))
        self._release_waiters()

    def stop(self) -> None:
        """Stop advancing operations."""
        self._stopped = True

    # -- operations

    def create(self, topic: TopicInfo, ended: OnComplete) -> None:
        """Create a topic. A repeated request id returns the topic that it first created."""

        def registered(created: TopicInfo | None, error: Exception | None) -> None:
            if created is None:
                ended(None, error)
            elif _is_in_progress(created):
                task = self._task(created)
                task.creates.append(ended)
                self._advance(task)
            else:
                self._complete_when_seen(created, ended)

        self._change(lambda: self._registry.create_topic(topic), registered)

    def delete(self, name: str, topic_uuid: bytes, ended: OnComplete) -> None:
        """Delete a topic. It can no longer be read or written when `ended` is called."""

        def marked(topic: TopicInfo | None, error: Exception | None) -> None:
            if topic is None:
                ended(None, error)
            else:
                task = self._task(topic)
                task.deletes.append(ended)
                self._advance(task)

        self._change(lambda: self._registry.mark_deleting(name, topic_uuid), marked)

    def alter(self, name: str, changes: Mapping[str, str | None], ended: OnComplete) -> None:
        """Apply setting changes, which the caller must have validated."""

        def altered(topic: TopicInfo | None, error: Exception | None) -> None:
            if topic is None:
                ended(None, error)
            else:
                self._complete_when_seen(topic, ended)

        now_ms = self._runtime.now_ms()
        self._change(lambda: self._registry.alter_topic(name, b"", changes, now_ms), altered)

    def prepare_alteration(self, name: str, changes: Mapping[str, str], ended: OnComplete) -> None:
        """Check that the registry would store setting changes, without making them."""
        self._change(lambda: self._registry.prepare_alteration(name, changes), ended)

    def change_history(
        self, topic: TopicInfo, history: int, change: HistoryChange, ended: OnComplete
    ) -> None:
        """Change the record of a tiered topic's history."""

        def changed(_none: None, error: Exception | None) -> None:
            if error is not None:
                ended(None, error)
            else:
                self._complete_when_seen(topic, ended)

        store = partial(self._registry.change_history, topic.topic_uuid, history, change)
        self._change(store, changed)

    def record_deletion(self, mark: str, ended: OnComplete) -> None:
        """Store a deletion mark for the mirror."""
        self._change(lambda: deletions.record(self._registry, {mark}), ended)

    def add_partitions(
        self, name: str, added: Sequence[Assignment], first: int, ended: OnComplete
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
        elif _is_in_progress(topic):
            self._advance_create(task)
        else:
            self._finish(task)

    def _advance_create(self, task: _Task) -> None:
        topic = task.topic
        failure = self._failure(topic) or self._dead_broker_error(topic)
        if task.failure is not None:
            self._roll_back(task)
        elif failure is not None and topic.state is TopicState.CREATING:
            task.failure = failure
            self._roll_back(task)
        elif failure is not None:
            grows, task.grows = task.grows, []
            for ended in grows:
                ended(None, broker_error_after_start(failure))
        elif all(
            self._is_ready(topic, number, broker)
            for number, broker in _replicas_being_created(topic)
        ):
            self._write_step(task, lambda: self._registry.set_online(topic.name, topic.topic_uuid))

    def _roll_back(self, task: _Task) -> None:
        topic = task.topic
        self._write_step(task, lambda: self._registry.mark_deleting(topic.name, topic.topic_uuid))

    def _advance_delete(self, task: _Task) -> None:
        topic = task.topic
        rows = self._gossip.states_of(topic.topic_uuid).get(WHOLE_TOPIC, {})
        holders = {broker for row in topic.partitions for broker in row.holders}
        left = [broker for broker in sorted(holders) if not _is_gone(rows.get(broker))]
        # A broker too full to delete keeps trying, and is listed as pending like a dead one.
        errors = {one: error for one in left if one in rows and (error := rows[one].error)}
        if own_error := errors.pop(self._broker_id, None):
            self._fail_deletes(task, own_error)
        if any(self._is_alive(broker) and broker not in errors for broker in left):
            return

        def forget() -> TopicInfo:
            self._registry.remove_topic(topic.name, topic.topic_uuid, left)
            return topic

        self._write_step(task, forget, lambda: self._on_removed(task))

    def _on_removed(self, task: _Task) -> None:
        """Complete a topic's requests after it has been removed from the registry."""
        topic = task.topic
        self._tasks.pop(topic.topic_uuid, None)
        for ended in task.deletes:
            self._complete_when_seen(topic, ended)
        failure = task.failure or UnknownTopic(f"topic {topic.name!r} was deleted")
        for ended in [*task.creates, *task.grows]:
            ended(None, failure)

    def _fail_deletes(self, task: _Task, info: ErrorInfo) -> None:
        """Fail the delete requests with a broker's error. That broker keeps retrying."""
        deletes, task.deletes = task.deletes, []
        for ended in deletes:
            ended(None, broker_error_after_start(error_from(info)))

    def _finish(self, task: _Task) -> None:
        """Complete the requests for a topic whose partitions are all online."""
        self._tasks.pop(task.topic.topic_uuid, None)
        for ended in [*task.creates, *task.grows]:
            self._complete_when_seen(task.topic, ended)

    def _confirm_deletion(self, topic_uuid: bytes) -> None:
        row = self._view.deleted.get(topic_uuid.hex())
        if row is None or topic_uuid in self._confirming:
            return
        rows = self._gossip.states_of(topic_uuid).get(WHOLE_TOPIC, {})
        gone = [broker for broker in row.pending if _is_gone(rows.get(broker))]
        if not gone:
            return
        self._confirming.add(topic_uuid)

        def confirmed(_none: None, error: Exception | None) -> None:
            self._confirming.discard(topic_uuid)
            if error is not None:
                self._retry_later()

        self._change(lambda: self._registry.confirm_deleted(topic_uuid, gone), confirmed)

    # -- gossiped replica states

    def _is_ready(self, topic: TopicInfo, number: int, broker: int) -> bool:
        row = self._gossip.states_of(topic.topic_uuid).get(number, {}).get(broker)
        return row is not None and row.state in CREATED_STATUSES

    def _failure(self, topic: TopicInfo) -> BrokerError | None:
        rows = self._gossip.states_of(topic.topic_uuid)
        for number, broker in _replicas_being_created(topic):
            row = rows.get(number, {}).get(broker)
            if row is not None and row.state is ReplicaStatus.FAILED and row.error is not None:
                return error_from(row.error)
        return None

    def _dead_broker_error(self, topic: TopicInfo) -> BrokerError | None:
        """Return an error if a broker died before it created an assigned replica, else None."""
        for number, broker in _replicas_being_created(topic):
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
        if self.is_withdrawn(broker):
            return False
        registered = any(row.broker_id == broker for row in self._members.brokers)
        return broker == self._broker_id or registered or self._gossip.is_connected(broker)

    # -- registry changes

    def _write_step(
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
                self._on_step_failed(task, error)
            elif then is not None:
                then()
            else:
                if task.topic.state is TopicState.CREATING and topic.state is TopicState.ONLINE:
                    _log_created(topic)
                task.topic = topic
                self._advance(task)

        task.busy = True
        self._change(change, decided)

    def _on_step_failed(self, task: _Task, error: Exception) -> None:
        if isinstance(error, (RegistryUnreachable, ChangeUnknown)):
            self._retry_later()  # if the change was applied after all, `follow` will see it
            return
        if isinstance(error, Deposed):
            return  # `follow` will be called with the new controller
        if task.failure is None and task.topic.state is TopicState.CREATING:
            task.failure = error
            self._roll_back(task)
            return
        _log.warning("topic %s is %s: %s", task.topic.name, task.topic.state, error)
        for ended in [*task.creates, *task.grows, *task.deletes]:
            ended(None, task.failure or broker_error_after_start(error))
        task.creates, task.grows, task.deletes = [], [], []
        if isinstance(error, DiskFull):
            self._retry_later()
        else:
            self._tasks.pop(task.topic.topic_uuid, None)

    def _retry_later(self) -> None:
        self._runtime.call_at(self._runtime.monotonic_ms() + RETRY_MS, self.poll)

    def _change[R](
        self, fn: Callable[[], R], on_done: Callable[[R | None, Exception | None], None]
    ) -> None:
        """Run a registry change on a worker. Storage errors other than a full disk are fatal."""

        def changed(result: R | None, error: Exception | None) -> None:
            if isinstance(error, StorageError) and not isinstance(error, DiskFull):
                self._runtime.fatal(error)
            on_done(result, error)

        self._runtime.run(fn, changed)

    def _resign(self) -> None:
        """Fail all pending requests, because this broker is no longer the active controller."""
        tasks, self._tasks = self._tasks, {}
        error = RequestTimedOut("this broker is no longer the controller", hint="retry the request")
        for task in tasks.values():
            for ended in [*task.creates, *task.grows, *task.deletes]:
                ended(None, error)
        self._release_waiters()

    # -- waiting for propagation

    def _complete_when_seen(self, topic: TopicInfo, ended: OnComplete) -> None:
        """Call `ended` once every reachable broker has seen the change, or after a timeout."""
        version = self._registry.view().version
        due_ms = self._runtime.monotonic_ms() + PROPAGATION_TIMEOUT_MS
        waiter = _Waiter(version, topic, due_ms, partial(ended, topic, None))
        self._waiters.append(waiter)
        self._release_waiters()
        if waiter in self._waiters:
            self._runtime.call_at(due_ms, self._release_waiters)

    def _release_waiters(self) -> None:
        now_ms = self._runtime.monotonic_ms()
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if now_ms >= waiter.due_ms or self._is_seen(waiter):
                waiter.respond()
            else:
                self._waiters.append(waiter)

    def _is_seen(self, waiter: _Waiter) -> bool:
        if self._view.version < waiter.version:
            return False
        for row in self._members.brokers:
            broker = row.broker_id
            if broker == self._broker_id or not self._gossip.is_connected(broker):
                continue
            if self._gossip.version_seen(broker) < waiter.version:
                return False
        present = self._view.topics.get(waiter.topic.name)
        if present is None or present.topic_uuid != waiter.topic.topic_uuid:
            return True
        return all(self._is_served(present, number) for number in range(len(present.partitions)))

    def _is_served(self, topic: TopicInfo, number: int) -> bool:
        rows = self._gossip.states_of(topic.topic_uuid).get(number, {})
        return topic.partitions[number].creating or any(
            row.state in {ReplicaStatus.LEADING, ReplicaStatus.DOWN} for row in rows.values()
        )


def _log_created(topic: TopicInfo) -> None:
    count, factor = len(topic.partitions), replication_factor_of(topic)
    _log.info("topic %s created, partitions: %d, replication factor: %d", topic.name, count, factor)
    if text := two_replica_warning(topic):
        _log.warning("%s", text)


def _is_in_progress(topic: TopicInfo) -> bool:
    return topic.state is not TopicState.ONLINE or any(row.creating for row in topic.partitions)


def _replicas_being_created(topic: TopicInfo) -> Iterator[tuple[int, int]]:
    """Yield (partition, broker id) for each replica that must exist before it is served."""
    for number, row in enumerate(topic.partitions):
        if row.creating or topic.state is TopicState.CREATING:
            for broker in row.replicas:
                if placeholder_directory(broker) not in row.directories:
                    yield number, broker


def _is_gone(row: ReplicaState | None) -> bool:
    return row is not None and row.state is ReplicaStatus.GONE
