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

from ringlog.broker.peers.replica_states import Holding
from ringlog.broker.runtime.interface import Reply, Shell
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

LOOK_MS = 5
"""Interval between checks for the end of a transfer."""

GIVE_UP_MS = 3_000
"""Longest wait for a transfer, unless Raft aborts it earlier."""


class LedPartition(Protocol):
    """A partition that this broker leads."""

    @property
    def is_handing_over(self) -> bool:
        """Whether a leadership transfer is in progress."""

    def transfer(self, directory: str) -> None:
        """Start a transfer to the replica with the given directory UUID. Raises BrokerError."""

    def records_missing_in(self, directory: str) -> int:
        """Return the lag, in records, of the replica with the given directory UUID."""


Find = Callable[[str, bytes, int], LedPartition]
"""Looks up (topic, topic UUID, partition). Raises BrokerError if this broker is not the leader."""


class TransferLeaderHandler:
    """Handles TransferLeader requests."""

    def __init__(
        self,
        shell: Shell,
        broker_id: int,
        find: Find,
        *,
        topics: Callable[[], Mapping[str, TopicInfo]],
        brokers: Callable[[], Sequence[BrokerInfo]],
        full: Callable[[], Mapping[int, ErrorInfo]],
        rows_of: Callable[[bytes], Mapping[int, Mapping[int, Holding]]],
    ) -> None:
        """The keyword arguments are functions that return current cluster state.

        They return the registry's topics, the live brokers, the error of each full broker, and a
        topic's gossiped replica states by partition and broker.
        """
        self.shell = shell
        self.find = find
        self._broker_id = broker_id
        self._topics = topics
        self._brokers = brokers
        self._full = full
        self._rows_of = rows_of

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
        give_up_ms = self.shell.monotonic_ms() + min(GIVE_UP_MS, request.timeout_ms)
        _HandOver(self, request, directory, reply, give_up_ms).look_later()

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
        there = {broker.broker_id: broker.directory_id for broker in self._brokers()}
        if request.broker_id not in there:
            hint = "start it; ringlog cluster status shows all brokers"
            raise cannot_lead(request, Busy("it is down", hint=hint))
        rows = self._rows_of(topic.topic_uuid).get(request.partition, {})
        row = rows.get(request.broker_id)
        if row is not None and row.error is not None:
            raise cannot_lead(request, error_from(row.error))
        return there[request.broker_id]


def cannot_lead(request: TransferLeaderRequest, why: BrokerError) -> BrokerError:
    """Return a non-retriable error that says why the target broker cannot lead."""
    kind = InvalidRequest if why.retriable else type(why)
    key = f"{request.topic}-{request.partition}"
    return kind(
        f"broker {request.broker_id} cannot lead partition {key} now: {why.cause}", hint=why.hint
    )


class _HandOver:
    """A leadership transfer that a request is waiting for."""

    __slots__ = ("_directory", "_give_up_ms", "_handler", "_missing", "_reply", "_request")

    def __init__(
        self,
        handler: TransferLeaderHandler,
        request: TransferLeaderRequest,
        directory: str,
        reply: Reply,
        give_up_ms: int,
    ) -> None:
        self._handler = handler
        self._request = request
        self._directory = directory
        self._reply = reply
        self._give_up_ms = give_up_ms
        self._missing = 0
        """The target's lag in records at the last check."""

    def look_later(self) -> None:
        """Schedule the next check."""
        shell = self._handler.shell
        shell.call_at(shell.monotonic_ms() + LOOK_MS, self._look)

    def _look(self) -> None:
        request = self._request
        is_under_way = True
        error: BrokerError = RequestTimedOut(
            f"broker {request.broker_id} did not take over partition "
            f"{request.topic}-{request.partition} in time; it may still do so",
            hint="check with ringlog topic describe",
        )
        try:
            led = self._handler.find(request.topic, request.topic_uuid, request.partition)
            is_under_way = led.is_handing_over
            if is_under_way:  # the leader appends nothing during a transfer
                self._missing = led.records_missing_in(self._directory)
            elif self._missing:
                behind = f"it was still {self._missing} records behind when the transfer timed out"
                error = cannot_lead(request, Busy(behind, hint="retry when it has caught up"))
        except BrokerError as elsewhere:
            error = elsewhere
        # Keep waiting while there is no new leader and the transfer has not been aborted.
        is_to_come = is_under_way and isinstance(error, Busy | RequestTimedOut)
        if is_to_come and self._handler.shell.monotonic_ms() < self._give_up_ms:
            self.look_later()
        else:
            self._reply.fail(error)
