"""The cluster simulation with `Worker`s in place of its producers and its consumer group.

Besides the rules of `cluster.world`, a run can report:

- TX1: The history has an anomaly (see `tools.history.transactions`).
- TX2: After the faults, a transaction still holds up a partition or a group.
- TX3: A reader missed a committed record, or a compacted topic lacks a key's last committed value.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

from msgspec.structs import replace

from ringlog.broker.runtime.coroutines import Task
from ringlog.client.errors import RinglogError
from ringlog.client.group.offset_ranges import RangeSet
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol.messages import ACKS_ALL, ProducePartition, ProduceRequest
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.checker import History
from ringlog.tools.history.transactions import COMMITTED, TransactionHistory
from ringlog.tools.simulator.cluster.checks.liveness import (
    describe_pending,
    is_quiescent,
    replicas_of,
)
from ringlog.tools.simulator.cluster.options import BAD_DISKS, DAMAGE, Options, Topic, draw_options
from ringlog.tools.simulator.cluster.workload import EndOffsetPoller, Reader
from ringlog.tools.simulator.cluster.world import LIGHT_SEND_MS, RECOVERY_TIMEOUT_US, ClusterWorld
from ringlog.tools.simulator.transactions.worker import (
    INPUT,
    INPUT_RECORDS,
    OUTPUT,
    STATE,
    Worker,
    finished_inputs,
    send,
)
from ringlog.tools.simulator.violation import Violation

WATCHED_COMMITS = 5

_COMPACTED = {
    "cleanup.policy": "compact",
    "delete.retention.ms": "0",
    "min.cleanable.dirty.ratio": "0",
}


class _ReadHistory(History):
    """Passes reads on, so that each is judged at the time at which it happens."""

    def __init__(self, transactions: TransactionHistory) -> None:
        super().__init__()
        self._transactions = transactions

    def read(self, reader: str, partition: TopicPartition, offset: int, value: bytes) -> None:
        super().read(reader, partition, offset, value)
        self._transactions.read(value)


class TransactionWorld(ClusterWorld):
    """One run with transactions.

    Attributes:
        takeovers: For each transactional id, when the latest successful Init was sent.
        updates: The partition, key, offset and value of each stored record of the compacted topic.
    """

    def __init__(
        self,
        seed: int,
        *,
        without: Collection[str] = (),
        trace: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(seed, options=_options(seed, without), trace=trace)
        self.transactions = TransactionHistory()
        self.history = _ReadHistory(self.transactions)
        self.history.committed_end = self._committed_end
        self.history.is_removable = lambda _partition, _offset: True  # TX3 checks this
        self.checker.models_compaction = False
        self.group_mode = ("ordered", "shared")[seed % 2]
        self.takeovers: dict[str, int] = {}
        self.updates: list[tuple[TopicPartition, int, int, bytes]] = []
        self.ghost = self.client("ghost")
        self._workers: list[Worker] = []
        self._written = [place for place in self.partitions if place.topic != INPUT]

    def _begin_load(self) -> None:
        batch = encode_batch([b""] * INPUT_RECORDS, timestamps=1)
        for topic, number in (place for place in self.partitions if place.topic == INPUT):
            request = ProduceRequest(ACKS_ALL, 5_000, [ProducePartition(topic, b"", number)])
            send(self.ghost, AtLeader(topic, number), request, [batch])
        names = ("alone", "shared-id", "shared-id", "other")
        self._workers = [Worker(self, self.client(f"w{n}"), one) for n, one in enumerate(names)]
        self.end_offset_poller = EndOffsetPoller(
            self.client("l1"), self.history, self.stream("looker"), self._written
        )
        self.readers = [
            Reader(
                self.client("r1"),
                self.history,
                self.stream("r1"),
                self._written,
                self.rack_of("r1"),
            )
        ]

    def start_light_load(self) -> None:
        """Start the worker that runs during an outage."""
        self._workers.append(Worker(self, self.client("outage"), "outage", LIGHT_SEND_MS))

    def watch_light_load(self) -> Callable[[], Iterator[str]]:
        """Let that worker commit some more, and return a function that yields what is left."""
        first = len(self.transactions.transactions)

        def unfinished() -> Iterator[str]:
            begun = self.transactions.transactions[first:]
            if sum(one.outcome == COMMITTED for one in begun) < WATCHED_COMMITS:
                yield f"too few of {len(begun)} transactions have committed"
                return
            self._workers[-1].is_stopped = True
            for place in self._written:
                if self.readers[0].position(place) < self._committed_end(place) % (1 << 62):
                    yield f"the reader has not reached the end of {place}"

        return unfinished

    def _end_faults(self) -> None:
        for worker in self._workers:
            worker.is_stopped = True
        super()._end_faults()
        self._until(
            lambda: not any(self._unfinished()),
            RECOVERY_TIMEOUT_US,
            lambda: next(self._unfinished()),
            "TX2",
        )

    def _unfinished(self) -> Iterator[str]:
        if any(worker.is_running for worker in self._workers):
            yield "a worker is running"
        if not is_quiescent(self):
            yield describe_pending(self)
        for place in self._written:
            for replica in replicas_of(self, place):
                if replica.stable_end < replica.high_watermark:
                    yield f"{place} is stable only up to {replica.stable_end}"
        for core in filter(None, (broker.core for broker in self.brokers.values())):
            yield from (f"{one} is unfinished" for one in core.transactions.unfinished())
            for context in core.group_contexts().values():
                for group in filter(None, map(context.groups.get, context.groups)):
                    yield from (f"{group.name_of(key)} is held" for key in group.held)

    def _read_all(self) -> None:
        finished: list[dict[int, RangeSet]] = []

        async def ask() -> None:
            while not finished and "__groups" in self.topics:
                with suppress(RinglogError):
                    finished.append(await finished_inputs(self.ghost))
            finished.append({})

        def has_read_all() -> bool:
            return all(
                reader.position(place) >= self._committed_end(place) % (1 << 62)
                for reader in (last, *self.readers)
                for place in self._written
            )

        last = Reader(
            self.client("last"),
            self.history,
            self.stream("last"),
            self._written,
            self.rack_of("last"),
        )
        self._until(
            lambda: not any(self._unfinished()) and has_read_all(),
            RECOVERY_TIMEOUT_US,
            lambda: next(self._unfinished(), "a reader has not reached the end"),
            "TX2",
        )
        self.ghost.call(Task(ask()).resume)
        self._until(lambda: bool(finished), RECOVERY_TIMEOUT_US, lambda: "the group is unavailable")
        inputs = {(n, at) for n, done in finished[0].items() for one in done for at in range(*one)}
        values = [value for records in last.records.values() for value in records.values()]
        if anomalies := [*self.transactions.check(values, inputs), *self.history.anomalies]:
            raise Violation("TX1", f"{anomalies[0]} (and {len(anomalies) - 1} more)")
        self._check_readers(last, set(values))

    def _check_readers(self, last: Reader, values: set[bytes]) -> None:
        for place in self._written:
            if place.topic == OUTPUT and self.readers[0].records[place] != last.records[place]:
                raise Violation("TX3", f"two readers have different records of {place}")
        latest = {
            (place, key): value
            for place, key, _, value in sorted(self.updates)
            if self.transactions.writer_of(value).outputs[0] in values
        }
        if missing := sorted(set(latest.values()) - values):
            raise Violation("TX3", f"compaction has removed {missing[0]!r}")

    def summary(self) -> dict[str, int]:
        """Add the number of transactions with each outcome."""
        counts = super().summary()
        for one in self.transactions.transactions:
            for name in (f"transaction {one.outcome}", f"inputs {one.outcome}")[
                : 1 + bool(one.inputs)
            ]:
                counts[name] = counts.get(name, 0) + 1
        return counts


def _options(seed: int, without: Collection[str]) -> Options:
    options = draw_options(seed, [*without, "delete-records"])
    factor = min(3, options.brokers)
    config = {"segment.bytes": "700", "retention.ms": "-1"}
    topics = (
        Topic(INPUT, 2, factor, {"retention.ms": "-1"}),
        Topic(OUTPUT, 2, factor, config),
        Topic(STATE, 1, factor, config | _COMPACTED),
    )
    troubles = {
        kind: 3 * ms for kind, ms in options.troubles.items() if factor == 3 or kind not in DAMAGE
    }
    troubles |= {} if "compact" in without else {"compact": 700}
    outage = options.outage if options.outage in BAD_DISKS else ""
    return replace(
        options, topics=topics, troubles=troubles, group=None, acks=ACKS_ALL, outage=outage
    )
