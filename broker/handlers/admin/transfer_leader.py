"""The TransferLeader handler: move a partition's leadership to another replica on request.

- Only the target broker reports success, once it leads. The old leader redirects the client there.
- The target must have a replica and free disk space. A full broker would reject every batch and
  pass leadership on.
- If the target cannot lead, the request fails immediately with a non-retriable error, because the
  remedy needs an operator or takes longer than a request.
- After a timeout the target may still take over, so the outcome is reported as unknown.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from ringlog.broker.peers.replica_states import ReplicaState
from ringlog.broker.runtime.interface import Reply, Runtime
from ringlog.client.errors import (
    BrokerError,
    Busy,
    DiskFull,
    ErrorInfo,
    InvalidRequest,
    PartitionDamaged,
    RequestTimedOut,
    error_from,
)
from ringlog.client.protocol.messages import Done, TransferLeaderRequest
from ringlog.registry.model import BrokerInfo, TopicInfo

POLL_MS = 5
"""Interval between checks for the end of a transfer."""

TRANSFER_TIMEOUT_MS = 3_000
"""Longest wait for a transfer, unless Raft aborts it earlier."""


class LedPartition(Protocol):
    """A partition that this broker leads."""

    @property
    def is_transferring(self) -> bool:
        """Whether a leadership transfer is in progress."""

    def transfer(self, directory: str) -> None:
        """Start a transfer to the replica with the given directory UUID. Raises BrokerError."""

    def lag_of(self, directory: str) -> int:
        """Return the lag, in records, of the replica with the given directory UUID."""


Find = Callable[[str, bytes, int], LedPartition]
"""Looks up (topic, topic UUID, partition). Raises BrokerError if this broker is not the leader."""


class TransferLeaderHandler:
    """Handles TransferLeader requests."""

    def __init__(
        self,
        shell: Runtime,
        broker_id: int,
        find: Find,
        *,
        topics: Callable[[], Mapping[str, TopicInfo]],
        brokers: Callable[[], Sequence[BrokerInfo]],
        full: Callable[[], Mapping[int, ErrorInfo]],
        states_of: Callable[[bytes], Mapping[int, Mapping[int, ReplicaState]]],
    ) -> None:
        """The keyword arguments are functions that return current cluster state.

        They return the registry's topics, the live brokers, the error of each full broker, and a
        topic's gossiped replica states by partition and broker.
        """
        self.runtime = shell
        self.find = find
        self._broker_id = broker_id
        self._topics = topics
        self._brokers = brokers
        self._full = full
        self._states_of = states_of

    def handle(
        self, request: TransferLeaderRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Start the transfer, then redirect the client to the new leader."""
        del frames, now_ms
        partition = self.find(request.topic, request.topic_uuid, request.partition)
        if request.broker_id == self._broker_id:
            reply.send(Done())
            return
        directory = self._directory(request)
        try:
            partition.transfer(directory)
        except (Busy, PartitionDamaged) as error:
            raise cannot_lead(request, error) from error
        deadline_ms = self.runtime.monotonic_ms() + min(TRANSFER_TIMEOUT_MS, request.timeout_ms)
        _PendingTransfer(self, request, directory, reply, deadline_ms).schedule_check()

    def _directory(self, request: TransferLeaderRequest) -> str:
        """Validate the target broker and return its directory UUID. Raises BrokerError."""
        key = f"{request.topic}-{request.partition}"
        topic = self._topics()[request.topic]
        replicas = topic.partitions[request.partition].replicas
        if request.broker_id not in replicas:
            raise InvalidRequest(
                f"broker {request.broker_id} holds no replica of partition {key}",
                hint=f"its replicas are on brokers {', '.join(map(str, replicas))}",
            )
        full = self._full().get(request.broker_id)
        if full is not None:
            raise DiskFull(
                f"cannot transfer leadership of partition {key}: {full.cause}",
                hint=f"{full.hint}; or choose another of brokers {', '.join(map(str, replicas))}",
            )
        directories = {broker.broker_id: broker.directory_id for broker in self._brokers()}
        if request.broker_id not in directories:
            hint = "start it; ringlog cluster status shows all brokers"
            raise cannot_lead(request, Busy("it is down", hint=hint))
        rows = self._states_of(topic.topic_uuid).get(request.partition, {})
        row = rows.get(request.broker_id)
        if row is not None and row.error is not None:
            raise cannot_lead(request, error_from(row.error))
        return directories[request.broker_id]


def cannot_lead(request: TransferLeaderRequest, why: BrokerError) -> BrokerError:
    """Return a non-retriable error that says why the target broker cannot lead."""
    kind = InvalidRequest if why.retriable else type(why)
    key = f"{request.topic}-{request.partition}"
    return kind(
        f"broker {request.broker_id} cannot lead partition {key} now: {why.cause}", hint=why.hint
    )


class _PendingTransfer:
    """A leadership transfer that a request is waiting for."""

    __slots__ = ("_deadline_ms", "_directory", "_handler", "_lag", "_reply", "_request")

    def __init__(
        self,
        handler: TransferLeaderHandler,
        request: TransferLeaderRequest,
        directory: str,
        reply: Reply,
        deadline_ms: int,
    ) -> None:
        self._handler = handler
        self._request = request
        self._directory = directory
        self._reply = reply
        self._deadline_ms = deadline_ms
        self._lag = 0
        """The target's lag in records at the last check."""

    def schedule_check(self) -> None:
        """Schedule the next check."""
        runtime = self._handler.runtime
        runtime.call_at(runtime.monotonic_ms() + POLL_MS, self._check)

    def _check(self) -> None:
        request = self._request
        in_progress = True
        error: BrokerError = RequestTimedOut(
            f"broker {request.broker_id} did not take over partition "
            f"{request.topic}-{request.partition} in time; it may still do so",
            hint="check with ringlog topic describe",
        )
        try:
            led = self._handler.find(request.topic, request.topic_uuid, request.partition)
            in_progress = led.is_transferring
            if in_progress:  # the leader appends nothing during a transfer
                self._lag = led.lag_of(self._directory)
            elif self._lag:
                cause = f"it was still {self._lag} records behind when the transfer timed out"
                error = cannot_lead(request, Busy(cause, hint="retry when it has caught up"))
        except BrokerError as routing_error:
            error = routing_error
        # Keep waiting while there is no new leader and the transfer has not been aborted.
        may_succeed = in_progress and isinstance(error, Busy | RequestTimedOut)
        if may_succeed and self._handler.runtime.monotonic_ms() < self._deadline_ms:
            self.schedule_check()
        else:
            self._reply.fail(error)
