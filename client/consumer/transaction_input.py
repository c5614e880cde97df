"""The records that a transaction processes: those that it acks, and those that it never got to.

An exception can come before the first `tx.ack`, when the transaction has not been told of any
consumer. Its records are therefore all those that the same thread or task has received from a group
and not answered. In a handler of `run`, they are that handler's record.
"""

import itertools
import weakref
from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping
from operator import itemgetter

from ringlog.client.consumer.core import ConsumerCore
from ringlog.client.consumer.group_operations import Group, all_groups
from ringlog.client.consumer.handlers.scheduler import handling
from ringlog.client.errors import InvalidArgument, TransactionAborted
from ringlog.client.group.abort_causes import Abort
from ringlog.client.group.acks.in_flight_blocks import OPEN, OPEN_RUNS, Block
from ringlog.client.group.redelivery.aborted_transactions import Suspects
from ringlog.client.group.redelivery.take_backs import Place
from ringlog.client.network.engine import Driver, monotonic_ms
from ringlog.client.protocol.chunking import chunk_slices
from ringlog.client.protocol.transactions import HeldRecords, HoldAcksRequest
from ringlog.client.record import Record
from ringlog.client.runtime.arguments import check_record
from ringlog.client.runtime.green import has_ended
from ringlog.storage.types import TopicPartition

RANGES_PER_ROW = 1_000
"""This many ranges of one partition always fit in a request."""

_Offsets = dict[int, int]
"""The acked offsets of a block, each with the number of sends that came before its ack."""


class TransactionInput:
    """The acks of one transaction, and what becomes of its records when it ends."""

    def __init__(self, client: Driver, known: weakref.WeakSet[Group], most_ms: int) -> None:
        """Begin with no acks.

        Args:
            client: The producer's client.
            known: The consumers whose records the producer has acked. This object adds to it.
            most_ms: How long a record's ack timeout waits for the transaction to end.
        """
        self.acked: dict[Group, dict[Block, _Offsets]] = {}
        self._client = client
        self._known = known
        self._most_ms = most_ms
        self._turn = handling.get()
        self._last: tuple[object, Block, _Offsets] | None = None
        """The consumer and the block of the last ack."""

    def add(self, consumer: ConsumerCore, record: Record, sends: int) -> None:
        """Note an ack that follows `sends` sends. Raises InvalidArgument or TransactionAborted."""
        if (last := self._last) is not None and last[0] is consumer and type(record) is Record:
            _, block, offsets = last
            place = block.index_of(record)
            is_same = record.attempt == block.attempt and record.generation == block.generation
            if place >= 0 and is_same and block.marks[place] == OPEN:
                offsets.setdefault(record.offset, sends)
                return
        group = self._group_of(consumer)
        check_record("ack", record)
        with group.changed:
            group.core.in_flight.timeouts.skip_warning()
            claimed = group.core.in_flight.claim(record, monotonic_ms() + self._most_ms)
        if claimed is None:
            raise _not_in_flight(TopicPartition(record.topic, record.partition), record.offset)
        self._known.add(group)
        offsets = self.acked.setdefault(group, {}).setdefault(claimed, {})
        offsets.setdefault(record.offset, sends)
        self._last = consumer, claimed, offsets

    def _group_of(self, consumer: object) -> Group:
        if not isinstance(consumer, ConsumerCore):
            raise InvalidArgument(
                f"ack() takes the consumer first, not a value of type {type(consumer).__name__}",
                hint="call tx.ack(consumer, record)",
            )
        group = consumer._in_group("ack")  # noqa: SLF001 the same package
        if group.core.in_flight.refuses_acks:
            raise InvalidArgument(
                "a run with an output acks its records in transactions of its own",
                hint="return or yield all outputs from the handler",
            )
        if group.acks_after:
            raise InvalidArgument(
                "with ack_policy='after', a consumer acks records whether or not they commit",
                hint="use ack_policy='manual' with transactions",
            )
        if group.core.backlog.handlers and (self._turn is None or self._turn is not handling.get()):
            raise InvalidArgument(
                "run() would ack this record when its handler returns, before the transaction ends",
                hint="run the whole transaction in the handler's own thread or task",
            )
        ours, theirs = self._client.network.metadata.cluster_id, group.cluster_id
        # Clients that follow a failover do not move at the same moment.
        if ours != theirs and not self._client.config.standby_servers:
            raise InvalidArgument(
                f"the consumer reads from cluster {theirs}, but the producer writes to {ours}",
                hint="a transaction cannot span clusters; call consumer.ack(record) after it",
            )
        return group

    def hold_requests(self, producer: tuple[int, int]) -> Iterator[HoldAcksRequest]:
        """Yield the requests that hold the acks. Raises TransactionAborted."""
        for group, blocks in self.acked.items():
            yield from hold_requests(group, blocks, producer)

    def on_committed(self) -> None:
        """Tell the consumers that the acked records are finished."""
        if self._turn is not None:
            self._turn.on_committed()
        for group, blocks in self.acked.items():
            in_flight = group.core.in_flight
            with group.changed:
                for block, offsets in blocks.items():
                    in_flight.commit_claimed(block, offsets, monotonic_ms())
                is_urgent = in_flight.is_urgent
            if is_urgent:
                group.wake()

    def on_aborted(self, abort: Abort, runner: object, refused: int | None) -> None:
        """Tell the consumers that their records were not processed.

        Args:
            abort: The cause.
            runner: The thread or task that ran the transaction.
            refused: The number of the send that the broker refused, if that is the cause.
        """
        turn, received = self._turn, dict[Group, list[Place]]()
        if turn is not None:
            turn.on_aborted(abort, has_acks=bool(self.acked))
        for group in all_groups():
            with group.changed:
                for block in self.acked.get(group, ()):
                    group.core.in_flight.release_claimed(block, monotonic_ms())
                if turn is None or turn.core is not group.core:
                    received[group] = self._received(group, runner)
        count = sum(map(len, received.values()))
        likeliest = self._likeliest(received, refused)
        for group, places in received.items():
            if places:
                with group.changed:
                    group.core.aborts.add(abort, Suspects(places, count, likeliest))

    def _received(self, group: Group, runner: object) -> list[Place]:
        """Return the transaction's records of one consumer, in the order of delivery."""
        in_flight, acked = group.core.in_flight, self.acked.get(group, {})
        places = {(block, offset) for block, offsets in acked.items() for offset in offsets}
        polls, reached = {block.poll_batch for block in acked}, in_flight.reached()
        for block in itertools.chain(*(one.blocks for one in in_flight.partitions.values())):
            poll_batch = block.poll_batch
            if poll_batch is None:
                is_own = group.iterator() is runner and not group.core.backlog.handlers
            else:
                # `asyncio.wait_for` polls in a task of its own, which has ended by now.
                poller = poll_batch.runner()
                is_orphan = group in self._known and has_ended(poller)
                is_own = poll_batch in polls or poller is runner or is_orphan
            if is_own and not block.is_undecodable:
                for run in OPEN_RUNS.finditer(bytes(block.marks), 0, block.count_seen(reached)):
                    places.update((block, block.base + at) for at in range(*run.span()))
        return sorted(places, key=lambda one: (one[0].serial, one[1]))

    def _likeliest(self, received: dict[Group, list[Place]], refused: int | None) -> Place | None:
        """Return the record that failed, if each is acked right after the work on it."""
        acks = [
            (sends, (block, offset))
            for blocks in self.acked.values()
            for block, offsets in blocks.items()
            for offset, sends in offsets.items()
        ]
        acks.sort(key=itemgetter(0))
        after = len(acks) if refused is None else bisect_right(acks, refused, key=itemgetter(0))
        done = [place for _, place in acks]
        skipped = set(done)
        rest = (one for places in received.values() for one in places if one not in skipped)
        return next(itertools.chain(done[after:], rest, done[-1:]), None)


def hold_requests(
    group: Group, blocks: Mapping[Block, Collection[int]], producer: tuple[int, int]
) -> Iterator[HoldAcksRequest]:
    """Yield the requests that hold one consumer's acks. Raises TransactionAborted."""
    core, ranges = group.core, dict[TopicPartition, list[tuple[int, int, int]]]()
    with group.changed:
        for block, offsets in blocks.items():
            ranges.setdefault(block.partition, []).extend(_ranges(group, block, offsets))
        member = core.member.group_id, *core.owner
        assigned = [core.partitions[one] for one in ranges]
        heads = [(one.key, one.deliveries.epochs.ends) for one in assigned]
    for first in range(0, max(map(len, ranges.values())), RANGES_PER_ROW):
        rows = [
            HeldRecords(*key, part, read)
            for (key, read), own in zip(heads, ranges.values(), strict=True)
            if (part := own[first : first + RANGES_PER_ROW])
        ]
        for chunk in chunk_slices(rows):
            yield HoldAcksRequest(*member, *producer, rows[chunk])


def _ranges(group: Group, block: Block, offsets: Collection[int]) -> Iterator[tuple[int, int, int]]:
    """Yield a block's acked offsets as (start, end, attempt), if they are still in flight."""
    in_flight = group.core.in_flight
    marks = block.marks_at(offsets)
    runs = [run.span() for run in OPEN_RUNS.finditer(marks)]
    if sum(end - start for start, end in runs) < len(offsets) or not in_flight.has(block):
        gone = (offset for offset in offsets if marks[offset - block.base] != OPEN)
        raise _not_in_flight(block.partition, min(gone, default=min(offsets)))
    return ((block.base + start, block.base + end, block.attempt) for start, end in runs)


def _not_in_flight(partition: TopicPartition, offset: int) -> TransactionAborted:
    return TransactionAborted(
        f"{partition}: the record at offset {offset} is no longer in flight at this consumer; it "
        "was already answered, has timed out, or was reassigned",
        hint="poll again; records that are still unfinished are redelivered",
    )
