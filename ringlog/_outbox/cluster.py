"""The relay's clients, and the topic that has its position."""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from ringlog._outbox import position
from ringlog._outbox.logs import log
from ringlog._outbox.position import Position
from ringlog.client import Admin, BatchProducer, Consumer, errors
from ringlog.client.fetch.gaps import accept_gaps
from ringlog.storage.shell import shell_command

_CLIENT_ID = "ringlog-outbox"


class Cluster(NamedTuple):
    """How to reach the cluster."""

    servers: str | None
    standby_servers: str | None
    credentials: str | None

    def producer(self, transactional_id: str, timeout_ms: int) -> BatchProducer:
        """Return a producer, which takes its id at its first transaction."""
        return BatchProducer(
            self.servers,
            standby_servers=self.standby_servers,
            credentials=self.credentials,
            client_id=_CLIENT_ID,
            max_block_ms=timeout_ms,
            request_timeout_ms=timeout_ms,  # so that an outage is reported soon
            transactional_id=transactional_id,
            transaction_timeout_ms=timeout_ms,
        )

    def position(self, topic: str) -> Position | None:
        """Return the last committed position."""
        return self._read(topic, position.read_position)

    def offset(self, topic: str) -> int | None:
        """Return the offset of the last committed position."""
        record = self._read(topic, position.last_record)
        return None if record is None else record.offset

    def _read[T](self, topic: str, read: Callable[[Consumer, str], T]) -> T:
        with Consumer(
            bootstrap_servers=self.servers,
            standby_servers=self.standby_servers,
            credentials=self.credentials,
            client_id=_CLIENT_ID,
            on_lost=accept_gaps,
        ) as consumer:
            try:
                return read(consumer, topic)
            except errors.UnknownTopic:
                # If the topic exists, this broker has not heard of it yet. So always read again.
                self.prepare_topic(topic)
                return read(consumer, topic)

    def prepare_topic(self, topic: str) -> None:
        """Create the position's topic. A read could make a broker create it without compaction."""
        try:
            self._prepare_at(self.servers, topic)
        except errors.NoBrokerReachable, errors.DeadlineExceeded, errors.ReadOnly:
            if self.standby_servers is None:
                raise
            self._prepare_at(self.standby_servers, topic)

    def _prepare_at(self, servers: str | None, topic: str) -> None:
        with Admin(servers, credentials=self.credentials) as admin:
            with suppress(errors.UnknownTopic):  # an existing topic needs no right to create it
                if admin.describe_topic(topic).config.get("cleanup.policy") != "compact":
                    _warn_not_compacted(topic)
                return
            admin.create_topic(topic, 1, config=position.TOPIC_SETTINGS, exist_ok=True)


def _warn_not_compacted(topic: str) -> None:
    settings = [f"{name}={value}" for name, value in position.TOPIC_SETTINGS.items()]
    log.warning(
        "topic %r is not only compacted, so retention can delete the relay's position; run: %s",
        topic,
        shell_command("ringlog topic alter", topic, config=settings),
    )
