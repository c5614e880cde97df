"""Hold back Produce requests until the coordinators have confirmed their transactional batches.

A batch that nobody will commit or abort would block its partition's readers. So a producer's first
batch in each transaction waits until the partition has joined that transaction. The connection's
later requests wait behind it, which keeps their order.
"""

from collections import deque

from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.handlers.record_checks import CheckedPartition
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.interface import Handler, Reply, Runtime
from ringlog.broker.transactions.calls import spawn
from ringlog.broker.transactions.leaders import Leaders
from ringlog.client.errors import BrokerError, Busy
from ringlog.client.protocol.messages import ProduceRequest
from ringlog.storage.records.batch import TRANSACTIONAL_FLAG

MAX_ROUNDS = 3
"""How often a request asks, if markers or leader changes keep voiding the answers."""

_Unconfirmed = dict[tuple[int, int], list[tuple[CheckedPartition, Partition]]]
"""Batches with their partitions, by producer id and epoch."""


class TransactionGate:
    """A Produce handler for checked batches, which passes them on to `append`."""

    def __init__(
        self, runtime: Runtime, leaders: Leaders, site: SiteGuard, append: Handler
    ) -> None:
        self._runtime = runtime
        self._leaders = leaders
        self._site = site
        self._append = append
        self._waiting: dict[bytes, deque[tuple[ProduceRequest, list[memoryview], Reply]]] = {}

    def produce(
        self, request: ProduceRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Append the batches now, or once they are confirmed."""
        if self._waiting and reply.sender in self._waiting:
            self._waiting[reply.sender].append((request, frames, reply))
        elif self._unconfirmed(request, reply.user):
            self._waiting[reply.sender] = deque([(request, frames, reply)])
            spawn(self._drain(reply.sender))
        else:
            self._append(request, frames, reply, now_ms)

    async def _drain(self, sender: bytes) -> None:
        queue, failed = self._waiting[sender], dict[tuple[int, int], BrokerError]()
        while queue:
            request, frames, reply = queue.popleft()
            try:
                await spawn(self._confirm_and_append(request, frames, reply, failed))
            except BrokerError as error:
                if not reply.done:
                    reply.fail(error)
        del self._waiting[sender]

    async def _confirm_and_append(
        self,
        request: ProduceRequest,
        frames: list[memoryview],
        reply: Reply,
        failed: dict[tuple[int, int], BrokerError],
    ) -> None:
        """`failed` has the producers whose earlier batches in the queue were refused."""
        rounds = 0
        while unconfirmed := self._unconfirmed(request, reply.user):
            rounds += 1
            for producer, rows in unconfirmed.items():
                if rounds > MAX_ROUNDS:
                    failed[producer] = Busy("the transaction is changing", hint="try again")
                try:
                    if producer not in failed:
                        partitions = (partition for _, partition in rows)
                        await self._leaders.admit(partitions, *producer, reply.user)
                except BrokerError as error:
                    failed[producer] = error
                for row, _ in rows:
                    row.refusal = failed.get(producer)
        self._append(request, frames, reply, self._runtime.now_ms())

    def _unconfirmed(self, request: ProduceRequest, user: str) -> _Unconfirmed:
        """Return the batches that need a confirmation, and refuse those that cannot get one."""
        found: _Unconfirmed = {}
        for row in request.partitions:
            assert isinstance(row, CheckedPartition)
            header = row.checked.header
            if header is None or not header.attributes & TRANSACTIONAL_FLAG or row.refusal:
                continue
            try:
                self._site.check_write(row.topic)
                partition = self._leaders.partitions.find(row.topic, row.topic_uuid, row.partition)
                self._leaders.check_supported(partition)
            except BrokerError as error:
                row.refusal = error
                continue
            producer, writer = (
                (header.producer_id, header.producer_epoch),
                partition.writers.get(header.producer_id),
            )
            is_confirmed = writer and (writer.producer_epoch, writer.user) == (producer[1], user)
            if not is_confirmed and min(producer) >= 0 and not header.is_control:  # else invalid
                found.setdefault(producer, []).append((row, partition))
        return found
