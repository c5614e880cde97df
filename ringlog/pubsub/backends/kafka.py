"""The Kafka backend. A subscription is a consumer group.

Kafka stores one offset for each partition, not one ack for each message. The committed offset is
that of the oldest unacked message, so a later ack never skips it. A nacked message stays unacked,
and the front end delivers it again from memory.

A member that stops polling holds up its group's rebalances and is finally expelled. A thread
therefore polls all the time, with the partitions paused while fetched messages are waiting.

Kafka forgets the offsets of a group that has been empty for `offsets.retention.minutes`. So that
such a subscription is not taken for a new one, each has an empty topic as its marker.
"""

import contextlib
import hashlib
import sys
import threading
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from time import time_ns
from typing import Any

from ringlog.client.clock import monotonic
from ringlog.client.runtime.signal_safe import RLock
from ringlog.pubsub.backend import Backend, ChunkStore, Delivery, Receiver, Sender, Subscription
from ringlog.pubsub.errors import LoginRefused, SubscriptionBusy
from ringlog.pubsub.names import Topic

# kafka-python uses deprecated parts of importlib.resources.
with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
    import kafka
    from kafka import errors
    from kafka.coordinator.assignors import range as range_assignor
    from kafka.net import compat, manager, selector

_PARTITIONS = 8
_TIMEOUT_MS = 15_000
_POLL_S = 0.1
_REFUSALS = 3
_MAX_MESSAGE_BYTES = 16 << 20
_RETENTION = {
    True: {"retention.ms": str(7 * 86_400_000)},
    False: {"retention.ms": "300000", "segment.ms": "60000"},
}
"""By `Topic.durable`."""
_REBALANCING = (errors.CommitFailedError, errors.RebalanceInProgressError)


@contextlib.contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except (errors.MessageSizeTooLargeError, errors.KafkaConfigurationError) as error:
        raise ValueError(str(error)) from error
    except errors.SaslAuthenticationFailedError as error:
        raise LoginRefused(f"Kafka refused the login. Check kafka_sasl_*: {error}") from error
    except errors.KafkaError as error:
        if isinstance(error, errors.BrokerResponseError) and not error.retriable:
            raise
        raise ConnectionError(str(error)) from error


def _ordered(topic: Topic) -> bool:
    """Whether only partition 0 is used. The parts of a streamed response must stay in order."""
    return topic.namespace in ("response", "notify") or topic.flat.endswith("..chunks")


def _marker_prefix(topic: Topic) -> str:
    return f"{topic.flat}..known-"


def _marker(subscription: Subscription) -> str:
    digest = hashlib.sha256(subscription.name.encode()).hexdigest()[:16]
    return _marker_prefix(subscription.topic) + digest


class _Connections(manager.KafkaConnectionManager):  # type: ignore[misc]  # untyped base
    """Reports a refused login, which kafka-python only retries while it bootstraps.

    It sees the refusal as a disconnection after the exchange of API versions. A broker that stops
    at that moment looks the same, but not several times.
    """

    _refusals = 0

    def get_connection(self, *args: object, **kwargs: object) -> Any:
        if self._refusals >= _REFUSALS:
            raise errors.SaslAuthenticationFailedError("The broker disconnected during the login.")
        if starting := not self.bootstrapped and not self._conns:
            self.broker_version_data = None  # or the connection would inherit the versions
        connection = super().get_connection(*args, **kwargs)

        def on_failure(error: Exception) -> None:
            if connection.broker_version_data and not isinstance(
                error, errors.RequestTimedOutError
            ):
                self._refusals += 1

        if connection.sasl_enabled and starting:
            connection.init_future.add_errback(on_failure)
        return connection


def _net_client(**settings: object) -> Any:
    net = selector.NetworkSelector(**settings)
    return compat.KafkaNetClient(net, _Connections(net, **settings), **settings)


class _OldestMemberAssignor(range_assignor.RangePartitionAssignor):  # type: ignore[misc]  # untyped base
    """Gives all partitions to one member. Member ids start with the time of joining."""

    name = "ringlog-oldest-member"

    def assign(self, cluster: object, members: list[Any]) -> dict[str, Any]:
        oldest = min(members, key=lambda member: member.member_id)
        assignments: dict[str, Any] = super().assign(cluster, [oldest])
        nothing = type(assignments[oldest.member_id])(self.version, [], b"")
        return {member.member_id: nothing for member in members} | assignments


class _Inbox(kafka.ConsumerRebalanceListener):  # type: ignore[misc]  # untyped base
    """The messages that a consumer has fetched and that are not acked yet. Thread-safe."""

    def __init__(self) -> None:
        self.joined = threading.Event()
        self._changed = threading.Condition()
        self._ready: deque[Delivery] = deque()
        self._unacked: dict[Any, set[int]] = {}
        self._next_offset: dict[Any, int] = {}
        self.committed: dict[Any, int] = {}
        """The group's offsets, as far as they are known. A rebalance replaces this dict."""

    def put(self, deliveries: list[Delivery]) -> None:
        with self._changed:
            self._ready.extend(deliveries)
            self._changed.notify_all()

    def take(self, timeout: float) -> Delivery | None:
        with self._changed:
            if not self._changed.wait_for(lambda: self._ready, timeout):
                return None
            delivery = self._ready.popleft()
            self._changed.notify_all()
            partition, offset = delivery.token
            self._unacked.setdefault(partition, set()).add(offset)
            self._next_offset[partition] = offset + 1
            return delivery

    def wait_until_empty(self, timeout: float) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: not self._ready, timeout)

    def ack(self, partition: object, offset: int) -> int | None:
        """Return the offset to commit, or None if the partition went to another member."""
        with self._changed:
            if (unacked := self._unacked.get(partition)) is None:
                return None
            unacked.discard(offset)
            return min(unacked | {self._next_offset[partition]})

    def on_partitions_assigned(self, assigned: set[Any]) -> None:
        with self._changed:
            self._ready = deque(each for each in self._ready if each.token[0] in assigned)
            self._unacked = {key: self._unacked[key] for key in self._unacked.keys() & assigned}
        self.committed = {}
        self.joined.set()

    def on_partitions_revoked(self, _revoked: object) -> None:
        self.committed = {}


def _delivery(partition: Any, record: Any) -> Delivery:
    headers = {key: (value or b"").decode(errors="replace") for key, value in record.headers}
    key = f"{partition.partition} {record.offset} {record.timestamp}"
    return Delivery(record.value or b"", headers, (partition, record.offset), key=key)


class _Sender(Sender):
    def __init__(self, settings: Mapping[str, Any], topic: Topic) -> None:
        self._topic = topic
        self._producer = kafka.KafkaProducer(
            **settings, max_request_size=_MAX_MESSAGE_BYTES, max_block_ms=_TIMEOUT_MS
        )
        try:
            self._producer.partitions_for(topic.flat)  # so that `send` does not wait for metadata
        except BaseException:
            self.close()
            raise

    def start(self, body: bytes, properties: Mapping[str, str]) -> Any:
        headers = [(name, value.encode()) for name, value in properties.items()]
        partition = 0 if _ordered(self._topic) else None
        return self._producer.send(self._topic.flat, body, headers=headers, partition=partition)

    @_translated_errors()
    def send(self, body: bytes, properties: Mapping[str, str], timeout: float) -> None:
        stored = self.start(body, properties)
        if self._topic.qos > 0:
            stored.get(timeout)

    @_translated_errors()
    def flush(self) -> None:
        if self._topic.qos == 0:
            self._producer.flush(_TIMEOUT_MS / 1000)

    def close(self) -> None:
        try:
            self._producer.close(timeout=0)
        except errors.KafkaTimeoutError:  # it refuses to close until its messages have expired
            threading.Thread(target=self._producer.close, daemon=True).start()


class _Chunks(ChunkStore):
    """A chunk is a record, and its reference is its offset."""

    def __init__(self, backend: KafkaBackend, topic: Topic) -> None:
        self._backend = backend
        self._topic = topic
        self._client: Any = None

    @_translated_errors()
    def put(self, chunk: bytes, timeout: float) -> str:
        self._client = self._client or self._backend.open_sender(self._topic, {})
        return str(self._client.start(chunk, {}).get(timeout).offset)

    @_translated_errors()
    def get(self, reference: str) -> bytes:
        partition, offset = kafka.TopicPartition(self._topic.flat, 0), int(reference)
        if self._client is None:
            if not self._backend.topic_exists(self._topic):
                return b""
            self._client = kafka.KafkaConsumer(**self._backend.settings, auto_offset_reset="none")
            self._client.assign([partition])
        self._client.seek(partition, offset)
        with contextlib.suppress(errors.OffsetOutOfRangeError):
            if offset < self._client.end_offsets([partition], _TIMEOUT_MS)[partition]:
                if not (fetched := self._client.poll(_TIMEOUT_MS, max_records=1)):
                    raise TimeoutError("Kafka did not return a chunk.")
                return bytes(fetched[partition][0].value or b"")
        return b""

    def close(self) -> None:
        if self._client is not None:
            self._client.close()


class _Receiver(Receiver):
    def __init__(self, backend: KafkaBackend, subscription: Subscription) -> None:
        self._backend = backend
        self._group = None if subscription.temporary else subscription.flat
        self._marker = _marker(subscription)
        self._positions = subscription.state
        self._inbox = _Inbox()
        self._failure: Exception | None = None
        self._closing = threading.Event()
        self._committing = RLock()
        self._uncommitted: dict[Any, int] = {}
        """By partition, the offset of the last ack, if a rebalance has refused its commit."""
        shared = subscription.consumer_type == "shared"
        self._consumer = kafka.KafkaConsumer(
            **backend.settings,
            client_id=f"{subscription.flat}.{time_ns()}",
            group_id=self._group,
            enable_auto_commit=False,
            auto_offset_reset="earliest",
            partition_assignment_strategy=[
                range_assignor.RangePartitionAssignor if shared else _OldestMemberAssignor
            ],
            session_timeout_ms=10_000,
            heartbeat_interval_ms=1_000,
        )
        try:
            self._subscribe(subscription)
        except BaseException:
            self._consumer.close(timeout_ms=_TIMEOUT_MS)
            raise
        self._poller = threading.Thread(target=self._poll, name="ringlog-pubsub-kafka", daemon=True)
        self._poller.start()
        if self._group is not None:
            self._inbox.joined.wait(_TIMEOUT_MS / 1000)

    def _subscribe(self, subscription: Subscription) -> None:
        consumer, topic = self._consumer, subscription.topic.flat
        partitions = [kafka.TopicPartition(topic, n) for n in consumer.partitions_for_topic(topic)]
        if not partitions:
            raise ConnectionError(f"Kafka has no metadata for the topic {topic} yet.")
        latest = subscription.initial_position == "latest"
        starts = (consumer.end_offsets if latest else consumer.beginning_offsets)(partitions)
        if self._group is None:
            consumer.assign(partitions)
            for partition, offset in starts.items():
                position = self._positions.setdefault(str(partition.partition), offset)
                consumer.seek(partition, position)
            return
        with self._backend.admin() as admin:
            # A known subscription without offsets starts at the oldest message.
            if self._marker not in admin.list_topics():
                # Store the start now. The group would choose it only after joining.
                if consumer.committed(partitions[0], timeout_ms=_TIMEOUT_MS) is None:
                    self._commit(starts)
                with contextlib.suppress(errors.TopicAlreadyExistsError):
                    admin.create_topics(
                        {self._marker: {"num_partitions": 1}}, wait_for_metadata=True
                    )
        consumer.subscribe([topic], listener=self._inbox)
        if subscription.consumer_type == "exclusive":
            with self._backend.admin() as admin:
                if admin.describe_groups([self._group])[self._group]["members"]:
                    raise SubscriptionBusy(
                        f"Subscription {subscription.name!r} already has a consumer. "
                        "Close it or use another subscription name."
                    )

    def _commit(self, offsets: Mapping[Any, int]) -> bool:
        """Return False if a rebalance has refused the commit."""
        wanted = {key: kafka.OffsetAndMetadata(offset, "", -1) for key, offset in offsets.items()}
        try:
            self._consumer.commit(wanted, _TIMEOUT_MS)
        except _REBALANCING:
            return False
        return True

    def _ack(self, partition: object, offset: int) -> None:
        with self._committing:
            self._uncommitted.pop(partition, None)
            position = self._inbox.ack(partition, offset)
            if self._group is None or position is None:
                return
            # While this member was expelled, another may have acked far more of the partition.
            committed = self._inbox.committed
            if partition not in committed:
                stored = self._consumer.committed(partition, timeout_ms=_TIMEOUT_MS)
                committed[partition] = stored or 0
            if position <= committed[partition]:
                return
            if committed is self._inbox.committed and self._commit({partition: position}):
                committed[partition] = position
            else:
                self._uncommitted[partition] = offset

    def _repeat_refused_acks(self) -> None:
        """Retry the commits that a rebalance refused, for the partitions still assigned."""
        if self._uncommitted:
            self._finish_joining()
        for partition, offset in self._uncommitted.copy().items():
            self._ack(partition, offset)

    def _finish_joining(self) -> None:
        """Wait for a join that outlasted a poll. kafka-python drops one that ends between polls."""
        coordinator = self._consumer._coordinator  # noqa: SLF001 it has no public way
        if coordinator.rejoining:
            # If new metadata caused the join, assigning the partitions removes that cause.
            # kafka-python would then never finish the join, and send no more heartbeats.
            coordinator.request_rejoin()
            coordinator.ensure_active_group(timeout_ms=_TIMEOUT_MS)

    def _poll(self) -> None:
        consumer, empty = self._consumer, True
        try:
            while not self._closing.is_set():
                self._finish_joining()
                empty = self._inbox.wait_until_empty(_POLL_S if empty else 0)
                (consumer.resume if empty else consumer.pause)(*consumer.assignment())
                # Take every record. kafka-python can stall on a half-read fetch after a pause.
                fetched = consumer.poll(_POLL_S * 1000, max_records=sys.maxsize)
                self._inbox.put([_delivery(key, each) for key in fetched for each in fetched[key]])
                self._repeat_refused_acks()
            self._repeat_refused_acks()  # for an ack just before `close`
        except Exception as error:  # noqa: BLE001 `receive` raises it
            self._failure = error

    @_translated_errors()
    def receive(self, timeout: float) -> Delivery | None:
        if self._failure is not None:
            raise self._failure
        if (delivery := self._inbox.take(timeout)) is not None:
            self._positions[str(delivery.token[0].partition)] = delivery.token[1] + 1
        return delivery

    @_translated_errors()
    def ack(self, delivery: Delivery) -> None:
        self._ack(*delivery.token)

    @_translated_errors()
    def close(self, *, unsubscribe: bool) -> None:
        self._closing.set()
        self._poller.join()
        self._consumer.close(timeout_ms=_TIMEOUT_MS)
        if unsubscribe and self._group is not None:
            with self._backend.admin() as admin:
                result = admin.delete_groups([self._group])[self._group]
            if result == "NonEmptyGroupError":
                raise SubscriptionBusy(f"Group {self._group} has other consumers. Close them.")
            if result not in ("OK", "GroupIdNotFoundError"):
                raise ConnectionError(f"Kafka did not delete the group {self._group}: {result}")
            self._backend.delete_topics(lambda name: name == self._marker)


class KafkaBackend(Backend):
    """Opens one client for each producer and consumer."""

    max_body_bytes = 16_000_000

    @property
    def settings(self) -> dict[str, Any]:
        """The keywords that all of kafka-python's clients take."""
        return {
            "bootstrap_servers": self.config.kafka_bootstrap_servers.split(","),
            "security_protocol": self.config.kafka_security_protocol,
            "sasl_mechanism": self.config.kafka_sasl_mechanism,
            "sasl_plain_username": self.config.kafka_sasl_username,
            "sasl_plain_password": self.config.kafka_sasl_password,
            "ssl_cafile": self.config.kafka_ssl_cafile,
            "bootstrap_timeout_ms": _TIMEOUT_MS,
            "reconnect_backoff_max_ms": 2_000,
        }

    @contextlib.contextmanager
    def admin(self) -> Iterator[Any]:
        """Connect an admin client for the duration of a block."""
        with (
            _translated_errors(),
            contextlib.closing(
                kafka.KafkaAdminClient(**self.settings, kafka_client=_net_client)
            ) as admin,
        ):
            yield admin

    @_translated_errors()
    def open_sender(self, topic: Topic, options: Mapping[str, Any]) -> Sender:
        self.create_topic(topic)
        return _Sender(self.settings, topic)

    @_translated_errors()
    def open_receiver(self, subscription: Subscription) -> Receiver:
        self.create_topic(subscription.topic)
        return _Receiver(self, subscription)

    def open_chunks(self, topic: Topic) -> ChunkStore:
        return _Chunks(self, topic)

    def create_topic(self, topic: Topic) -> None:
        configs = {**_RETENTION[topic.durable], "max.message.bytes": str(_MAX_MESSAGE_BYTES)}
        if topic.permanent:
            configs["retention.ms"] = "-1"
        partitions = 1 if _ordered(topic) else _PARTITIONS
        with self.admin() as admin, contextlib.suppress(errors.TopicAlreadyExistsError):
            if topic.flat not in admin.list_topics():
                wanted = {topic.flat: {"num_partitions": partitions, "configs": configs}}
                admin.create_topics(wanted, wait_for_metadata=True)

    def delete_topic(self, topic: Topic) -> None:
        # Kafka also deletes the groups' offsets.
        self.delete_topics(
            lambda name: name == topic.flat or name.startswith(_marker_prefix(topic))
        )

    def delete_topics(self, is_chosen: Callable[[str], bool]) -> None:
        """Delete the chosen topics, and wait until Kafka no longer lists them."""
        with self.admin() as admin:
            for name in filter(is_chosen, admin.list_topics()):
                with contextlib.suppress(errors.UnknownTopicOrPartitionError):
                    admin.delete_topics([name])
            deadline = monotonic() + _TIMEOUT_MS / 1000
            while any(map(is_chosen, admin.list_topics())) and monotonic() < deadline:
                threading.Event().wait(0.02)

    def topic_exists(self, topic: Topic) -> bool:
        with self.admin() as admin:
            return topic.flat in admin.list_topics()
