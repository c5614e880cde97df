"""The Redis backend. A topic is a stream, and a subscription is a consumer group.

Redis does not notice that a member of a group has gone. Each consumer therefore subscribes to a
channel with its own name. A member whose channel has no subscriber is gone, and the others claim
its pending entries. A nack hands the entry to a member that never has a subscriber.
"""

import contextlib
import uuid
from collections.abc import Iterator, Mapping
from typing import Any

import redis

from ringlog.pubsub.backend import Backend, Delivery, Receiver, Sender, Subscription
from ringlog.pubsub.config import Config
from ringlog.pubsub.errors import SubscriptionBusy
from ringlog.pubsub.names import Topic

_TIMEOUT_S = 10
_RETENTION_MS = {True: 7 * 86_400_000, False: 300_000}
"""By `Topic.durable`."""

# This is a script because an entry that was nacked between XPENDING and DELCONSUMER would be lost.
# Members are listed by name, and a name starts with the time of joining.
_CLAIM = """
local stream, group, me, shared = KEYS[1], ARGV[1], ARGV[2], ARGV[3] == 'shared'
local function alive(name) return redis.call('PUBSUB', 'NUMSUB', name)[2] > 0 end
if not alive(me) then return 'disconnected' end
local gone = {}
for _, member in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
  if not alive(member[2]) then table.insert(gone, member[2])
  elseif not shared and member[2] < me then return 'standby' end
end
for _, name in ipairs(gone) do
  local pending = redis.call('XPENDING', stream, group, '-', '+', 1, name)[1]
  if pending then
    local entry = redis.call('XCLAIM', stream, group, me, 0, pending[1])[1]
    if entry then return {entry[1], entry[2], pending[4] + 1} end
  else redis.call('XGROUP', 'DELCONSUMER', stream, group, name) end
end
"""


@contextlib.contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except (redis.ConnectionError, redis.TimeoutError, redis.ReadOnlyError) as error:
        raise ConnectionError(str(error)) from error
    except redis.ResponseError as error:
        if any(text in str(error) for text in ("NOGROUP", "UNBLOCKED", "no such key")):
            raise ConnectionError(f"The topic was deleted: {error}") from error
        raise


def _delivery(entry_id: bytes, fields: Mapping[bytes, bytes], attempt: int = 1) -> Delivery:
    properties = {
        name[1:].decode(errors="replace"): value.decode(errors="replace")
        for name, value in fields.items()
        if name.startswith(b".")
    }
    return Delivery(fields.get(b"body", b""), properties, entry_id, attempt)


class _Sender(Sender):
    def __init__(self, client: Any, topic: Topic) -> None:
        self._client = client
        self._topic = topic
        self._server_ms = client.time()[0] * 1000

    @_translated_errors()
    def send(self, body: bytes, properties: Mapping[str, str], timeout: float) -> None:
        fields = {"body": body, **{f".{name}": value for name, value in properties.items()}}
        oldest = self._server_ms - _RETENTION_MS[self._topic.durable]
        entry_id = self._client.xadd(self._topic.flat, fields, minid=oldest)
        self._server_ms = int(entry_id.split(b"-")[0])


class _Reader(Receiver):
    """A temporary subscription. It has no group, so it leaves nothing on the server."""

    def __init__(self, client: Any, subscription: Subscription) -> None:
        self._client = client
        self._stream = subscription.topic.flat
        self._position = subscription.state
        if not self._position:
            latest = subscription.initial_position == "latest"
            start = client.xinfo_stream(self._stream)["last-generated-id"] if latest else b"0"
            self._position[self._stream] = start

    @_translated_errors()
    def receive(self, timeout: float) -> Delivery | None:
        block_ms = int(timeout * 1000) or None
        if not (found := self._client.xread(self._position, 1, block_ms)):
            return None
        entry_id, fields = found[0][1][0]
        self._position[self._stream] = entry_id
        return _delivery(entry_id, fields)

    def ack(self, delivery: Delivery) -> None:
        pass

    def nack(self, delivery: Delivery) -> None:
        pass

    def close(self, *, unsubscribe: bool) -> None:
        pass


class _Member(Receiver):
    def __init__(self, client: Any, subscription: Subscription) -> None:
        self._client = client
        self._type = subscription.consumer_type
        self._stream, self._group = subscription.topic.flat, subscription.name
        self._claim = client.register_script(_CLAIM)
        seconds, microseconds = client.time()
        self._name = f"{seconds}{microseconds:06}.{uuid.uuid4().hex}.{self._type}"
        self._presence = client.pubsub()
        try:
            self._presence.subscribe(self._name)
            self._presence.get_message(timeout=_TIMEOUT_S)
            self._join("$" if subscription.initial_position == "latest" else "0")
        except BaseException:
            self._presence.close()
            raise

    def _join(self, start: str) -> None:
        try:
            self._client.xgroup_create(self._stream, self._group, start, mkstream=True)
        except redis.ResponseError as error:
            if "BUSYGROUP" not in str(error):
                raise
        for name in self._live_members():
            used_as = name.rpartition(".")[2]
            if used_as == "exclusive" or used_as != self._type:
                raise SubscriptionBusy(
                    f"Subscription {self._group!r} already has a consumer of type {used_as}. "
                    "Close it or use another subscription name."
                )
        self._client.xgroup_createconsumer(self._stream, self._group, self._name)

    def _live_members(self) -> list[str]:
        names = [each["name"] for each in self._client.xinfo_consumers(self._stream, self._group)]
        return [name.decode() for name, count in self._client.pubsub_numsub(*names) if count]

    @_translated_errors()
    def receive(self, timeout: float) -> Delivery | None:
        match self._claim([self._stream], [self._group, self._name, self._type]):
            case b"disconnected":
                raise ConnectionError("The connection to Redis was lost.")
            case b"standby":
                self._presence.get_message(timeout=timeout)  # nothing arrives; this only waits
                return None
            case [entry_id, items, attempt]:
                return _delivery(entry_id, dict(zip(items[::2], items[1::2], strict=True)), attempt)
            case _:
                pass
        block_ms = int(timeout * 1000) or None
        found = self._client.xreadgroup(self._group, self._name, {self._stream: ">"}, 1, block_ms)
        return _delivery(*found[0][1][0]) if found else None

    @_translated_errors()
    def ack(self, delivery: Delivery) -> None:
        self._client.xack(self._stream, self._group, delivery.token)

    @_translated_errors()
    def nack(self, delivery: Delivery) -> None:
        self._client.xclaim(self._stream, self._group, "nacked", 0, [delivery.token], justid=True)

    @_translated_errors()
    def close(self, *, unsubscribe: bool) -> None:
        with contextlib.closing(self._presence):
            self._presence.unsubscribe()
            while self._presence.subscribed and self._presence.get_message(timeout=_TIMEOUT_S):
                pass
        if unsubscribe:
            if self._live_members():
                raise SubscriptionBusy(
                    f"Subscription {self._group!r} has other consumers. Close them."
                )
            self._client.xgroup_destroy(self._stream, self._group)


class RedisBackend(Backend):
    """Shares one connection pool among all topics."""

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._client = redis.Redis.from_url(
            config.redis_url, protocol=2, socket_timeout=_TIMEOUT_S, max_connections=10_000
        )

    @_translated_errors()
    def open_sender(self, topic: Topic, options: Mapping[str, Any]) -> Sender:
        self.create_topic(topic)
        return _Sender(self._client, topic)

    @_translated_errors()
    def open_receiver(self, subscription: Subscription) -> Receiver:
        self.create_topic(subscription.topic)
        return (_Reader if subscription.temporary else _Member)(self._client, subscription)

    @_translated_errors()
    def create_topic(self, topic: Topic) -> None:
        if not self.topic_exists(topic):  # only creating a group creates an empty stream
            group = uuid.uuid4().hex
            transaction = self._client.pipeline()
            transaction.xgroup_create(topic.flat, group, mkstream=True)
            transaction.xgroup_destroy(topic.flat, group)
            transaction.execute()

    @_translated_errors()
    def delete_topic(self, topic: Topic) -> None:
        self._client.unlink(topic.flat)

    @_translated_errors()
    def topic_exists(self, topic: Topic) -> bool:
        return bool(self._client.exists(topic.flat))

    def close(self) -> None:
        self._client.close()
