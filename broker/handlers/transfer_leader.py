"""TransferLeader: leadership of a partition is handed to another of its replicas, when asked.

Owns the handler and how long a hand-over is waited for. Must not know how one is done.

Invariants:
    HR1 It is answered well only by the broker that is to lead, once it does. Whoever led until
        then sends the client there.
    HR2 Only brokers that hold a replica are handed anything, and none that has no space: it would
        refuse every batch, and hand it on.
    HR3 Why a broker cannot take over is said at once, with its number, by an error that no client
        waits for: what has to happen first takes a person, or longer than a request.
    HR4 Who was asked to take over may do so later: that is unknown, and never called refused.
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
"""Between two looks at whether it has been handed over."""

GIVE_UP_MS = 3_000
"""After that a hand-over is taken to have failed, if the replica has not given it up before."""


class LedPartition(Protocol):
    """A partition that this broker leads."""

    @property
    def is_handing_over(self) -> bool:
        """Whether leadership is on its way."""

    def transfer(self, directory: str) -> None:
        """Begin to hand leadership to the replica in a data directory. Raises BrokerError."""

    def records_missing_in(self, directory: str) -> int:
        """How many records that replica lacks, as far as is known here."""


Find = Callable[[str, bytes, int], LedPartition]
"""(topic, UUID, partition) -> the partition; raises BrokerError where it is not led here."""


class TransferLeaderHandler:
    """`handle` is the handler. One per broker."""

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
        """Hand nothing over yet.

        Args:
            shell: timers.
            broker_id: this broker.
            find: partitions that are led here.
            topics: those of the registry.
            brokers: all that may be sent to.
            full: brokers without space, with what they say of it.
            rows_of: what brokers say of their replicas of a topic, by partition.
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
        """Hand over, then send the client to whoever leads."""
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
        """UUID of the data directory that is to lead. Raises BrokerError."""
        key = f"{request.topic}-{request.partition}"
        topic = self._topics()[request.topic]
        replicas = topic.partitions[request.partition].replicas
        if request.broker_id not in replicas:
            raise InvalidRequest(
                f"broker {request.broker_id} holds no replica of partition {key}",
                hint=f"it is held by brokers {', '.join(map(str, replicas))}",
            )
        full = self._full().get(request.broker_id)
        if full is not None:
            raise DiskFull(
                f"partition {key} is not handed over: {full.cause}",
                hint=f"{full.hint}; or name another of brokers {', '.join(map(str, replicas))}",
            )
        there = {broker.broker_id: broker.directory_id for broker in self._brokers()}
        if request.broker_id not in there:
            hint = "start it; ringlog cluster status shows all brokers"
            raise cannot_lead(request, Busy("it is not there", hint=hint))
        rows = self._rows_of(topic.topic_uuid).get(request.partition, {})
        row = rows.get(request.broker_id)
        if row is not None and row.error is not None:
            raise cannot_lead(request, error_from(row.error))
        return there[request.broker_id]


def cannot_lead(request: TransferLeaderRequest, why: BrokerError) -> BrokerError:
    """The answer about a broker that cannot take over (HR3)."""
    kind = InvalidRequest if why.retriable else type(why)
    key = f"{request.topic}-{request.partition}"
    return kind(
        f"broker {request.broker_id} cannot lead partition {key} now: {why.cause}", hint=why.hint
    )


class _HandOver:
    """One that is under way."""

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
        """Records that the next leader lacked at the last look."""

    def look_later(self) -> None:
        """Look again in a moment."""
        shell = self._handler.shell
        shell.call_at(shell.monotonic_ms() + LOOK_MS, self._look)

    def _look(self) -> None:
        request = self._request
        is_under_way = True
        error: BrokerError = RequestTimedOut(
            f"broker {request.broker_id} was asked to lead partition {request.topic}-"
            f"{request.partition} and has not in time; it may yet",
            hint="look with ringlog topic describe",
        )
        try:
            led = self._handler.find(request.topic, request.topic_uuid, request.partition)
            is_under_way = led.is_handing_over
            if is_under_way:  # nothing is added meanwhile
                self._missing = led.records_missing_in(self._directory)
            elif self._missing:
                behind = f"it still lacked {self._missing} records when its time was up"
                error = cannot_lead(request, Busy(behind, hint="try again when it has them"))
        except BrokerError as elsewhere:
            error = elsewhere
        # Neither is it led by somebody else, nor can it be said that nobody will.
        is_to_come = is_under_way and isinstance(error, Busy | RequestTimedOut)
        if is_to_come and self._handler.shell.monotonic_ms() < self._give_up_ms:
            self.look_later()
        else:
            self._reply.fail(error)
