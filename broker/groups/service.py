"""Everything about consumer groups that one broker has, put together.

Owns who is made once and lent to all coordinators: the courier, the book of ends, the view of
topics. Must not know what any of them decides.

Invariants:
    OF1 A broker that coordinates no group has no client of its own, and asks nobody.
"""

from collections.abc import Iterable, Mapping, Sequence

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.routing import Routing
from ringlog.broker.groups.context import Desk
from ringlog.broker.groups.coordinator import GroupCoordinator
from ringlog.broker.groups.dead_letter_writer import Parker
from ringlog.broker.groups.internal_topics import dead_letter_owner, owner_of, wanted
from ringlog.broker.groups.log import GroupLog
from ringlog.broker.groups.log_ends import EndsBook
from ringlog.broker.groups.shards import GroupHost
from ringlog.broker.groups.state.assignors import PartitionKey, TopicShape
from ringlog.broker.groups.state.group import Groups
from ringlog.broker.groups.watch_ends import EndsHandler
from ringlog.broker.replicas.manager import Partitions
from ringlog.broker.replicas.retention_clock import RetentionClock
from ringlog.broker.runtime.interface import Handler
from ringlog.broker.runtime.topic_tasks import TopicTurns
from ringlog.client.errors import BrokerError, ErrorInfo
from ringlog.client.protocol.groups import PrepareGroupRequest
from ringlog.client.protocol.messages import ApiKey
from ringlog.registry.model import RegistryState, TopicState


class GroupOffice:
    """One per broker. On the reactor thread."""

    def __init__(
        self,
        context: Context,
        partitions: Partitions,
        routing: Routing,
        retention_clock: RetentionClock,
    ) -> None:
        self._context = context
        self._retention_clock = retention_clock
        self._routing = routing
        self._ends = EndsBook(context.shell, context.courier, self._leaders_of)
        self._ends_handler = EndsHandler(
            context.shell, partitions, max_waiting=context.config.max_waiting_fetches
        )
        # As for one thread, whatever there are: the others stay free for the disk.
        self._turns = TopicTurns(context.shell, threads=1)
        self._seen: RegistryState | None = None
        self._topics: Mapping[str, TopicShape] = {}
        self._announced: Mapping[str, TopicShape] = {}
        """As coordinators were told last: whoever asks for `topics` may see a change before."""
        self._uuids: frozenset[bytes] = frozenset()
        """Of all topics that there are, online or not."""
        self._host: GroupHost[Groups] = GroupHost(context.shell, partitions, Groups, self._appoint)

    def handlers(self) -> Mapping[ApiKey, Handler]:
        """One handler for each request about groups but PrepareGroup."""
        return {**self._host.handlers(), ApiKey.WATCH_ENDS: self._ends_handler.handle}

    def on_cluster_change(self) -> None:
        """Topics, or who leads, have changed."""
        self._ends.on_leaders_changed()
        before, self._announced = self._announced, self.topics()
        if self._announced != before:
            self._host.on_topics_changed()

    def stop(self, error: BrokerError) -> None:
        """Answer everybody who waits with `error`. Idempotent."""
        self._host.stop(error)
        self._context.courier.close()

    def _appoint(self, number: int, log: GroupLog, groups: Groups) -> GroupCoordinator:
        del number
        context = self._context
        desk = Desk(
            log,
            groups,
            context.shell,
            book=self,
            ends=self._ends,
            parker=Parker(context.shell, context.courier, self._turns, context.rng),
            rng=context.rng,
            broker_id=context.broker_id,
        )
        return GroupCoordinator(
            desk,
            self._retention_clock,
            offsets_retention_ms=context.config.group_offsets_retention_ms,
        )

    def topics(self) -> Mapping[str, TopicShape]:
        """Topics that are online, as the registry was last seen."""
        view = self._context.registry.view()
        if view is not self._seen:
            self._seen = view
            self._uuids = frozenset(topic.topic_uuid for topic in view.topics.values())
            self._topics = {
                name: TopicShape(
                    topic.topic_uuid, sum(not row.creating for row in topic.partitions)
                )
                for name, topic in view.topics.items()
                if topic.state is TopicState.ONLINE
            }
        return self._topics

    def is_deleted(self, topic_uuid: bytes) -> bool:
        """Only a registry that answers knows: what this broker saw last may be old."""
        self.topics()
        return topic_uuid not in self._uuids and self._context.registry.membership().connected

    def has_letters(self, name: str, key: PartitionKey, group_id: str) -> bool:
        """Not one of strangers (decision 35), nor one that has yet to grow."""
        shape = self.topics().get(name)
        if shape is None or key[1] >= shape.partitions:
            return False
        topic = self._context.registry.view().topics[name]
        return owner_of(topic) == dead_letter_owner(key[0], group_id)

    def check_letters(self, group_id: str, setting: str, names: Iterable[str]) -> None:
        """As the controller will, which makes them. Topics that are not there yet pass."""
        there = sorted(self.topics().keys() & set(names))
        wanted(
            PrepareGroupRequest(group_id, there, setting, 0),
            self._context.registry.view().topics,
            max_batch_bytes=self._context.config.max_message_bytes,
        )

    def _leaders_of(self, name: str, topic_uuid: bytes) -> Sequence[int | ErrorInfo]:
        """Broker ids of the leaders of a topic's partitions, by number, or why there is none."""
        topic = self._context.registry.view().topics.get(name)
        if topic is None or topic.topic_uuid != topic_uuid:
            return ()
        return [
            leader.broker_id if leader.error is None else leader.error.info()
            for leader in self._routing.leaders(topic)
        ]
