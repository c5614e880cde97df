"""Send a few new records together with their lease, which saves the member a fetch.

This is only a shortcut. A lease comes without records unless this broker leads their partition and
has them in memory. The member then fetches them, and the fetch reports any error, applies a quota
and hides aborted transactions. The response still waits for the lease to commit.
"""

from collections.abc import Sequence
from contextlib import suppress

from ringlog.broker.cluster.context import Context
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.broker.runtime.observed_reply import ObservedReply
from ringlog.client.errors import BrokerError
from ringlog.client.protocol.groups import (
    MAX_LEASED_BYTES,
    Acquired,
    AcquireRequest,
    AcquireResponse,
)
from ringlog.client.protocol.messages import Message
from ringlog.registry.access import Operation, Resource
from ringlog.storage.errors import StorageError
from ringlog.storage.types import Buffer, Offset

MAX_NEW_RECORDS = 16
"""With more records in a lease or behind it, a fetch costs little in comparison."""


def with_records(acquire: Handler, context: Context, partitions: PartitionManager) -> Handler:
    """Return the Acquire handler, changed so that it sends records if the request allows that."""

    def handle(
        request: AcquireRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        if request.max_bytes > 0:
            reply = _ReplyWithRecords(reply, context, partitions, request.max_bytes)
        acquire(request, frames, reply, now_ms)

    return handle


class _ReplyWithRecords(ObservedReply):
    def __init__(
        self, reply: Reply, context: Context, partitions: PartitionManager, max_bytes: int
    ) -> None:
        super().__init__(reply)
        self._context = context
        self._partitions = partitions
        self._max_bytes = min(max_bytes, MAX_LEASED_BYTES)

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        assert isinstance(body, AcquireResponse)
        found = list(frames)
        left_bytes = min(self._max_bytes, self.available_bytes)
        is_few = sum(lease.end - lease.start for lease in body.ranges) <= MAX_NEW_RECORDS
        for lease in body.ranges if is_few else ():
            if left_bytes > 0 and self._may_read(lease.topic):
                data = self._read(lease, left_bytes)
                if 0 < len(data) <= left_bytes:
                    lease.frame = len(found)
                    found.append(data)
                    self._partitions.topics[lease.topic].bytes_out += len(data)
                left_bytes -= len(data)
        super().send(body, found)

    def _may_read(self, topic: str) -> bool:
        """Ask only now, because the user's rights and quota can change while the request waits."""
        authorizer = self._context.authorizer
        return authorizer is None or (
            authorizer.allows(self.user, Operation.READ, Resource.TOPIC, topic)
            and self._context.quotas.throttle(self.user, "out") is None
        )

    def _read(self, lease: Acquired, max_bytes: int) -> bytes:
        """Return the batches from the lease's start on, or nothing."""
        start = Offset(lease.start)
        with suppress(BrokerError, StorageError):
            partition = self._partitions.find(lease.topic, lease.topic_uuid, lease.partition)
            end = partition.high_watermark
            is_plain = partition.log.markers is None and end - start <= MAX_NEW_RECORDS
            if is_plain and partition.readable_from(start):
                plan = partition.log.plan_read(start, max_bytes, end=end)
                if plan is not None and (result := plan.run(cached_only=True)) is not None:
                    return result.data
        return b""
