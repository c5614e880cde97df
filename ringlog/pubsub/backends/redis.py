"""The Redis backend. A topic is a stream, and a subscription is a consumer group.

Redis does not notice that a member of a group has gone. Each consumer therefore subscribes to a
channel with its own name. A member whose channel has no subscriber is gone, and the others claim
its pending entries. A nack hands the entry to a member that never has a subscriber.
"""

import contextlib
import re
import uuid
from collections.abc import Iterator, Mapping
from typing import Any

import redis
from redis.exceptions import MasterDownError, NoPermissionError

from ringlog.client.clock import monotonic
from ringlog.pubsub.backend import Backend, Delivery, Receiver, Sender, Subscription
from ringlog.pubsub.config import Config
from ringlog.pubsub.errors import LoginRefused, SubscriptionBusy
from ringlog.pubsub.names import Topic

_TIMEOUT_S = 10
_RETENTION_MS = {True: 7 * 86_400_000, False: 300_000}
"""By `Topic.durable`."""
_REPLY_S = 0.25
"""How much longer than its timeout `receive` waits for the server's reply."""
_HISTORY_BYTES = 64 << 20
"""A stream that is larger loses the entries that all of its subscriptions have acked."""
_TRIM_INTERVAL_S = 60
_POLICY_CHECK_S = 10
_REFUSES_FOR_NOW = re.compile(r"\b(?:MISCONF|NOREPLICAS|BUSY|MASTERDOWN|READONLY) ")
"""A failed snapshot, missing replicas, another client's long script, or a failover."""
_REPLY_OPTIONS = ("protocol", "decode_responses", "legacy_responses", "encoding")
"""The URL's options that would change the replies. redis-py prefers them to its arguments."""
_OUR_STREAM = re.compile(rb"[a-z0-9-]+\.(?:(?P<short>q0|request|response|notify)|q1|q2|flow)\..+")
_PERMANENT_STREAM = re.compile(rb"tg\.q[12]\.config\.(?!.*\.\.).*")
"""The streams of the topics that are `Topic.permanent`."""

# This is a script because an entry that was nacked between XPENDING and DELCONSUMER would be lost.
# Members are listed by name, and names sort by the time of joining.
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
    except redis.AuthenticationError as error:
        raise LoginRefused(f"Redis refused the login. Check redis_url: {error}") from error
    except redis.OutOfMemoryError as error:
        raise ConnectionError(
            "Redis is full of unacked messages or other data. Start consumers, unsubscribe unused "
            f"subscriptions, or raise maxmemory: {error}"
        ) from error
    except (
        redis.ConnectionError,
        redis.TimeoutError,
        redis.ReadOnlyError,
        MasterDownError,
    ) as error:
        raise ConnectionError(str(error)) from error
    except redis.ResponseError as error:
        if any(text in str(error) for text in ("NOGROUP", "UNBLOCKED", "no such key")):
            raise ConnectionError(f"The topic was deleted: {error}") from error
        if _REFUSES_FOR_NOW.search(str(error)):
            raise ConnectionError(f"Redis refuses commands for now: {error}") from error
        raise


def _refuse_eviction(line: _Line, timeout: float) -> None:
    """Raise ValueError if a full server would delete whole streams, and not refuse new messages."""
    try:
        line.ask("INFO", "memory", timeout=timeout)
        memory = dict(re.findall(r"(\w+):(\S+)", line.reply().decode()))
    except NoPermissionError as error:
        raise ValueError(
            "Cannot check that Redis keeps its messages. Give the Redis user the right +info."
        ) from error
    policy = memory.get("maxmemory_policy", "")
    if memory.get("maxmemory") != "0" and policy.startswith("allkeys"):
        raise ValueError(
            f"With maxmemory-policy {policy}, Redis deletes unread messages when it is full. Set "
            "that to noeviction or a volatile policy, or use another server."
        )


def _without_reply_options(url: str) -> str:
    address, _, query = url.partition("?")
    kept = [pair for pair in query.split("&") if pair.partition("=")[0] not in _REPLY_OPTIONS]
    return f"{address}?{'&'.join(kept)}"


def _delivery(entry_id: bytes, items: list[bytes], attempt: int = 1) -> Delivery:
    fields = dict(zip(items[::2], items[1::2], strict=True))
    properties = {
        name[1:].decode(errors="replace"): value.decode(errors="replace")
        for name, value in fields.items()
        if name.startswith(b".")
    }
    return Delivery(fields.get(b"body", b""), properties, entry_id, attempt)


def _acked_below(client: Any, stream: bytes) -> tuple[int, ...]:
    """Return the id below which every subscription has acked. It is 0 without subscriptions."""
    limits = []
    for group in client.xinfo_groups(stream):
        oldest = client.xpending(stream, group["name"])["min"]
        time_ms, sequence = map(int, (oldest or group["last-delivered-id"]).split(b"-"))
        limits.append((time_ms, sequence + (oldest is None)))
    return min(limits, default=(0, 0))


def _trim(client: Any, topic: Topic, *, full: bool) -> None:
    """Remove expired entries from the tenant's streams, and acked ones if space is short."""
    now_ms = client.time()[0] * 1000
    for stream in client.scan_iter(f"{topic.flat.partition('.')[0]}.*", 1000, "stream"):
        if (match := _OUR_STREAM.fullmatch(stream)) and not _PERMANENT_STREAM.fullmatch(stream):
            durable = not match["short"] or stream.endswith(b".dlq")
            below: tuple[int, ...] = (now_ms - _RETENTION_MS[durable], 0)
            with contextlib.suppress(redis.ResponseError):  # it was deleted, or is not permitted
                if full or (client.memory_usage(stream) or 0) > _HISTORY_BYTES:
                    below = max(below, _acked_below(client, stream))
                client.xtrim(stream, minid="-".join(map(str, below)), approximate=False)


class _Line:
    """A connection on which the wait for a reply can be interrupted, and continued later."""

    def __init__(self, client: Any) -> None:
        self._pool = client.connection_pool
        self._connection = self._pool.get_connection()
        self._asked_at = 0.0
        self.waiting_for: object = None
        """The name of the command whose reply has not been read."""

    def ask(self, *command: object, timeout: float = _TIMEOUT_S) -> None:
        if (sock := self._connection._sock) is None:  # noqa: SLF001 no public way to set a timeout
            raise ConnectionError("The connection to Redis was lost.")
        sock.settimeout(timeout)
        self._connection.send_command(*command)
        self.waiting_for, self._asked_at = command[0], monotonic()

    def answered(self, timeout: float) -> bool:
        if self._connection.can_read(timeout):
            return True
        if monotonic() > self._asked_at + _TIMEOUT_S:
            raise TimeoutError("Redis did not reply.")
        return False

    def reply(self) -> Any:
        self.waiting_for = None
        return self._connection.read_response()

    def close(self) -> None:
        self._connection.disconnect()
        self._pool.release(self._connection)


class _Sender(Sender):
    def __init__(self, backend: RedisBackend, topic: Topic) -> None:
        self._backend = backend
        self._topic = topic
        self._server_ms = backend.client.time()[0] * 1000
        self._check_at = 0.0
        self._line = _Line(backend.client)

    @_translated_errors()
    def send(self, body: bytes, properties: Mapping[str, str], timeout: float) -> None:
        if self._topic.qos > 0 and monotonic() >= self._check_at:  # the policy can change
            _refuse_eviction(self._line, timeout)
            self._check_at = monotonic() + _POLICY_CHECK_S
        fields = [part for name, value in properties.items() for part in (f".{name}", value)]
        oldest = (
            0 if self._topic.permanent else self._server_ms - _RETENTION_MS[self._topic.durable]
        )
        command = ("XADD", self._topic.flat, "MINID", "~", oldest, "*", "body", body, *fields)
        with self._backend.trimmed_when_full(self._topic):
            self._line.ask(*command, timeout=timeout)
            self._server_ms = int(self._line.reply().split(b"-")[0])
        self._backend.count_sent(self._topic, len(body))

    def close(self) -> None:
        self._line.close()


def _block(timeout: float) -> tuple[object, ...]:
    return ("BLOCK", block_ms) if (block_ms := int(timeout * 1000)) else ()


class _Reader(Receiver):
    """A temporary subscription. It has no group, so it leaves nothing on the server."""

    def __init__(self, client: Any, subscription: Subscription) -> None:
        self._stream = subscription.topic.flat
        self._position = subscription.state
        if not self._position:
            latest = subscription.initial_position == "latest"
            start = client.xinfo_stream(self._stream)["last-generated-id"] if latest else b"0"
            self._position[self._stream] = start
        self._line = _Line(client)

    @_translated_errors()
    def receive(self, timeout: float) -> Delivery | None:
        if not self._line.waiting_for:
            after = self._position[self._stream]
            self._line.ask("XREAD", "COUNT", 1, *_block(timeout), "STREAMS", self._stream, after)
        if not (self._line.answered(timeout + _REPLY_S) and (found := self._line.reply())):
            return None
        delivery = _delivery(*found[0][1][0])
        self._position[self._stream] = delivery.token
        return delivery

    def ack(self, delivery: Delivery) -> None:
        pass

    def close(self, *, unsubscribe: bool) -> None:
        self._line.close()


class _Member(Receiver):
    def __init__(self, client: Any, subscription: Subscription) -> None:
        self._client = client
        self._type = subscription.consumer_type
        self._stream, self._group = subscription.topic.flat, subscription.name
        seconds, microseconds = client.time()
        # The stream's name comes first, so that one ACL pattern covers keys and channels.
        self._name = f"{self._stream}.{seconds}{microseconds:06}.{uuid.uuid4().hex}.{self._type}"
        self._presence = client.pubsub()
        try:
            self._presence.subscribe(self._name)
            self._presence.get_message(timeout=_TIMEOUT_S)
            # If the group is missing at a reconnection, Redis has lost it, as in a restart without
            # a snapshot. The messages that were sent since then must not be skipped.
            is_new = "has_joined" not in subscription.state
            self._join("$" if is_new and subscription.initial_position == "latest" else "0")
            subscription.state["has_joined"] = True
            self._line = _Line(client)
        except BaseException:
            self._presence.close()
            raise

    def _join(self, start: str) -> None:
        """Join the group. That must work on a full server, which refuses XGROUP commands."""
        groups = [group["name"].decode() for group in self._client.xinfo_groups(self._stream)]
        try:
            if self._group not in groups:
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
        self._client.xreadgroup(self._group, self._name, {self._stream: 0})  # adds the member

    def _live_members(self) -> list[str]:
        names = [each["name"] for each in self._client.xinfo_consumers(self._stream, self._group)]
        return [name.decode() for name, count in self._client.pubsub_numsub(*names) if count]

    @_translated_errors()
    def receive(self, timeout: float) -> Delivery | None:
        line, member = self._line, (self._group, self._name)
        if not line.waiting_for:
            line.ask("EVAL", _CLAIM, 1, self._stream, *member, self._type)
        if line.waiting_for == "EVAL":
            if not line.answered(timeout + _REPLY_S):
                return None
            match line.reply():
                case b"disconnected":
                    raise ConnectionError("The connection to Redis was lost.")
                case b"standby":
                    self._presence.get_message(timeout=timeout)  # nothing arrives; this only waits
                    return None
                case [entry_id, items, attempt]:
                    return _delivery(entry_id, items, attempt)
                case _:
                    source = (*_block(timeout), "STREAMS", self._stream, ">")
                    line.ask("XREADGROUP", "GROUP", *member, "COUNT", 1, *source)
        found = line.answered(timeout + _REPLY_S) and line.reply()
        return _delivery(*found[0][1][0]) if found else None

    @_translated_errors()
    def ack(self, delivery: Delivery) -> None:
        self._client.xack(self._stream, self._group, delivery.token)

    @_translated_errors()
    def nack(self, delivery: Delivery) -> bool:
        self._release(delivery.token, delivery.attempt)
        return True

    def _release(self, entry_id: bytes, attempts: int) -> None:
        self._client.xclaim(
            self._stream, self._group, "nacked", 0, [entry_id], retrycount=attempts, justid=True
        )

    @_translated_errors()
    def close(self, *, unsubscribe: bool) -> None:
        self._line.close()
        with contextlib.closing(self._presence):
            held = (self._stream, self._group, "-", "+", 10_000, self._name)
            for each in self._client.xpending_range(*held):  # closing is not a failed attempt
                self._release(each["message_id"], max(each["times_delivered"] - 1, 0))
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
        self.client = redis.Redis.from_url(
            _without_reply_options(config.redis_url),
            protocol=2,
            socket_timeout=_TIMEOUT_S,
            max_connections=10_000,
        )
        self._trim_at = monotonic() + _TRIM_INTERVAL_S
        self._sent_bytes = 0

    def count_sent(self, topic: Topic, size: int) -> None:
        """Trim in the background after enough time or data."""
        self._sent_bytes += size
        if self._sent_bytes > _HISTORY_BYTES / 4 or monotonic() > self._trim_at:
            self._sent_bytes, self._trim_at = 0, monotonic() + _TRIM_INTERVAL_S
            self.workers.call_later(0, lambda: self._try_to_trim(topic, full=False))

    def _try_to_trim(self, topic: Topic, *, full: bool) -> None:
        with contextlib.suppress(redis.RedisError):
            _trim(self.client, topic, full=full)

    @contextlib.contextmanager
    def trimmed_when_full(self, topic: Topic) -> Iterator[None]:
        """Make room for the next attempt if the server is out of memory."""
        try:
            yield
        except redis.OutOfMemoryError:
            self._try_to_trim(topic, full=True)
            raise

    @_translated_errors()
    def open_sender(self, topic: Topic, options: Mapping[str, Any]) -> Sender:
        self.create_topic(topic)
        return _Sender(self, topic)

    @_translated_errors()
    def open_receiver(self, subscription: Subscription) -> Receiver:
        self.create_topic(subscription.topic)
        kind = _Reader if subscription.temporary else _Member
        with (
            contextlib.suppress(redis.OutOfMemoryError),
            self.trimmed_when_full(subscription.topic),
        ):
            return kind(self.client, subscription)
        return kind(self.client, subscription)

    @_translated_errors()
    def create_topic(self, topic: Topic) -> None:
        with contextlib.suppress(redis.OutOfMemoryError), self.trimmed_when_full(topic):
            self._create(topic)
        self._create(topic)

    def _create(self, topic: Topic) -> None:
        if not self.topic_exists(topic):  # only creating a group creates an empty stream
            group = uuid.uuid4().hex
            transaction = self.client.pipeline()
            transaction.xgroup_create(topic.flat, group, mkstream=True)
            transaction.xgroup_destroy(topic.flat, group)
            transaction.execute()

    @_translated_errors()
    def delete_topic(self, topic: Topic) -> None:
        self.client.unlink(topic.flat)

    @_translated_errors()
    def topic_exists(self, topic: Topic) -> bool:
        return bool(self.client.exists(topic.flat))

    def close(self) -> None:
        self.client.close()
