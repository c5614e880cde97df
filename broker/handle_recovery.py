"""ForceReplica: a partition whose majority is lost for good goes on from one replica, held here.

Owns what is looked at before, and the record of it. Must not know which replica is the best to go
on from: whoever asks has compared them, and a person has agreed.

Invariants:
    HF1 It is refused while the partition has a leader, or gets one within `WATCH_MS`.
    HF2 It is refused for another log than the one that was looked at.
    HF3 What is about to be done is in a file of the data directory, flushed, before it is done.
    HF4 It is said to be done once the replica leads alone, durably.
"""

import json
import logging
from collections.abc import Callable, Mapping

from ringlog.broker.cluster import Cluster
from ringlog.broker.context import Context
from ringlog.broker.error_codes import broker_error
from ringlog.broker.handle_digests import DigestHandlers, replica_here
from ringlog.broker.handle_refetch import RefetchHandler
from ringlog.broker.partition import Partition
from ringlog.broker.partitions import Partitions
from ringlog.broker.shell import Handler, Reply
from ringlog.broker.worker_turns import WorkerTurns
from ringlog.client.errors import BrokerError, InvalidRequest, RequestTimedOut
from ringlog.client.messages import ApiKey
from ringlog.client.replica_messages import ForceReplicaRequest, ForceReplicaResponse
from ringlog.replication.configuration import ChangeRefused
from ringlog.storage.errors import LogDirFailed, StorageError

WATCH_MS = 4_000
"""Twice the longest election timeout: a majority that lives has elected somebody by then."""

DURABLE_MS = 5_000
"""So long the disk has for it; with `WATCH_MS` less than `ringlog cluster recover` waits."""

LOOK_MS = 200
RECORD_PREFIX = "recovered-"

_log = logging.getLogger(__name__)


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

        self._shell.call_at(self._shell.monotonic_ms() + LOOK_MS, due)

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
