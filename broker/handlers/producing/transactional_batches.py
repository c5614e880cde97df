"""Have the coordinators confirm a Produce request's transactional batches.

A batch that nobody will commit or abort would block its partition's readers. So a producer's first
batch in each transaction waits until the partition has joined that transaction.
"""

from collections.abc import Iterable

from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.handlers.producing.produce_call import ProduceCall
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.transactions.leaders import Leaders
from ringlog.client.errors import BrokerError, Busy

MAX_ROUNDS = 3
"""How often a request asks, if markers or leader changes keep voiding the answers."""


class TransactionGate:
    """Decides which transactional batches may be appended."""

    def __init__(self, leaders: Leaders, site: SiteGuard) -> None:
        self._leaders = leaders
        self._site = site

    def unconfirmed(self, call: ProduceCall) -> dict[tuple[int, int], list[Partition]]:
        """Return the partitions that must join a transaction, by producer id and epoch.

        A batch that cannot be confirmed gets its `refusal` instead.
        """
        found: dict[tuple[int, int], list[Partition]] = {}
        for batch, checked in zip(call.batches, call.checked, strict=True):
            header = checked.header
            if header is None or not header.is_transactional or batch.refusal:
                continue
            try:
                self._site.check_write(batch.topic)
                partitions = self._leaders.partitions
                partition = partitions.find(batch.topic, batch.topic_uuid, batch.partition)
                self._leaders.check_supported(partition)
            except BrokerError as error:
                batch.refusal = error
                continue
            producer = (header.producer_id, header.producer_epoch)
            if min(producer) < 0 or header.is_control:
                continue  # the partition reports an invalid batch
            writer = partition.writers.get(header.producer_id)
            if writer and (writer.producer_epoch, writer.user) == (producer[1], call.user):
                writer.has_written = True
                continue
            batch.refusal = call.refused_producers.get(producer)
            if batch.refusal is None:
                found.setdefault(producer, []).append(partition)
        return found

    async def confirm(self, call: ProduceCall, queue: Iterable[ProduceCall]) -> None:
        """Ask the coordinators once. `queue` has `call` and the requests that wait behind it."""
        call.confirmations += 1
        for producer, partitions in self.unconfirmed(call).items():
            try:
                if call.confirmations > MAX_ROUNDS:
                    raise Busy("the transaction is changing", hint="try again")
                await self._leaders.admit(partitions, *producer, call.user)
            except BrokerError as error:
                # The producer's later batches must not be stored before the refused one.
                for waiting in queue:
                    waiting.refused_producers[producer] = error
