"""Metadata and DescribeTopic: which topics there are, and who serves their partitions.

Owns both answers, from any broker of a cluster. Must not know how topics come about; unknown
topics may be created on the way (`auto_create_topics`), but none that belongs to a group.

Invariants:
    MD1 Metadata names every partition of a topic, whoever serves it; numbers of a log are told
        only by the broker that serves it.
    MD2 A request that creates topics ends within `AUTO_CREATE_MS`, with or without them.
    MD3 Who asks `for_use` is refused while one of its topics is being made, and so asks again: it
        may have been told `TopicExists` a moment ago.

Topics that clients ask for before anybody made them (`auto_create_topics`).

Owns where such a topic is created: here when this broker administers the cluster, else at the
broker that does, which hears of it over the peer mesh. Must not know requests.

Invariants:
    AC1 What another broker wishes for is created only with this broker's own `auto_create_topics`.
    AC2 Who asked for a topic that is not made hears that it was tried, and why.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.controller import Ended
from ringlog.broker.cluster.replication_factor import warnings_of
from ringlog.broker.cluster.routing import Leader, Routing
from ringlog.broker.cluster.topic_lifecycle import replication_factor_of, settings_of
from ringlog.broker.config.topic import max_batch_bytes_of
from ringlog.broker.groups.internal_topics import is_made_on_demand, owner_of
from ringlog.broker.peers.gossip import Mesh
from ringlog.broker.replicas.manager import Partitions
from ringlog.broker.replicas.slots import Slot
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Reply, Shell, Timer
from ringlog.broker.runtime.memo import Kept
from ringlog.client.errors import BrokerError, InvalidRequest, NotController, UnknownTopic, reworded
from ringlog.client.protocol.messages import (
    BrokerEndpoint,
    DescribeTopicRequest,
    DescribeTopicResponse,
    MetadataRequest,
    MetadataResponse,
    PartitionDescription,
    PartitionMetadata,
    TopicMetadata,
)
from ringlog.registry.interface import NOBODY
from ringlog.registry.model import TopicInfo, TopicState

_log = logging.getLogger(__name__)


MAX_AUTO_CREATED = 16
"""Unknown topics that one Metadata request may create."""

AUTO_CREATE_MS = 5000
MAX_NAMES = 20_000


class Creator(Protocol):
    """Who creates topics that are asked for by name: here, or at the controller."""

    def auto_create(
        self, names: list[str], on_failed: Callable[[str, Exception], None], now_ms: int
    ) -> None:
        """See that the topics are created; what is refused is told to `on_failed`."""


class MetadataHandlers:
    """One method per request. One per broker, on the reactor thread."""

    def __init__(
        self, context: Context, partitions: Partitions, routing: Routing, creator: Creator
    ) -> None:
        self._context = context
        self._partitions = partitions
        self._routing = routing
        self._creator = creator
        self._waiting: set[_Wait] = set()
        self._told: Kept[tuple[TopicInfo, Sequence[Leader]], TopicMetadata] = Kept()

    def on_change(self) -> None:
        """Topics or leaders have changed: see whether somebody's topics are there now."""
        for wait in list(self._waiting):
            wait.look()

    # -- Metadata --------------------------------------------------------------------------

    def metadata(
        self, request: MetadataRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Metadata; with `auto_create_topics` unknown topics asked for by name are created."""
        del frames
        names = request.topics and list(dict.fromkeys(request.topics))
        if names is not None and len(names) > MAX_NAMES:
            raise InvalidRequest(f"{len(names)} topics at once", hint=f"at most {MAX_NAMES}")
        request = MetadataRequest(names, request.for_use)
        if names is not None and self._context.config.auto_create_topics:
            known = self._context.registry.view().topics
            unknown = [name for name in names if name not in known and is_made_on_demand(name)]
            if unknown:
                self._wait_for(unknown[:MAX_AUTO_CREATED], request, reply, now_ms)
                return
        self.send(request, {}, reply)

    def send(self, request: MetadataRequest, errors: dict[str, BrokerError], reply: Reply) -> None:
        """Answer with what there is now; `errors` are of unknown topics."""
        topics = self._context.registry.view().topics
        members = self._context.registry.membership()
        names = request.topics
        if names is None:
            names = [topic.name for topic in topics.values() if not topic.is_internal]
        for name in names if request.for_use else ():
            if name in topics and topics[name].state is TopicState.CREATING:
                reply.fail(self._routing.unknown(name))
                return
        reply.send(
            MetadataResponse(
                cluster_id=self._context.cluster_id,
                controller_id=members.controller_id,
                brokers=[
                    BrokerEndpoint(broker.broker_id, broker.endpoint, broker.rack)
                    for broker in self._routing.brokers()
                ],
                topics=[self._topic(name, topics.get(name), errors) for name in names],
            )
        )

    def is_served(self, name: str) -> bool:
        """Whether a topic is online and somebody leads each partition."""
        topic = self._context.registry.view().topics.get(name)
        if topic is None or topic.state is not TopicState.ONLINE:
            return False
        return all(leader.error is None for leader in self._routing.leaders(topic))

    def _wait_for(
        self, unknown: list[str], request: MetadataRequest, reply: Reply, now_ms: int
    ) -> None:
        wait = _Wait(self, unknown, request, reply, self._waiting)
        shell = self._context.shell
        wait.timer = shell.call_at(shell.monotonic_ms() + AUTO_CREATE_MS, wait.end)
        self._creator.auto_create(unknown, wait.failed, now_ms)

    def _topic(
        self, name: str, topic: TopicInfo | None, errors: dict[str, BrokerError]
    ) -> TopicMetadata:
        if topic is None or topic.state is not TopicState.ONLINE:
            error = errors.get(name) or self._routing.unknown(name)
            return TopicMetadata(name, topic.topic_uuid if topic else b"", [], error.info())
        leaders = self._routing.leaders(topic)
        return self._told.get(name, (topic, leaders), lambda: _metadata(topic, leaders))

    # -- DescribeTopic ---------------------------------------------------------------------

    def describe(
        self, request: DescribeTopicRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """DescribeTopic: numbers of the partitions served here, leaders of the others."""
        del frames, now_ms
        topic = self._context.registry.view().topics.get(request.name)
        if topic is None:
            raise self._routing.unknown(request.name)
        settings = settings_of(topic)
        hosted = self._partitions.topics.get(topic.name)
        slots = hosted.slots if hosted is not None else {}
        online = topic.state is TopicState.ONLINE
        leaders = self._routing.leaders(topic) if online else []
        reply.send(
            DescribeTopicResponse(
                name=topic.name,
                topic_uuid=topic.topic_uuid,
                state=str(topic.state),
                replication_factor=replication_factor_of(topic),
                config=dict(settings.values),
                overrides=sorted(topic.config),
                partitions=[
                    self._description(number, leader, slots.get(number), topic)
                    for number, leader in enumerate(leaders)
                ],
                warnings=warnings_of(topic),
            )
        )

    def _description(
        self, number: int, leader: Leader, slot: Slot | None, topic: TopicInfo
    ) -> PartitionDescription:
        replicas = list(topic.partitions[number].replicas)
        adding = topic.partitions[number].holders[len(replicas) :]
        conditions = self._routing.conditions(topic, number, leader.broker_id)
        partition = slot.partition if slot is not None and slot.failure is None else None
        if partition is None or leader.broker_id != self._context.broker_id:
            info = leader.error.info() if leader.error is not None else None
            return PartitionDescription(
                number,
                leader.broker_id,
                leader.leader_epoch,
                replicas,
                *(-1, -1, -1, 0),
                error=info,
                conditions=conditions,
                adding_replicas=adding,
            )
        log = partition.log
        return PartitionDescription(
            partition=number,
            leader=leader.broker_id,
            leader_epoch=partition.leader_epoch,
            replicas=replicas,
            log_start=log.log_start,
            high_watermark=partition.high_watermark,
            log_end=log.end.offset,
            size_bytes=log.size_bytes,
            conditions=conditions,
            adding_replicas=adding,
        )


class _Wait:
    """A Metadata request whose unknown topics are being created (MD2)."""

    __slots__ = ("_errors", "_handlers", "_left", "_open", "_reply", "_request", "timer")

    def __init__(
        self,
        handlers: MetadataHandlers,
        unknown: list[str],
        request: MetadataRequest,
        reply: Reply,
        waiting: "set[_Wait]",
    ) -> None:
        self._handlers = handlers
        self._left = set(unknown)
        self._request = request
        self._reply = reply
        self._errors: dict[str, BrokerError] = {}
        self._open = waiting
        self._open.add(self)
        self.timer: Timer | None = None

    def failed(self, name: str, error: Exception) -> None:
        """It will not be created."""
        self._errors[name] = broker_error(error)
        self._left.discard(name)
        self.look()

    def look(self) -> None:
        """End it when every topic is there, or refused."""
        self._left = {name for name in self._left if not self._handlers.is_served(name)}
        if not self._left:
            self.end()

    def end(self) -> None:
        """Answer with what there is."""
        if self not in self._open:
            return
        self._open.discard(self)
        if self.timer is not None:
            self.timer.cancel()
        if not self._reply.done:
            self._handlers.send(self._request, self._errors, self._reply)


def _metadata(topic: TopicInfo, leaders: Sequence[Leader]) -> TopicMetadata:
    rows = [_partition(number, leader, topic) for number, leader in enumerate(leaders)]
    limit_bytes = max_batch_bytes_of(topic.config)
    return TopicMetadata(topic.name, topic.topic_uuid, rows, None, owner_of(topic), limit_bytes)


def _partition(number: int, leader: Leader, topic: TopicInfo) -> PartitionMetadata:
    info = leader.error.info() if leader.error is not None else None
    replicas = list(topic.partitions[number].replicas)
    assert info is None or leader.broker_id == NOBODY, "an error means that nobody leads"
    return PartitionMetadata(number, leader.broker_id, leader.leader_epoch, replicas, info)


WISH_MS = AUTO_CREATE_MS - 100
"""Wishes get no answer. One counts as passed over just before whoever asked is answered."""

Create = Callable[[str, Ended, int], None]
"""(name, ended, now_ms): see `handle_topics.TopicHandlers.auto_create`."""


class AutoCreate:
    """One per broker, on the reactor thread."""

    def __init__(
        self, shell: Shell, routing: Routing, wishes: Mesh, create: Create, *, allowed: bool
    ) -> None:
        self._shell = shell
        self._routing = routing
        self._wishes = wishes
        self._create = create
        self._allowed = allowed

    def auto_create(
        self, names: list[str], on_failed: Callable[[str, Exception], None], now_ms: int
    ) -> None:
        """See that the topics are created; what is refused is told to `on_failed`."""
        error = self._routing.administration()
        if isinstance(error, NotController) and error.broker_id != NOBODY:
            self._wishes.wish(error.broker_id, names)
            passed_over = partial(_passed_over, names, error.broker_id, on_failed)
            self._shell.call_at(self._shell.monotonic_ms() + WISH_MS, passed_over)
            return
        for name in names:
            if error is not None:
                _told(name, on_failed)(None, error)
            else:
                self._create(name, _told(name, on_failed), now_ms)

    def on_wish(self, names: Sequence[str]) -> None:
        """Another broker was asked for these."""
        if not self._allowed:
            _log.info("auto_create_topics is off here: another broker's wish is passed over")
            return
        for name in names:
            self._create(name, _told(name, _note_refusal), self._shell.now_ms())


def _told(name: str, on_failed: Callable[[str, Exception], None]) -> Ended:
    def ended(_topic: object, error: Exception | None) -> None:
        if error is not None:
            about = f"topic {name!r} is to be made on first use (auto_create_topics)"
            on_failed(name, reworded(broker_error(error), about=about))

    return ended


def _passed_over(
    names: list[str], controller_id: int, on_failed: Callable[[str, Exception], None]
) -> None:
    """Of those that are there by now nobody hears this."""
    for name in names:
        error = UnknownTopic(
            f"broker {controller_id}, the controller, was asked and has not made it",
            hint=f"ringlog topic create {name} makes it, or says why not",
        )
        _told(name, on_failed)(None, error)


def _note_refusal(_name: str, error: Exception) -> None:
    _log.info("another broker's wish is refused: %s", error)
