"""A channel's membership in the `shared` group of one topic."""

import time
from collections.abc import Callable
from contextlib import suppress

from ringlog.celery.errors import ConnectionLost
from ringlog.celery.link import Link
from ringlog.client import Record, RinglogError, TopicPartition
from ringlog.client.consumer.shared_consumer import SharedConsumer
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.operations import Operation

DAY_MS = 86_400_000
MAX_ATTEMPTS = 20
LINGER_MS = 20
MAX_DOUBT_S = 15
"""How long a feed whose session may have ended waits for the coordinator to tell."""
MAX_EXPECTING_S = 2
"""How long a feed that delivers nothing can hold up less urgent ones."""


class Feed(SharedConsumer):
    """Hands over one record at a time, and only when the application has room for it.

    The records that are leased in advance thus stay with the client, which returns them to the
    group within about a second if the application is busy, even if its thread is blocked.
    """

    def __init__(self, link: Link, topic: str, wake: Callable[[], None]) -> None:
        self.topic = topic
        self._wake_application = wake
        self._has_news = True
        self._first_grants: dict[TopicPartition, object] = {}
        self._doubted_s: float | None = None
        self._expected_s: float | None = None
        super().__init__(
            link.consumer_io,
            self._note_news,
            **link.client_settings,
            topics=topic,
            group_id=topic,
            group_mode="shared",
            auto_offset_reset="earliest",
            max_attempts=MAX_ATTEMPTS,
            ack_timeout_ms=DAY_MS,
            max_processing_ms=DAY_MS,
            lease_linger_ms=LINGER_MS,
            session_timeout_ms=link.options.session_timeout_ms,
            replace_group_settings=link.options.session_timeout_ms is not None,
        )
        self._membership = self._in_group("poll")
        self._core = self._membership.core
        self._core.backlog.allows_rare_polls = False

    def _note_news(self) -> None:
        if not self._has_news:  # otherwise the application polls anyway once it has room
            self._has_news = True
            self._wake_application()

    def take(self) -> Record | None:
        """Return a record that has arrived. If there is none, `wake` is called when one may be."""
        if not self._has_news or not self.is_confirmed():
            return None
        self._has_news = False
        if self._core.backlog.is_inactive:
            self._expected_s = None
        # As in iteration: a batch is decoded at once, but stays in the client's prefetch queue.
        if self._core.has_events or not self._prefetched:
            self._run(self._poller.fill(until_ms=0))
            self.is_confirmed()  # notes the records' grant, if that is new
        try:
            record: Record = self._prefetched.pop()
        except IndexError:
            return None
        self._in_flight.current = record
        self._has_news = True
        self._expected_s = None
        return record

    def take_precedence(self) -> None:
        """Prepare for calls of `expects_more`, which costs a request after each lease."""
        if not self._core.leases.probes:
            with self._changed:
                self._core.leases.probes = True
                self._core.leases.forget()
            self._membership.wake()

    def expects_more(self) -> bool:
        """After `take` has returned None, return True unless the topic is known to be drained."""
        with self._changed:
            is_fetching = any(one.range_reader.count for one in self._core.partitions.values())
            if self._core.leases.is_drained and not is_fetching:
                self._expected_s = None
                return False
        self._expected_s = self._expected_s or time.monotonic()
        return time.monotonic() < self._expected_s + MAX_EXPECTING_S

    def is_confirmed(self) -> bool:
        """Return True if the records that were taken certainly still belong to this member.

        After a stall, only the coordinator knows: it keeps a member whose connection stayed alive,
        as when a task holds the GIL. The result is False until it has answered.

        Raises:
            ConnectionLost: The records are lost, or the coordinator has not answered in time.
        """
        core = self._core
        with self._changed:
            if core.member.failure is not None:
                raise self._lost_error(str(core.member.failure))
            # The client rejoins by itself, but then has a new grant for each partition.
            for partition, grant in self._first_grants.items():
                if core.partitions.get(partition) is not grant:
                    raise self._lost_error("the session has ended, or the queue was reset")
            self._first_grants.update(core.partitions)
            if not core.member.is_lapsed(monotonic_ms()):
                self._doubted_s = None
                return True
            self._doubted_s = self._doubted_s or time.monotonic()
            if time.monotonic() > self._doubted_s + MAX_DOUBT_S:
                raise self._lost_error("the group's coordinator does not answer")
            return False

    def _lost_error(self, why: str) -> ConnectionLost:
        return ConnectionLost(f"cannot receive from topic {self.topic!r}: {why}")

    def ack_and_wait(self, record: Record) -> bool:
        """Ack a record, and wait until that is stored. Return False if the record was lost before.

        An ack that is not confirmed may still have been stored. The result is then True, because
        its task might otherwise never run.
        """
        is_acked = False
        with suppress(RinglogError):
            is_acked = self.ack(record)
            self._run(self._flush_acks())
        return is_acked

    def _flush_acks(self) -> Operation[None]:
        """Unlike `commit`, leave the other delivered records open."""
        self._membership.apply_queued_acks()
        now_ms = monotonic_ms()
        with self._changed:
            if wanted := self._core.flush(now_ms):
                yield from self._membership.driver.wait_until(
                    lambda: self._core.is_flushed(wanted), now_ms + MAX_DOUBT_S * 1000
                )

    def send_acks(self) -> None:
        """Send the acks now, instead of collecting more."""
        with self._changed:
            self._core.in_flight.request_step(sends_acks=True)
        self._membership.wake()
