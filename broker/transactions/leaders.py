"""A partition leader's part in transactions: admitting producers and writing markers.

A marker ends whichever transaction its producer has open, and a delayed request must not end the
next one. A leader knows the numbers of the transactions that it has admitted in its own term. For
any other, it asks the coordinator. A partition without an open transaction gets no marker.
"""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition, Writer
from ringlog.broker.transactions.calls import Calls, OnDone, spawn
from ringlog.broker.transactions.participants import OVERDUE_MS, Joins
from ringlog.client.errors import BrokerError, InvalidRequest, NotLeader
from ringlog.client.protocol.transactions import (
    COMMITTING,
    OPEN,
    CheckTransactionRequest,
    JoinTransactionRequest,
    Participant,
    TransactionStatus,
    WriteMarkerRequest,
)
from ringlog.registry.model import is_internal_name
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.markers import marker_batch
from ringlog.storage.types import Offset


class _Wait(NamedTuple):
    """Continues from the event loop, not from inside the partition's code."""

    partitions: PartitionManager
    done: OnDone

    def on_complete(self, error: BrokerError | None) -> None:
        self.partitions.runtime.post(partial(self.done, error))


class Leaders:
    """Serves the partitions that this broker leads."""

    def __init__(self, partitions: PartitionManager, calls: Calls, joins: Joins) -> None:
        self.partitions = partitions
        self._calls = calls
        self._joins = joins
        self._watched: set[Partition] = set()

    def check_supported(self, partition: Partition) -> None:
        """Raise InvalidRequest if a partition cannot take part in transactions."""
        name, settings = partition.key.topic, partition.settings
        if settings.can_lose_records:
            raise InvalidRequest(
                f"topic {name!r} cannot be used in a transaction, because it can lose records",
                hint="use a topic with storage=wal and flush.policy=majority",
            )
        if settings.scheduled_for or is_internal_name(name):
            raise InvalidRequest(f"topic {name!r} cannot be used in a transaction")

    async def admit(
        self, partitions: Iterable[Partition], producer_id: int, epoch: int, user: str
    ) -> None:
        """Join a producer's transaction, and add it to the `writers` of these partitions."""
        # A partition gets a new `writers` when its leader changes, which voids the answer.
        asked = {partition: partition.writers for partition in partitions}
        request = JoinTransactionRequest(producer_id, epoch, user, list(map(_participant, asked)))
        status, _ = await self._joins.join(request)
        for partition, writers in asked.items():
            writers[producer_id] = Writer(epoch, user, status.number, status.transactional_id)
            self.watch(partition)

    async def write_marker(self, request: WriteMarkerRequest) -> None:
        """Return once the transaction has ended in this partition for good."""
        to, producer_id = request.participant, request.producer_id
        partition = self.partitions.find(to.name, to.topic_uuid, to.partition)
        self._joins.on_marker(producer_id)
        writer, term = partition.writers.pop(producer_id, None), partition.leader_epoch
        if producer_id in _open_in(partition):
            if writer is not None and writer.number == request.number:
                self._append_marker(partition, producer_id, commits=request.commit)
                await self._committed(partition)
                return
            await self._ask(partition, producer_id)
        # A newer leader may have a batch of this transaction.
        await self._calls.until(lambda done: partition.confirm(_Wait(self.partitions, done)))
        if partition.leader_epoch != term:
            raise NotLeader(f"partition {partition.key} has had another leader")
        await self._committed(partition)

    async def end_of_committed(self, partition: Partition) -> Offset:
        """Return an offset that follows every record whose send or commit has returned.

        That is the high watermark, unless only open transactions follow the last stable offset.
        A reader need not wait for those, and one of them may be its own. Their coordinators must
        confirm that they are open, because a commit can return before its marker arrives.
        """
        stable_end = partition.stable_end
        high_watermark = partition.high_watermark
        markers = partition.log.markers
        if markers is None or markers.decided_end > stable_end:
            return high_watermark
        with suppress(BrokerError):
            asked = [spawn(self._ask(partition, one)) for one in list(_open_in(partition))]
            if None not in [await one for one in asked]:
                return stable_end
        return high_watermark

    async def _committed(self, partition: Partition) -> None:
        partition.check_leads()
        end = partition.log.end
        await self._calls.until(
            lambda done: partition.await_commit(end, _Wait(self.partitions, done))
        )

    async def _ask(self, partition: Partition, producer_id: int) -> TransactionStatus | None:
        """End a transaction as its coordinator says. Return its status if it is still open."""
        asked, term = _open_in(partition)[producer_id], partition.leader_epoch
        request = CheckTransactionRequest(producer_id, _participant(partition))
        if (writer := partition.writers.get(producer_id)) is not None:
            request.has_written = writer.has_written
            writer.has_written = False
        status = await self._calls.to_coordinator(request)
        if partition.leader_epoch != term or _open_in(partition).get(producer_id) != asked:
            return None
        if status.state == OPEN:
            return status
        self._append_marker(partition, producer_id, commits=status.state == COMMITTING)
        return None

    def _append_marker(self, partition: Partition, producer_id: int, *, commits: bool) -> None:
        """Append a marker, whatever the quotas, the disk reserve and the site's role."""
        if self.partitions.closing is not None:
            raise self.partitions.closing
        self._joins.on_marker(producer_id)
        partition.writers.pop(producer_id, None)
        _, epoch = _open_in(partition)[producer_id]
        batch = marker_batch(commits=commits, producer_id=producer_id, producer_epoch=epoch)
        partition.append_copy(batch, read_header(batch), self.partitions.runtime.now_ms())
        self.partitions.note_appended(partition, len(batch))
        partition.pump(sync=True)

    def watch(self, partition: Partition) -> None:
        """Ask about a partition's overdue transactions, for as long as it has open ones."""
        if partition not in self._watched:
            self._watched.add(partition)
            spawn(self._watch(partition))

    async def _watch(self, partition: Partition) -> None:
        log, blocked = partition.log, self.partitions.blocked
        while partition.is_leader and partition.closed_by is None:
            before = log.transactions.open if log.knows_producers else {}
            if not before and not partition.writers and log.knows_producers:
                break
            await self._calls.sleep(OVERDUE_MS)
            answers: dict[int, TransactionStatus | None] = {}
            for producer_id, opened in before.items():
                with suppress(BrokerError):
                    if _open_in(partition).get(producer_id) == opened:
                        answers[producer_id] = None
                        answers[producer_id] = await self._ask(partition, producer_id)
            blocked.pop(partition, None)
            for producer_id, status in answers.items():
                if before[producer_id][0] == partition.stable_end:
                    whose = repr(status.transactional_id) if status else f"producer {producer_id}"
                    # It may be writing to other partitions, which report once in `OVERDUE_MS`.
                    is_writing = status is not None and 0 <= status.idle_ms < 2 * OVERDUE_MS
                    self.partitions.set_blocked(
                        partition, f"the transaction of {whose}", is_writing=is_writing
                    )
        blocked.pop(partition, None)
        self._watched.discard(partition)


def _participant(partition: Partition) -> Participant:
    return Participant(partition.key.topic, partition.topic_uuid, partition.key.partition)


def _open_in(partition: Partition) -> dict[int, tuple[Offset, int]]:
    """Return the open transactions. Raises BrokerError unless this replica can end them."""
    partition.check_leads()
    if not partition.log.knows_producers:
        raise NotLeader(f"this broker is still loading the transactions of {partition.key}")
    return partition.log.transactions.open
