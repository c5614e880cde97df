"""DigestReplica: what one broker's own replica of a partition holds, whoever leads it.

Owns how much of a log one request reads. Must not know what other replicas hold: whoever asks
compares.

Invariants:
    DG1 Nothing is digested that is not committed: replicas may differ there. A replica that has
        heard of a commit before it has the records, as one that is fetched anew, tells the less.
    DG2 A request reads `MAX_BYTES` and a piece at most, on a worker, piece by piece. Each piece
        brings it further or is the last, whatever the log holds.
    DG3 Damage met has the consequences of damage that a reader met.
    DG4 That others serve a partition is no reason to ask this one again: whoever wants to know of
        its replica is told at once that there is none to be read.
"""

from functools import partial

from ringlog.broker.error_codes import DAMAGE, broker_error
from ringlog.broker.partition import Partition
from ringlog.broker.partitions import Partitions
from ringlog.broker.shell import Reply
from ringlog.broker.slots import Slot
from ringlog.broker.worker_turns import WorkerTurns
from ringlog.client.errors import BrokerError, InvalidRequest, LeaderNotAvailable
from ringlog.client.replica_messages import (
    DigestReplicaRequest,
    DigestReplicaResponse,
    ForceReplicaRequest,
)
from ringlog.storage.errors import StorageError
from ringlog.storage.range_digest import RangeDigest
from ringlog.storage.types import Offset

MAX_BYTES = 16 << 20
PIECE_BYTES = 1 << 20


class DigestHandlers:
    """One method per request. One per broker, on the reactor thread."""

    def __init__(self, turns: WorkerTurns, partitions: Partitions, broker_id: int) -> None:
        self._turns = turns
        self._partitions = partitions
        self._broker_id = broker_id

    def digest(
        self, request: DigestReplicaRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """DigestReplica."""
        del frames, now_ms
        found = replica_here(self._partitions, self._broker_id, request)
        offset = Offset(max(request.offset, 0))
        left = min(request.max_bytes, MAX_BYTES) if request.offset >= 0 else 0
        self._read_on(found, request.end_offset, RangeDigest(offset), left, reply)

    def _read_on(
        self, partition: Partition, end: int, digest: RangeDigest, max_bytes: int, reply: Reply
    ) -> None:
        """Read another piece, or answer."""
        partition.check_open()
        log, held_end = partition.log, partition.readable_end
        left, stop = max_bytes - digest.size_bytes, Offset(min(end, held_end))
        plan = None
        # What was deleted meanwhile is no error: the answer names the log start.
        if left > 0 and log.base.offset <= digest.next_offset < stop:
            plan = log.plan_read(
                digest.next_offset, min(left, PIECE_BYTES), end=stop, from_base=True
            )
        if plan is None:
            reply.send(
                DigestReplicaResponse(
                    log.log_start,
                    held_end,
                    digest.next_offset,
                    digest.size_bytes,
                    digest.crc,
                    log.end.offset,
                    log.raft_log.last_term,
                )
            )
            return

        def read(size_bytes: int | None, error: Exception | None) -> None:
            try:
                if isinstance(error, DAMAGE):
                    raise self._partitions.damage(partition, error)
                if error is not None:
                    raise partition.closed_by or broker_error(error)
                # Nothing: the next batch reaches over the end.
                self._read_on(partition, end, digest, 0 if size_bytes == 0 else max_bytes, reply)
            except (BrokerError, StorageError) as failure:
                reply.fail(_told_of_it(broker_error(failure)))

        self._turns.run(reply, lambda: partial(digest.add, plan), read)


Named = DigestReplicaRequest | ForceReplicaRequest


def replica_here(partitions: Partitions, broker_id: int, request: Named) -> Partition:
    """The replica that a request names, of this broker. Raises BrokerError."""
    slot = slot_here(partitions, broker_id, request)
    if slot.partition is None or slot.failure is not None:
        raise _told_of_it(slot.failure or slot.error)
    return slot.partition


def _told_of_it(error: BrokerError) -> BrokerError:
    """What a client hears that has asked for this replica, and no other (DG4)."""
    if not isinstance(error, LeaderNotAvailable):
        return error
    return InvalidRequest(error.cause, hint="ringlog topic describe shows its replicas")


def slot_here(partitions: Partitions, broker_id: int, request: Named) -> Slot:
    """Its place, also where it cannot be used. Raises BrokerError."""
    topic = partitions.topics.get(request.topic)
    slot = None
    if topic is not None and request.topic_uuid in {b"", topic.topic_uuid}:
        slot = topic.slots.get(request.partition)
    if slot is None:
        raise InvalidRequest(
            f"broker {broker_id} holds no replica of partition {request.topic}-{request.partition}",
            hint="ringlog topic describe shows who does",
        )
    return slot
