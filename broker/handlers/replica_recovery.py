"""ForceReplica: a partition whose majority is lost for good goes on from one replica, held here.

Owns what is looked at before, and the record of it. Must not know which replica is the best to go
on from: whoever asks has compared them, and a person has agreed.

Invariants:
    HF1 It is refused while the partition has a leader, or gets one within `WATCH_MS`.
    HF2 It is refused for another log than the one that was looked at.
    HF3 What is about to be done is in a file of the data directory, flushed, before it is done.
    HF4 It is said to be done once the replica leads alone, durably.

DigestReplica: what one broker's own replica of a partition holds, whoever leads it.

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

RefetchReplica: a replica is given up on demand, and fetched anew from its leader, who decides.

Owns who may be named, and how long is waited. Must not know what replicas hold: that is judged by
`replication.leader`.

Invariants:
    RU1 A replica is given up only while a majority holds, without it, all that was acknowledged.
        Of two requests, through whichever brokers, the second is judged as if the first replica
        were gone: both end at the leader.
    RU2 It is answered well once the replica has been given up, and not before.
    RU3 What no patience of a request changes is refused at once, with the broker's number and its
        cause: one that is away, that does not serve, or that is being filled already.
"""

import json
import logging
from collections.abc import Callable, Mapping
from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.member import Cluster
from ringlog.broker.replicas.manager import Partitions
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.raft_group import ReplicaGroup
from ringlog.broker.replicas.slots import Slot
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.fair_queue import WorkerTurns
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.client.errors import (
    BrokerError,
    Busy,
    InvalidRequest,
    LeaderNotAvailable,
    RequestTimedOut,
    error_from,
)
from ringlog.client.protocol.messages import ApiKey, Done
from ringlog.client.protocol.replicas import (
    DigestReplicaRequest,
    DigestReplicaResponse,
    ForceReplicaRequest,
    ForceReplicaResponse,
    RefetchReplicaRequest,
)
from ringlog.replication.configuration import ChangeRefused
from ringlog.storage.errors import LogDirFailed, StorageError
from ringlog.storage.integrity.digest import RangeDigest
from ringlog.storage.types import Offset

_log = logging.getLogger(__name__)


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


FEWEST_REPLICAS = 3
"""With fewer there is no majority without one of them."""

PATIENCE_MS = 3_000
"""The others have to be heard of first, and while records come one is always a little behind."""

REFETCH_POLL_MS = 5


class RefetchHandler:
    """`handle` is the handler. One per broker, on the reactor thread."""

    def __init__(self, context: Context, partitions: Partitions, cluster: Cluster) -> None:
        self._cluster = cluster
        self._shell = context.shell
        self._broker_id = context.broker_id
        self._partitions = partitions

    def handle(
        self, request: RefetchReplicaRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Have it given up as soon as it can be spared, and answer once it was."""
        del frames, now_ms
        directory = self._directory(request)
        asked_ms = self._shell.monotonic_ms()
        end_ms = asked_ms + min(PATIENCE_MS, request.timeout_ms)

        def ask() -> None:
            group = self._group(request)
            if not group.may_vote(directory):
                raise self._is_filled(request)
            try:
                group.give_up(directory, asked_ms)
            except Busy as error:
                if self._shell.monotonic_ms() >= end_ms:
                    raise InvalidRequest(error.cause, hint=error.hint) from error
                self._later(ask, reply)
            else:
                self._later(watch, reply)

        def watch() -> None:
            if not self._group(request).is_given_up(directory):
                reply.send(Done())
            elif self._shell.monotonic_ms() >= end_ms:
                raise RequestTimedOut(
                    f"broker {request.broker_id} was told to fetch partition {request.topic}-"
                    f"{request.partition} anew, and has not answered yet",
                    hint="ringlog topic describe shows whether it does",
                )
            else:
                self._later(watch, reply)

        ask()

    def _later(self, step: Callable[[], None], reply: Reply) -> None:
        def due() -> None:
            try:
                step()
            except BrokerError as error:
                reply.fail(error)

        self._shell.call_at(self._shell.monotonic_ms() + REFETCH_POLL_MS, due)

    def _group(self, request: RefetchReplicaRequest) -> ReplicaGroup:
        """Raises BrokerError where it is not led here: the client goes on to who leads."""
        return self._partitions.find(request.topic, request.topic_uuid, request.partition).group

    def _directory(self, request: RefetchReplicaRequest) -> str:
        """UUID of the data directory that holds the replica. Raises BrokerError."""
        self._group(request)
        slot = self._partitions.topics[request.topic].slots[request.partition]
        key, broker_id = slot.identity.topic_partition, request.broker_id
        held_by = f"partition {key} is held by brokers {', '.join(map(str, slot.replicas))}"
        if broker_id not in slot.replicas:
            raise InvalidRequest(
                f"broker {broker_id} holds no replica: {held_by}", hint="name one of them"
            )
        if len(slot.replicas) < FEWEST_REPLICAS:
            raise InvalidRequest(
                f"{held_by}: without broker {broker_id} no majority would hold its records",
                hint="ringlog cluster plan replace fills another broker before this one lets go",
            )
        if broker_id == self._broker_id:
            raise InvalidRequest(
                f"broker {broker_id} leads partition {key}, and others fetch from it",
                hint="hand over first: ringlog topic transfer",
            )
        self._check_serves(request, slot)
        return slot.directories[slot.replicas.index(broker_id)]

    def _check_serves(self, request: RefetchReplicaRequest, slot: Slot) -> None:
        """Raise BrokerError unless the broker is there, and its replica has a log to give up."""
        key, broker_id = slot.identity.topic_partition, request.broker_id
        there = {row.broker_id: row.directory_id for row in self._cluster.routing.brokers()}
        if broker_id not in there:
            raise InvalidRequest(
                f"broker {broker_id}, which is to fetch partition {key} anew, is not there",
                hint="start it; ringlog cluster status shows all brokers",
            )
        rows = self._cluster.mesh.rows_of(slot.identity.topic_uuid.bytes).get(key.partition, {})
        row = rows.get(broker_id)
        if row is not None and row.error is not None:
            why = error_from(row.error)
            kind = InvalidRequest if why.retriable else type(why)
            text = f"broker {broker_id} cannot fetch partition {key} anew now: {why.cause}"
            raise kind(text, hint=why.hint)
        if there[broker_id] and there[broker_id] not in slot.directories:
            raise self._is_filled(request)

    def _is_filled(self, request: RefetchReplicaRequest) -> InvalidRequest:
        return InvalidRequest(
            f"broker {request.broker_id} fetches partition {request.topic}-{request.partition} "
            "anew already",
            hint="ringlog topic describe shows when it follows",
        )


WATCH_MS = 4_000
"""Twice the longest election timeout: a majority that lives has elected somebody by then."""

DURABLE_MS = 5_000
"""So long the disk has for it; with `WATCH_MS` less than `ringlog cluster recover` waits."""

RECOVERY_POLL_MS = 200
RECORD_PREFIX = "recovered-"


def replica_handlers(
    context: Context, partitions: Partitions, cluster: Cluster, turns: WorkerTurns
) -> Mapping[ApiKey, Handler]:
    """Handlers of all requests that go to one broker's own replica."""
    digests = DigestHandlers(turns, partitions, context.broker_id)
    return {
        ApiKey.DIGEST_REPLICA: digests.digest,
        ApiKey.REFETCH_REPLICA: RefetchHandler(context, partitions, cluster).handle,
        ApiKey.FORCE_REPLICA: RecoveryHandler(context, partitions).handle,
    }


class RecoveryHandler:
    """`handle` is the handler. One per broker, on the reactor thread."""

    def __init__(self, context: Context, partitions: Partitions) -> None:
        self._context = context
        self._shell = context.shell
        self._partitions = partitions

    def handle(
        self, request: ForceReplicaRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Watch, write down, do it."""
        del frames, now_ms
        end_ms = self._shell.monotonic_ms() + WATCH_MS
        self._check(request)

        def look() -> None:
            if self._shell.monotonic_ms() < end_ms:
                self._check(request)
                self._look_later(look, reply)
            else:
                self._write_down(request, reply)

        self._look_later(look, reply)

    def _look_later(self, look: Callable[[], None], reply: Reply) -> None:
        def due() -> None:
            try:
                look()
            except (BrokerError, StorageError) as error:
                reply.fail(broker_error(error))

        self._shell.call_at(self._shell.monotonic_ms() + RECOVERY_POLL_MS, due)

    def _check(self, request: ForceReplicaRequest) -> Partition:
        """The replica, if it may be gone on from (HF1, HF2). Raises BrokerError."""
        found = replica_here(self._partitions, self._context.broker_id, request)
        if found.group.leader is not None:
            raise InvalidRequest(
                f"partition {found.key} has a leader, and needs no recovery",
                hint="ringlog topic describe shows who leads",
            )
        log = found.log
        if (log.raft_log.last_term, log.end.offset) != (request.last_epoch, request.log_end):
            raise InvalidRequest(
                f"the replica of partition {found.key} has changed since it was looked at",
                hint="look again",
            )
        return found

    def _write_down(self, request: ForceReplicaRequest, reply: Reply) -> None:
        found = self._check(request)
        voters = list(found.group.configuration.voters)
        record = {
            "time_ms": self._shell.now_ms(),
            "topic": request.topic,
            "topic_uuid": found.topic_uuid.hex(),
            "partition": request.partition,
            "voters_before": voters,
            "voter_now": found.group.me,
            "leader_epoch_before": found.leader_epoch,
            "log_end": request.log_end,
            "reason": request.reason,
        }
        name = f"{RECORD_PREFIX}{record['time_ms']}-{found.topic_uuid.hex()}-{request.partition}"

        def write() -> None:
            file = self._context.directory.open(name, create=True)
            file.pwrite([json.dumps(record).encode() + b"\n"], 0)
            file.sync()
            file.close()
            self._context.directory.sync()

        def written(_none: None, error: Exception | None) -> None:
            if isinstance(error, LogDirFailed):
                self._shell.fatal(error)
            try:
                if error is not None:
                    raise broker_error(error)
                self._force(request, voters)
            except BrokerError as failure:
                reply.fail(failure)
                return
            self._answer_when_durable(found, voters, reply)

        self._shell.run(write, written)

    def _answer_when_durable(self, found: Partition, voters: list[str], reply: Reply) -> None:
        """HF4."""
        end_ms = self._shell.monotonic_ms() + DURABLE_MS
        forced = found.log.end

        def look() -> None:
            if found.log.durable >= forced and found.group.leader is not None:
                reply.send(ForceReplicaResponse(voters, found.leader_epoch))
            elif self._shell.monotonic_ms() < end_ms:
                self._look_later(look, reply)
            else:
                raise RequestTimedOut(
                    f"the recovery of partition {found.key} is not on disk yet; the outcome is "
                    "unknown",
                    hint="ringlog cluster recover tells whether it has a leader by now",
                )

        self._look_later(look, reply)

    def _force(self, request: ForceReplicaRequest, voters: list[str]) -> None:
        found = self._check(request)
        _log.warning(
            "partition %s is recovered by force from offset %d on, by this replica alone (%s); its "
            "voters were %s; what only they held is given up",
            found.key,
            request.log_end,
            request.reason,
            ", ".join(voters),
        )
        try:
            found.group.force()
        except ChangeRefused as error:
            raise InvalidRequest(f"partition {found.key}: {error}", hint=error.hint) from error
