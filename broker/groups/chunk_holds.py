"""Makes default retention keep the chunks of large pub/sub messages as long as the messages.

No group reads `TOPIC..chunks`, so nothing else would hold a chunk while its message waits in
`TOPIC`. Chunks are stored just before their message, so the oldest remaining message tells which of
them are still needed. That time only moves forward, which makes a late answer safe to use.
"""

from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.retention_clock import RetentionClock
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol.messages import (
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
)
from ringlog.client.protocol.owned_topics import CHUNKS_SUFFIX
from ringlog.registry.model import TopicInfo
from ringlog.storage.types import Offset

MARGIN_MS = 86_400_000
"""How much older than its message a chunk can be, after an outage or with a wrong clock."""
TIMEOUT_MS = 10_000


class ChunkHolds:
    """The chunk partitions that this broker leads and that keep due records. Reactor thread."""

    def __init__(self, context: Context, clock: RetentionClock) -> None:
        self.needed_from_ms: dict[Partition, int] = {}
        """For each such partition, the time from which messages may refer to its chunks."""
        self._context = context
        self._clock = clock
        self._asking: set[Partition] = set()

    def unneeded_end(self, partition: Partition, due_end: Offset) -> Offset:
        """Return how far a partition may delete, and ask again if that is below `due_end`."""
        name = partition.key.topic
        if not name.endswith(CHUNKS_SUFFIX):
            return due_end
        from_ms = self.needed_from_ms.pop(partition, 0)
        owner = self._context.registry.view().topics.get(name.removesuffix(CHUNKS_SUFFIX))
        if owner is None:
            return due_end
        for segment in partition.log.segments():
            if segment.base_offset < due_end and segment.last_time_ms >= from_ms:
                self.needed_from_ms[partition] = from_ms
                self._ask(partition, owner)
                return segment.base_offset
        return due_end

    def forget_former_leaders(self) -> None:
        """Forget the partitions that are closed, or that another broker leads now."""
        for partition in list(self.needed_from_ms):
            if partition.closed_by is not None or not partition.is_leader:
                del self.needed_from_ms[partition]

    def _ask(self, partition: Partition, owner: TopicInfo) -> None:
        if partition in self._asking:
            return
        self._asking.add(partition)
        count = len(owner.partitions)
        on_done = partial(self._on_response, partition, self._clock.now_ms(), count, [])
        for number in range(count):
            oldest = ListOffsetsPartition(owner.name, owner.topic_uuid, number, 0)
            self._context.internal_client.request(
                AtLeader(owner.name, number),
                ListOffsetsRequest([oldest], uncommitted=True),
                timeout_ms=TIMEOUT_MS,
                on_done=on_done,
            )

    def _on_response(
        self,
        partition: Partition,
        asked_ms: int,
        count: int,
        times_ms: list[int],
        response: Response,
    ) -> None:
        body = response.body
        if not isinstance(body, ListOffsetsResponse) or body.results[0].error is not None:
            times_ms.append(0)  # any chunk may be needed
        elif body.results[0].offset < 0:
            times_ms.append(asked_ms)  # the partition was empty
        else:
            times_ms.append(min(asked_ms, body.results[0].timestamp_ms))
        if len(times_ms) == count:
            self._asking.discard(partition)
            if partition in self.needed_from_ms:
                self.needed_from_ms[partition] = min(times_ms) - MARGIN_MS
