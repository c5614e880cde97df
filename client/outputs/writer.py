"""The thread that commits the outputs of a run, in one transaction after another.

The group prevents double output: it lets a transaction ack a record only if the record is
unfinished and belongs to the member. So a transactional id need not stay with one worker. A member
uses its position in the list of members, which keeps the ids as few as the members. After that list
has changed, a member may take over the id of another, which then looks up its own position again.
"""

import contextlib
import logging
import threading
from itertools import starmap
from operator import itemgetter

from ringlog.client.consumer.group_operations import Group
from ringlog.client.consumer.transaction_input import hold_requests
from ringlog.client.errors import (
    ClientError,
    DeadlineExceeded,
    EndNotReached,
    InvalidRequest,
    NotAuthorized,
    OutOfOrderSequence,
    ProducerFenced,
    ReadOnly,
    RinglogError,
    TransactionAborted,
    UnknownMember,
    UnknownTopic,
    UnknownTransaction,
    UnsupportedVersion,
    own_copy,
)
from ringlog.client.group.failures import failure_log
from ringlog.client.network import operations
from ringlog.client.network.engine import monotonic_ms, new_rng
from ringlog.client.network.requests import AtLeader
from ringlog.client.outputs.queue import Failure, Obstacle, OutputQueue, Work
from ringlog.client.producer.delivery import Delivery
from ringlog.client.producer.sync import BatchProducer
from ringlog.client.producer.transactions.transactional_id import TransactionalId
from ringlog.client.protocol.group_admin import DescribeGroupRequest, DescribeGroupResponse
from ringlog.client.protocol.groups import GROUPS_TOPIC, coordinator_partition
from ringlog.client.protocol.transactions import output_id
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.log_throttle import LogThrottle

log = logging.getLogger("ringlog.client")

TIMEOUT_MS = 5_000
"""The longest time for which a killed or frozen worker holds up readers."""
CLOSE_S = 1.0

_PASSING = (
    *(TransactionAborted, ProducerFenced, UnknownTransaction, OutOfOrderSequence),
    *(DeadlineExceeded, ReadOnly, UnknownMember),
)
_OF_THE_TOPIC = (UnknownTopic, NotAuthorized, InvalidRequest, UnsupportedVersion)
"""For the run's own topic, these errors would make every record fail alike."""


class OutputWriter:
    """Empties an `OutputQueue`. It serves the blocking and the asyncio consumer."""

    def __init__(
        self,
        group: Group,
        connections: ClientConfig,
        topic: str,
        *,
        is_job: bool,
    ) -> None:
        """With `is_job`, the run ends if nothing can be committed for `max_pause_ms`."""
        self._work_available = threading.Event()
        self.queue = OutputQueue(group.core, self._work_available.set, monotonic_ms)
        self.thread = threading.Thread(target=self._run, name="ringlog-output", daemon=True)
        self._group = group
        self._topic = topic
        self._is_job = is_job
        self._stopped = threading.Event()
        self._log_throttle = LogThrottle()
        self._backoff = Backoff(connections.retry_backoff_ms, connections.retry_backoff_max_ms)
        self._group_id = group.core.member.group_id
        self._has_id = False
        self._producer = BatchProducer(
            connections.bootstrap,
            credentials=connections.credentials,
            client_id=connections.client_id,
            standby_servers=connections.standby_servers or None,
            request_timeout_ms=connections.request_timeout_ms,
            connect_timeout_ms=connections.connect_timeout_ms,
            max_block_ms=TIMEOUT_MS,
            batch_size=4096,
            transactional_id=output_id(self._group_id, 0),
            transaction_timeout_ms=TIMEOUT_MS,
        )
        owner = self._producer._transactional_id  # noqa: SLF001 the same package
        assert owner is not None
        self._owner: TransactionalId = owner
        self._client = self._producer._client  # noqa: SLF001 likewise

    def stop(self) -> None:
        """Let the thread end after its current transaction."""
        self._stopped.set()
        self._work_available.set()

    def close(self) -> None:
        """Close the producer. The thread does so when it ends."""
        with contextlib.suppress(RinglogError):  # no reader sees what it could not send
            self._producer.close(CLOSE_S)

    def _run(self) -> None:
        try:
            self._write_all()
        except BaseException as error:  # noqa: BLE001 the run raises it
            with self._group.changed:
                self.queue.on_writer_ended(error)
            self._group.wake()
        finally:
            self.close()

    def _write_all(self) -> None:
        group = self._group
        failures = 0
        while True:
            self._work_available.clear()
            if self._stopped.is_set():
                return
            with group.changed:
                work = self.queue.take(monotonic_ms())
            group.wake()
            if work is None:
                self._work_available.wait()
                continue
            failure = self._write(work)
            with group.changed:
                if failure is None:
                    self.queue.on_committed(work, monotonic_ms())
                    group.core.member.note_outputs(sorted(set(map(itemgetter(0), work.rows))))
                else:
                    self.queue.on_failed(failure, monotonic_ms())
                entries = group.core.failures.log.take()
            failure_log.write(entries)
            if failure is None:
                failures = 0
            elif failure.obstacle is Obstacle.OUTPUT_REFUSED:
                failures = 0
                if self._log_throttle.count(type(failure.error), monotonic_ms()):
                    log.warning("an output was refused, so its record fails: %s", failure.error)
            else:
                failures += 1
                self._pause_after(failure, failures)

    def _pause_after(self, failure: Failure, failures: int) -> None:
        now_ms = monotonic_ms()
        cause = failure.error.cause
        waited_ms = self.queue.waited_ms(now_ms)
        if self._is_job and waited_ms >= self._group.core.policy.hour_ms:
            raise EndNotReached(
                f"no output could be stored within max_pause_ms: {cause}",
                hint="the remaining records stay in the group, so start the run again",
            )
        if waited_ms >= TIMEOUT_MS and self._log_throttle.count(None, now_ms):
            log.warning("the output is not stored yet, and is sent again: %s", cause)
        self._stopped.wait(self._backoff.delay_ms(failures, new_rng()) / 1000)

    # -- One transaction ---------------------------------------------------------------------

    def _write(self, work: Work) -> Failure | None:
        """Run a transaction. Raises the errors that no later one would escape."""
        try:
            self._begin()
            began_ms = monotonic_ms()
            failure = self._prepare(work) or self._commit()
        except RinglogError as error:
            if not _is_passing(error):
                raise
            self._has_id &= not isinstance(error, ProducerFenced)
            return Failure(Obstacle.OUTAGE, error)
        if failure is None:
            return None
        is_late = monotonic_ms() - began_ms >= TIMEOUT_MS
        delay = self._owner.permit.delay
        if (request := self._owner.decide(commit=False)) is not None:
            self._call(self._owner.end(request))  # if that fails, the next `begin` repeats it
        if delay is not None and isinstance(failure.error, TransactionAborted | DeadlineExceeded):
            return failure._replace(error=delay)  # the timeout is only its effect
        if is_late and isinstance(failure.error, TransactionAborted):
            return failure._replace(obstacle=Obstacle.TOO_SLOW)
        return failure

    def _begin(self) -> None:
        self._producer.flush(TIMEOUT_MS / 1000)  # no batch may be left from the last transaction
        if not self._has_id:
            self._owner.rename(output_id(self._group_id, self._position()))
            self._has_id = True
        self._call(self._owner.begin())

    def _position(self) -> int:
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(self._group_id))
        request = DescribeGroupRequest(self._group_id)
        response = self._call(operations.send_request(route, request, timeout_ms=TIMEOUT_MS))
        members = sorted(one.member_id for one in response.expect(DescribeGroupResponse).members)
        if (own := self._group.core.member.member_id) not in members:
            raise UnknownMember(f"this consumer is no longer a member of {self._group_id!r}")
        return members.index(own)

    def _prepare(self, work: Work) -> Failure | None:
        """Store the outputs and hold the acks."""
        permit = self._owner.permit
        sent: list[Delivery] = []
        try:
            sent.extend(starmap(BatchProducer.send.__get__(self._producer), work.rows))
        except RinglogError as error:
            return self._send_failure(work, len(sent), error)
        self._owner.agent.expedite_all()
        refusal = self._hold(work)
        try:
            if refusal is None:
                self._producer.flush(2 * TIMEOUT_MS / 1000)
        except DeadlineExceeded as error:
            return Failure(Obstacle.OUTAGE, error)
        if (cause := permit.error) is None:
            return refusal
        if _is_passing(cause):
            return Failure(Obstacle.OUTAGE, cause)
        with contextlib.suppress(DeadlineExceeded):
            self._producer.flush(TIMEOUT_MS / 1000)
        for index, one in enumerate(sent):
            if one.batch.done and type(one.batch.error_of(one.index)) is type(cause):
                return self._send_failure(work, index, cause)
        return Failure(Obstacle.OUTAGE, cause)

    def _send_failure(self, work: Work, index: int, error: RinglogError) -> Failure:
        if _is_passing(error):
            return Failure(Obstacle.OUTAGE, error)
        is_own_topic = work.rows[index][0] == self._topic
        if is_own_topic and isinstance(error, _OF_THE_TOPIC):
            raise own_copy(error)
        if isinstance(error, ClientError) and not isinstance(error, ValueError):
            raise own_copy(error)  # such as a closed producer
        return Failure(Obstacle.OUTPUT_REFUSED, error, index)

    def _hold(self, work: Work) -> Failure | None:
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(self._group_id))
        try:
            requests = list(hold_requests(self._group, work.acks, self._owner.permit.producer))
        except TransactionAborted as error:  # the next transaction leaves out what was lost
            return Failure(Obstacle.OUTAGE, error)
        holds = [(route, one) for one in requests]
        for response in self._client.call_all(holds, timeout_ms=TIMEOUT_MS):
            if (refusal := response.error) is not None:
                if isinstance(refusal, NotAuthorized):
                    raise refusal
                is_outage = refusal.retriable or isinstance(
                    refusal, ProducerFenced | UnknownTransaction | DeadlineExceeded | ReadOnly
                )
                return Failure(Obstacle.OUTAGE if is_outage else Obstacle.ACKS_REFUSED, refusal)
        return None

    def _commit(self) -> Failure | None:
        """If the outcome stays unknown, the calls are sent again, and the group decides."""
        request = self._owner.decide(commit=True)
        try:
            if request is None:  # the producer is being closed
                self._owner.check_usable()
            assert request is not None
            self._call(self._owner.commit(request))
        except TransactionAborted as error:
            return Failure(Obstacle.OUTAGE, error)
        return None

    def _call[T](self, operation: operations.Operation[T]) -> T:
        return operations.run(self._client, None, operation)


def _is_passing(error: RinglogError) -> bool:
    return error.retriable or isinstance(error, _PASSING)
