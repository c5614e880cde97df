"""Batches that leave together, as requests to their leader, as fast as its link takes them.

Owns how many batches share a request, how long it may take, and whose turn it is where a link has
no room. Must not know why batches leave.

Invariants:
    PR1 Batches keep their order, over requests and within each.
    PR2 A request's time ends with the first deadline of its batches, so that nothing leaves
        after it was said to have failed.
    PR3 A request holds at most `REQUEST_BATCHES` batches, and what `flow` allows or half of what
        brokers take in one, but for a batch that is larger alone.
    PR4 Partitions that wait for room on a link get it in the order in which they came.
    PR5 While one waits, the last request on its way is a `RECEIPT`, which is answered as it
        arrives: batches that wait for their commit keep nobody from the link.
"""

from collections.abc import Iterator, Sequence

from ringlog.client.errors import BrokerError
from ringlog.client.network.flow_control import SPAN_MS, Outflow
from ringlog.client.network.metadata import NO_LEADER, MetadataCache
from ringlog.client.network.requests import Answer
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.effects import Produce
from ringlog.client.producer.partition_queue import Lane
from ringlog.client.protocol.messages import ProducePartition, ProduceRequest

REQUEST_BATCHES = 256
SPANS_A_DELIVERY = 4
"""What is on its way takes at most this part of `delivery_timeout_ms`."""

RECEIPT = ProduceRequest(1, 0, [])
"""Has nothing to store: its answer says that what was sent before it has arrived."""


class Outlet:
    """The way to one broker; see the module."""

    def __init__(
        self, broker_id: int, config: ProducerConfig, metadata: MetadataCache, timeout_ms: int
    ) -> None:
        """`timeout_ms`: most time of one attempt."""
        self.waiting: dict[Lane, None] = {}
        """For room, in order (PR4)."""
        self._broker_id = broker_id
        self._config = config
        self._metadata = metadata
        self._timeout_ms = timeout_ms
        self._flow = Outflow(min(SPAN_MS, config.delivery_timeout_ms // SPANS_A_DELIVERY))
        self._leaving: list[Batch] = []
        self._leaving_bytes = 0
        self._heard_ms: int | None = None

    @property
    def has_room(self) -> bool:
        """Whether another batch may leave, however large."""
        return self._leaving_bytes < self._flow.room_bytes

    def is_outrun(self, late: Produce, now_ms: int) -> bool:
        """Whether `late` has not arrived over a slow link at work, for which others wait."""
        since_ms = now_ms - self._config.delivery_timeout_ms // 2
        is_at_work = self._heard_ms is not None and self._heard_ms >= since_ms
        is_backed_up = self._flow.is_slow and bool(self.waiting)
        return is_at_work and is_backed_up and self._flow.is_on_way(late.passage)

    def hold(self, lane: Lane) -> None:
        """`lane` has a batch for which there is no room."""
        lane.waits_for = self._broker_id
        self.waiting[lane] = None

    def release(self) -> dict[Lane, None]:
        """Who waited, in order; who still has to says so again."""
        waiting, self.waiting = self.waiting, {}
        for lane in waiting:
            lane.waits_for = NO_LEADER
        return waiting

    def add(self, batch: Batch) -> None:
        """A sealed batch leaves with the next `requests`."""
        self._leaving.append(batch)
        self._leaving_bytes += len(batch.payload)

    def requests(self, now_ms: int, max_message_bytes: int | None) -> list[Produce]:
        """Those that carry what was added, in order.

        Args:
            now_ms: monotonic clock.
            max_message_bytes: of the brokers, if known: they take a request of that size.
        """
        batches, self._leaving, self._leaving_bytes = self._leaving, [], 0
        most_bytes = self._flow.request_bytes
        if max_message_bytes:
            most_bytes = min(most_bytes, max_message_bytes // 2)
        requests = [self._receipt(now_ms)] if batches and self._flow.wants_trip else []
        requests += [self._request(group, now_ms) for group in _groups(batches, most_bytes)]
        if self.waiting and self._flow.ends_in_batches:
            requests.append(self._receipt(now_ms))
        return requests

    def on_ended(self, produce: Produce, answer: Answer, now_ms: int) -> None:
        """A request has ended."""
        if answer.error is None or isinstance(answer.error, BrokerError):
            self._heard_ms = now_ms
            self._flow.on_heard(produce.passage, now_ms, is_full=bool(self.waiting))
        else:
            self._flow.on_lost(produce.passage, now_ms)

    def _receipt(self, now_ms: int) -> Produce:
        return Produce(self._broker_id, RECEIPT, [], self._timeout_ms, self._flow.send(0, now_ms))

    def _request(self, batches: list[Batch], now_ms: int) -> Produce:
        left_ms = min(batch.deadline_ms for batch in batches) - now_ms
        time_ms = max(1, min(self._timeout_ms, left_ms))
        rows = []
        for batch in batches:
            view = self._metadata.topic(batch.topic)
            uuid = b"" if view is None else view.topic_uuid
            rows.append(ProducePartition(batch.topic, uuid, batch.partition))
        body = ProduceRequest(self._config.wire_acks, time_ms, rows)
        passage = self._flow.send(sum(len(batch.payload) for batch in batches), now_ms)
        return Produce(self._broker_id, body, batches, time_ms, passage)


def _groups(batches: Sequence[Batch], most_bytes: int) -> Iterator[list[Batch]]:
    group: list[Batch] = []
    size_bytes = 0
    for batch in batches:
        full = size_bytes + len(batch.payload) > most_bytes or len(group) == REQUEST_BATCHES
        if group and full:
            yield group
            group, size_bytes = [], 0
        group.append(batch)
        size_bytes += len(batch.payload)
    if group:
        yield group
