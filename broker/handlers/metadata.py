"""Handlers for Metadata and DescribeTopic, and automatic topic creation.

Any broker can answer both requests for all partitions, but only a partition's leader reports its
offsets and size. A Metadata request with `for_use` fails with a retriable error while one of its
topics is being created, since the client may just have received `TopicExists` for it.

With `auto_create_topics`, Metadata creates unknown topics, except those that belong to a consumer
group. A broker that is not the controller forwards the names by gossip, and the controller creates
them only if its own setting allows it. The request is answered within `AUTO_CREATE_MS`, with the
reason for each topic that was not created.

A broker that cannot follow the registry passes both requests on to a broker with newer metadata, if
there is one. A client may be connected to no other broker, and would never find the newer topics.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.controller import OnComplete
from ringlog.broker.cluster.replication_factor import warnings_of
from ringlog.broker.cluster.routing import Leader, Routing
from ringlog.broker.cluster.topic_lifecycle import replication_factor_of, settings_of
from ringlog.broker.config.topic import max_batch_bytes_of
from ringlog.broker.groups.internal_topics import can_auto_create
from ringlog.broker.peers.gossip import Gossip
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.slots import ReplicaSlot
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Reply, Runtime, Timer
from ringlog.broker.runtime.memo import Memo
from ringlog.client.errors import (
    BrokerError,
    InvalidRequest,
    NotController,
    OffsetNotAvailable,
    UnknownTopic,
    reworded,
)
from ringlog.client.network.requests import AtBroker, Response
from ringlog.client.protocol.messages import (
    MAX_NAMES,
    BrokerEndpoint,
    DescribeTopicRequest,
    DescribeTopicResponse,
    Message,
    MetadataRequest,
    MetadataResponse,
    PartitionDescription,
    PartitionMetadata,
    TopicMetadata,
)
from ringlog.client.protocol.mirror import lineage_of
from ringlog.client.protocol.offset_gaps import Gaps, gaps_in
from ringlog.client.protocol.owned_topics import DEAD_LETTER_OF, is_plain_name, owner_of
from ringlog.registry.access import Operation
from ringlog.registry.interface import NO_BROKER
from ringlog.registry.model import TopicInfo, TopicState
from ringlog.storage.shell import shell_command

_log = logging.getLogger(__name__)


MAX_AUTO_CREATED = 16
"""Maximum number of topics that one Metadata request may create."""

AUTO_CREATE_MS = 5000

PASS_ON_MS = 2000
"""How long a better informed broker gets to respond, before this one responds itself."""


def listed_topics(context: Context, user: str, *, all_kinds: bool = False) -> list[str]:
    """Return the topics that a user may describe, except internal and unlisted ones."""
    topics = context.registry.view().topics
    names = list(topics)
    if context.authorizer is not None:
        names = list(filter(context.authorizer.topic_filter(user, Operation.DESCRIBE), names))
    return [
        name
        for name in names
        if is_plain_name(name)
        or (not topics[name].is_internal and (all_kinds or owner_of(topics[name]).kind.is_listed))
    ]


class Creator(Protocol):
    """Creates topics on first use, locally or through the controller."""

    def auto_create(
        self, names: list[str], on_failed: Callable[[str, Exception], None], now_ms: int
    ) -> None:
        """Start creating the topics. `on_failed` receives the name and error of each failure."""


class MetadataHandlers:
    """Handles Metadata and DescribeTopic on the reactor thread."""

    def __init__(
        self, context: Context, partitions: PartitionManager, routing: Routing, creator: Creator
    ) -> None:
        self._context = context
        self._partitions = partitions
        self._routing = routing
        self._creator = creator
        self._waiting: dict[_Wait, None] = {}
        self._metadata_cache: Memo[tuple[TopicInfo, Sequence[Leader]], TopicMetadata] = Memo(
            lambda: len(context.registry.view().topics)
        )

    def on_change(self) -> None:
        """Recheck the requests that wait for auto-created topics, after a cluster change."""
        for wait in list(self._waiting):
            wait.poll()

    # -- Metadata

    def metadata(
        self, request: MetadataRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Handle Metadata. With `auto_create_topics`, first create the unknown topics it names."""
        del frames
        names = request.topics and list(dict.fromkeys(request.topics))
        if names is not None and len(names) > MAX_NAMES:
            raise InvalidRequest(
                f"the request names {len(names)} topics",
                hint=f"request at most {MAX_NAMES} at a time",
            )
        if names and request.purpose == "write" and not self._context.config.auto_create_topics:
            known = self._context.registry.view().topics
            self._context.missing_topics.note(name for name in names if name not in known)
        request = MetadataRequest(names, request.for_use, request.purpose)
        passed_on = request
        if names is not None and not self._context.config.auto_create_topics:
            # The peer sees this broker's rights, and nobody has checked the user's right to create.
            passed_on = MetadataRequest(names, request.for_use, "look-up")
        self._ask_better_informed(
            passed_on, reply, partial(self._own_metadata, request, reply, now_ms)
        )

    def _ask_better_informed(
        self, request: Message, reply: Reply, otherwise: Callable[[], None]
    ) -> None:
        """Respond with the answer of a broker that has newer metadata, or else call `otherwise`."""
        broker_id = self._routing.better_informed()
        if broker_id is None:
            otherwise()
            return

        def answered(answer: Response) -> None:
            if reply.done:
                return
            if answer.body is not None:
                is_listing = isinstance(request, MetadataRequest) and request.topics is None
                body = answer.body
                reply.send(self._visible_part(body, reply.user) if is_listing else body)
                return
            try:
                otherwise()
            except BrokerError as error:
                reply.fail(error)

        self._context.internal_client.request(
            AtBroker(broker_id), request, timeout_ms=PASS_ON_MS, on_done=answered, retry=False
        )

    def _visible_part(self, body: Message, user: str) -> Message:
        """Filter a peer's answer, which was made with this broker's rights."""
        authorizer = self._context.authorizer
        if authorizer is None or not isinstance(body, MetadataResponse):
            return body
        sees = authorizer.topic_filter(user, Operation.DESCRIBE)
        return replace(body, topics=[one for one in body.topics if sees(one.name)])

    def _own_metadata(self, request: MetadataRequest, reply: Reply, now_ms: int) -> None:
        names = request.topics
        may_create = self._context.config.auto_create_topics and request.purpose != "look-up"
        if names is not None and may_create:
            known = self._context.registry.view().topics
            unknown = [name for name in names if name not in known and can_auto_create(name)]
            if unknown:
                self._wait_for(unknown[:MAX_AUTO_CREATED], request, reply, now_ms)
                return
        self.send(request, {}, reply)

    def send(self, request: MetadataRequest, errors: dict[str, BrokerError], reply: Reply) -> None:
        """Send the current metadata. `errors` holds the auto-creation failures by topic name."""
        topics = self._context.registry.view().topics
        members = self._context.registry.membership()
        names = request.topics
        if names is None:
            names = listed_topics(self._context, reply.user, all_kinds=request.purpose == "list")
        for name in names if request.for_use else ():
            if name in topics and topics[name].state is TopicState.CREATING:
                reply.fail(self._routing.unknown_topic_error(name))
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
        """Return True if the topic is online and every partition has a leader."""
        topic = self._context.registry.view().topics.get(name)
        if topic is None or topic.state is not TopicState.ONLINE:
            return False
        return all(leader.error is None for leader in self._routing.leaders(topic))

    def _wait_for(
        self, unknown: list[str], request: MetadataRequest, reply: Reply, now_ms: int
    ) -> None:
        wait = _Wait(self, unknown, request, reply, self._waiting)
        runtime = self._context.runtime
        wait.timer = runtime.call_at(runtime.monotonic_ms() + AUTO_CREATE_MS, wait.end)
        self._creator.auto_create(unknown, wait.failed, now_ms)

    def _topic(
        self, name: str, topic: TopicInfo | None, errors: dict[str, BrokerError]
    ) -> TopicMetadata:
        if topic is None or topic.state is not TopicState.ONLINE:
            error = errors.get(name) or self._routing.unknown_topic_error(name)
            return TopicMetadata(name, topic.topic_uuid if topic else b"", [], error.info())
        leaders = self._routing.leaders(topic)
        return self._metadata_cache.get(name, (topic, leaders), lambda: _metadata(topic, leaders))

    # -- DescribeTopic

    def describe(
        self, request: DescribeTopicRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Handle DescribeTopic. Offsets and sizes are included only for locally led partitions."""
        del frames, now_ms
        describe_here = partial(self._own_description, request, reply)
        # For a topic that it knows, this broker may be asked as the leader of some partitions.
        if request.name in self._context.registry.view().topics:
            describe_here()
        else:
            self._ask_better_informed(request, reply, describe_here)

    def _own_description(self, request: DescribeTopicRequest, reply: Reply) -> None:
        topic = self._context.registry.view().topics.get(request.name)
        if topic is None:
            raise self._routing.unknown_topic_error(request.name)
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
                overrides=sorted(topic.config.keys() & settings.values.keys()),
                partitions=[
                    self._description(number, leader, slots.get(number), topic)
                    for number, leader in enumerate(leaders)
                ],
                warnings=warnings_of(topic),
                lineage=lineage_of(topic.config),
                created_ms=topic.created_ms,
            )
        )

    def _description(
        self, number: int, leader: Leader, slot: ReplicaSlot | None, topic: TopicInfo
    ) -> PartitionDescription:
        replicas = list(topic.partitions[number].replicas)
        adding = topic.partitions[number].holders[len(replicas) :]
        conditions = self._routing.conditions(topic, number, leader.broker_id)
        partition = slot.partition if slot is not None and slot.failure is None else None
        partition = partition if leader.broker_id == self._context.broker_id else None
        error = leader.error
        if partition is not None and not partition.knows_stable_end:
            text = f"broker {leader.broker_id} is still loading the transactions of {partition.key}"
            partition, error = None, OffsetNotAvailable(text, hint="try again in a moment")
        if partition is None:
            info = error.info() if error is not None else None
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
        log, history = partition.log, partition.settings.history
        return PartitionDescription(
            partition=number,
            leader=leader.broker_id,
            leader_epoch=partition.leader_epoch,
            replicas=replicas,
            log_start=partition.first_offset,
            high_watermark=partition.stable_end,
            log_end=log.end.offset,
            size_bytes=log.size_bytes,
            conditions=conditions,
            adding_replicas=adding,
            held_back=partition.held_back,
            local_start=None if history is None else log.log_start,
            remote_bytes=0 if history is None else history.row(number).size_bytes,
        )


class _Wait:
    """A Metadata request that waits for its topics to be auto-created."""

    __slots__ = ("_errors", "_handlers", "_remaining", "_reply", "_request", "_waiting", "timer")

    def __init__(
        self,
        handlers: MetadataHandlers,
        unknown: list[str],
        request: MetadataRequest,
        reply: Reply,
        waiting: dict[_Wait, None],
    ) -> None:
        self._handlers = handlers
        self._remaining = set(unknown)
        self._request = request
        self._reply = reply
        self._errors: dict[str, BrokerError] = {}
        self._waiting = waiting
        self._waiting[self] = None
        self.timer: Timer | None = None

    def failed(self, name: str, error: Exception) -> None:
        """Record that a topic could not be created."""
        self._errors[name] = broker_error(error)
        self._remaining.discard(name)
        self.poll()

    def poll(self) -> None:
        """Respond if every topic is now served or has failed."""
        self._remaining = {name for name in self._remaining if not self._handlers.is_served(name)}
        if not self._remaining:
            self.end()

    def end(self) -> None:
        """Respond with the current metadata, unless the request was already answered."""
        if self not in self._waiting:
            return
        del self._waiting[self]
        if self.timer is not None:
            self.timer.cancel()
        if not self._reply.done:
            self._handlers.send(self._request, self._errors, self._reply)


def _metadata(topic: TopicInfo, leaders: Sequence[Leader]) -> TopicMetadata:
    gaps = gaps_in(topic.config)
    rows = [
        _partition(number, leader, topic, gaps.get(number, ()))
        for number, leader in enumerate(leaders)
    ]
    limit_bytes = max_batch_bytes_of(topic.config)
    lineage = lineage_of(topic.config)
    dead_letter_of = topic.config.get(DEAD_LETTER_OF, "")
    return TopicMetadata(
        *(topic.name, topic.topic_uuid, rows, None, dead_letter_of, limit_bytes),
        promotions=() if lineage is None else lineage.promotions,
    )


def _partition(number: int, leader: Leader, topic: TopicInfo, gaps: Gaps) -> PartitionMetadata:
    info = leader.error.info() if leader.error is not None else None
    replicas = list(topic.partitions[number].replicas)
    assert info is None or leader.broker_id == NO_BROKER, "a partition with an error has no leader"
    return PartitionMetadata(number, leader.broker_id, leader.leader_epoch, replicas, info, gaps)


FORWARD_TIMEOUT_MS = AUTO_CREATE_MS - 100
"""Timeout of a creation forwarded to the controller, which sends no response.

It expires just before the Metadata request does, so that the response can give the reason.
"""

Create = Callable[[str, OnComplete, int], None]
"""The signature of `TopicHandlers.auto_create`: (name, completion callback, now_ms)."""


class AutoCreate:
    """Creates topics on first use, or forwards their names to the controller."""

    def __init__(
        self, shell: Runtime, routing: Routing, gossip: Gossip, create: Create, *, allowed: bool
    ) -> None:
        self._runtime = shell
        self._routing = routing
        self._gossip = gossip
        self._create = create
        self._allowed = allowed

    def auto_create(
        self, names: list[str], on_failed: Callable[[str, Exception], None], now_ms: int
    ) -> None:
        """Start creating the topics. `on_failed` receives the name and error of each failure."""
        error = self._routing.controller_error()
        if isinstance(error, NotController) and error.broker_id != NO_BROKER:
            self._gossip.request_topics(error.broker_id, names)
            on_timeout = partial(_report_timeout, names, error.broker_id, on_failed)
            self._runtime.call_at(self._runtime.monotonic_ms() + FORWARD_TIMEOUT_MS, on_timeout)
            return
        for name in names:
            if error is not None:
                _failure_callback(name, on_failed)(None, error)
            else:
                self._create(name, _failure_callback(name, on_failed), now_ms)

    def on_topics_requested(self, names: Sequence[str]) -> None:
        """Create the topics that another broker forwarded, if `auto_create_topics` is on here."""
        if not self._allowed:
            _log.info(
                "ignoring another broker's request to create topics: auto_create_topics is off here"
            )
            return
        for name in names:
            self._create(name, _failure_callback(name, _log_rejection), self._runtime.now_ms())


def _failure_callback(name: str, on_failed: Callable[[str, Exception], None]) -> OnComplete:
    def ended(_topic: object, error: Exception | None) -> None:
        if error is not None:
            about = f"could not create topic {name!r} on first use (auto_create_topics)"
            on_failed(name, reworded(broker_error(error), about=about))

    return ended


def _report_timeout(
    names: list[str], controller_id: int, on_failed: Callable[[str, Exception], None]
) -> None:
    """Report a timeout for each forwarded topic. It is ignored for topics that exist by now."""
    for name in names:
        error = UnknownTopic(
            f"the controller, broker {controller_id}, did not create it in time",
            hint=f"run {shell_command('ringlog topic create', name)} to create it or to see "
            "the reason",
        )
        _failure_callback(name, on_failed)(None, error)


def _log_rejection(_name: str, error: Exception) -> None:
    _log.info("rejected another broker's request to create a topic: %s", error)
