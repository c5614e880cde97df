"""Keeps the registry's state up to date with its topic, and appends changes to it."""

import logging
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import msgspec

from ringlog.client import Admin, BatchProducer, Consumer, InvalidArgument, UnknownTopic
from ringlog.client.errors import Busy
from ringlog.client.fetch.gaps import accept_gaps
from ringlog.client.protocol.transactions import BLOCKED_HINT
from ringlog.client.runtime.credentials import CredentialsSource
from ringlog.client.topic_info import TopicInfo
from ringlog.services.schema_registry.state import FORMAT, Change, Entry, State

TIMEOUT_MS = 10_000
ATTEMPTS = 100
MIRROR_WAIT_S = 3.0
_NEXT_IDS = 100
_POLL_S = 0.1
_SETTINGS = {"retention.ms": "-1", "retention.bytes": "-1"}

log = logging.getLogger("ringlog.schema_registry")


class Write(NamedTuple):
    """A change, and the response to give once it counts."""

    change: Change
    response: object


class _Format(msgspec.Struct):
    format: int


class Store:
    """The clients of one instance. It is thread-safe, and runs one request at a time."""

    def __init__(self, servers: str | None, topic: str, credentials: CredentialsSource) -> None:
        """Create the topic if necessary, and read it."""
        self.settings: dict[str, Any] = {
            "bootstrap_servers": servers,
            "client_id": "ringlog-schema-registry",
            "request_timeout_ms": TIMEOUT_MS,
            "bootstrap_timeout_ms": TIMEOUT_MS // 2,
        }
        self.state = State()
        self._topic, self._topic_uuid = topic, b""
        self._is_mirrored = False
        self._lock = threading.Lock()
        settings: dict[str, Any] = self.settings | {"credentials": credentials}
        with ExitStack() as stack:
            self.admin = stack.enter_context(Admin(**settings))
            self._consumer = stack.enter_context(Consumer(on_lost=accept_gaps, **settings))
            settings |= {"max_block_ms": TIMEOUT_MS, "delivery_timeout_ms": 2 * TIMEOUT_MS}
            self._producer = stack.enter_context(BatchProducer(linger_ms=0, **settings))
            try:
                self.admin.describe_topic(topic)
            except UnknownTopic:
                self.admin.create_topic(topic, config=_SETTINGS, exist_ok=True)
            self._catch_up()
            self.close = stack.pop_all().close

    def run(self, handle: Callable[[State], object]) -> object:
        """Call `handle` with the latest state. Store the `Write` that it returns, if any."""
        with self._turn():
            for _ in range(ATTEMPTS):
                self._catch_up()
                result = handle(state := self.state)
                if not isinstance(result, Write):
                    return result
                entry = Entry(FORMAT, state.position, state.site_epoch, result.change)
                # With a key of its own, an entry is kept even if someone turns on compaction.
                value, key = msgspec.json.encode(entry), uuid.uuid4().hex
                offset = self._producer.send(self._topic, value, key, partition=0).result().offset
                if offset > state.position:
                    self._read(offset)
                if offset == state.position and state.apply(offset, entry):
                    return result.response
        raise Busy("other instances keep changing the schemas", hint="try again")

    def wait_for_copy(self, schema_id: int) -> None:
        """Wait briefly if an id is one of the next, since a mirror can copy its records first."""

        def is_due(state: State) -> bool:
            return self._is_mirrored and 0 <= schema_id - state.next_id() < _NEXT_IDS

        until_s = time.monotonic() + MIRROR_WAIT_S
        while self.run(is_due) and time.monotonic() < until_s:
            time.sleep(_POLL_S)

    @contextmanager
    def _turn(self) -> Iterator[None]:
        if not self._lock.acquire(timeout=TIMEOUT_MS / 1000):
            raise Busy("earlier requests are still waiting for the brokers", hint="try again")
        try:
            yield
        finally:
            self._lock.release()

    def _described(self) -> TopicInfo:
        """Describe the topic. Wait during an election, so that losing a broker fails no request."""
        until_s = time.monotonic() + TIMEOUT_MS / 1000
        while (topic := self.admin.describe_topic(self._topic)).partitions[0].high_watermark < 0:
            if time.monotonic() > until_s:
                error = topic.partitions[0].error
                raise error or Busy(f"topic {topic.name!r} has no leader", hint="try again")
            time.sleep(_POLL_S)
        return topic

    def _catch_up(self) -> None:
        _check(topic := self._described())
        row = topic.partitions[0]
        if row.held_back:  # by another program, because the registry uses no transactions
            raise Busy(f"a transaction holds up the readers of {topic.name!r}", hint=BLOCKED_HINT)
        if topic.topic_uuid != self._topic_uuid or row.high_watermark < self.state.position:
            self.state, self._topic_uuid = State(), topic.topic_uuid  # as after a failback
        self._is_mirrored = topic.lineage is not None
        promotions = topic.lineage.promotions if topic.lineage else ()
        self.state.site_epoch = max((one.epoch for one in promotions), default=1)
        if row.high_watermark > self.state.position:
            self._read(row.high_watermark, row.log_start)

    def _read(self, end: int, log_start: int = 0) -> None:
        state = self.state
        start = {0: max(log_start, state.position)}
        for record in self._consumer.replay(self._topic, start, {0: end}):
            if record.partition:
                continue  # someone has added partitions
            self._note_gap(record.offset)
            state.apply(record.offset, self._entry(record.offset, record.value))
        if state.position < end:
            self._note_gap(end)
            state.apply(end - 1, None)

    def _note_gap(self, end: int) -> None:
        if end > self.state.position:
            text = "topic %r has lost offsets %d to %d, so schemas may be missing"
            log.warning(text, self._topic, self.state.position, end - 1)

    def _entry(self, offset: int, value: bytes | None) -> Entry | None:
        try:
            if msgspec.json.decode(value or b"", type=_Format).format > FORMAT:
                raise InvalidArgument(
                    f"a newer release wrote offset {offset} of topic {self._topic!r}",
                    hint="upgrade this schema registry",
                )
            return msgspec.json.decode(value or b"", type=Entry)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            if not offset:
                raise InvalidArgument(
                    f"topic {self._topic!r} holds other records", hint="name another with --topic"
                ) from error
            log.warning("ignoring offset %d of topic %r: %s", offset, self._topic, error)
            return None


def _check(topic: TopicInfo) -> None:
    wanted = _SETTINGS | {"storage": "wal"}
    if wrong := [f"{name}={one}" for name, one in wanted.items() if topic.config[name] != one]:
        raise InvalidArgument(
            f"topic {topic.name!r} would not keep all schemas",
            hint=f"give it {', '.join(wrong)}, or name another with --topic",
        )
