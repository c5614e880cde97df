"""Where a consumer reads: positions, seeks, offsets of partitions, pauses.

Owns those calls; it is a base class of both consumers and nothing of its own. What may wait is a
generator (`client.network.operations`). Must not know groups beyond what `self._group` keeps of
them, nor how
records come out.

Invariants:
    CP1 What an iteration is ahead with goes back or is dropped in the same step that moves a
        position, under the lock: nothing of the old place is handed out behind it.
"""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from ringlog.client.errors import InvalidArgument, UnknownPartition, reworded
from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.offsets import await_positions, find_offsets
from ringlog.client.fetch.partition_state import NO_OFFSET, Slot, SlotState
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.network.engine import Driver
from ringlog.client.network.operations import Changed, Waits
from ringlog.client.protocol.messages import LATEST
from ringlog.client.runtime.arguments import (
    is_too_early,
    named_partition,
    one_partition,
    partition_numbers,
    several_partitions,
)
from ringlog.client.runtime.config import check_number
from ringlog.storage.types import TopicPartition

if TYPE_CHECKING:
    from ringlog.client.group.io_driver import GroupAgent

log = logging.getLogger("ringlog.client")

MAX_TIMESTAMP_MS = 2**48 - 1


class Positions:
    """See the module."""

    _client: Driver
    _fetcher: Fetcher
    _agent: FetchAgent
    _ahead: Ahead
    _group: "GroupAgent | None"
    _has_doubted_time = False

    def _check_open(self) -> None:
        raise NotImplementedError

    def _learn_new(self, partitions: Collection[TopicPartition]) -> Waits[None]:
        raise NotImplementedError

    def _await_share(self) -> Waits[None]:
        raise NotImplementedError

    def _await_some(self) -> Waits[None]:
        raise NotImplementedError

    def _committed_here(self) -> Waits[dict[TopicPartition, int]]:
        raise NotImplementedError

    # -- Positions ---------------------------------------------------------------------------

    def seek(
        self, topic: str | TopicPartition, partition: int | None = None, offset: int | None = None
    ) -> None:
        """Go on at `offset`. One outside the log is reported by the next poll.

        Call it as `seek("orders", 0, 42)` or as `seek(TopicPartition("orders", 0), 42)`.

        In a group, going back to before its committed offset moves that, too: what comes from there
        on is the group's work again, with attempts and dead letters. So do the other seeks.
        Going forward settles nothing: `commit` that offset, or the next owner gets what was passed.
        Of seeks with no record between them the last one counts.
        In mode `shared` all of them raise InvalidArgument.
        """
        if offset is None and not isinstance(topic, str):
            partition, offset = None, partition
        where = named_partition(topic, partition)
        offset = check_number("offset", offset, 0, 2**63 - 1)
        with self._changed:
            slot = self._slot(*where)
            self._sought(slot)
            self._fetcher.seek(slot, offset)
            self._landed([slot])
        self._agent.wake()

    def _do_position(self, topic: str | TopicPartition, partition: int | None) -> Waits[int]:
        where = named_partition(topic, partition)
        with self._changed:
            self._slot(*where)
        yield from self._await_positions([where])
        with self._changed:
            offset = self._position(self._slot(*where))
            trouble = self._fetcher.slots[where].trouble
        if offset == NO_OFFSET and trouble is not None:
            raise trouble
        return offset

    def _known_positions(self) -> dict[TopicPartition, int]:
        with self._changed:
            slots = self._fetcher.slots.items()
            return {one: self._position(slot) for one, slot in slots if slot.position != NO_OFFSET}

    def _not_short_of(self, ends: Mapping[TopicPartition, int]) -> list[TopicPartition]:
        """Those that have come to their end, or whose position is in doubt. Waits for nothing."""
        with self._changed:
            slots, ready = self._fetcher.slots, SlotState.READY
            return [
                one
                for one, end in ends.items()
                if (slot := slots.get(one)) is None
                or slot.position >= end
                or slot.state is not ready
            ]

    def _do_find_each(
        self, partitions: Iterable[TopicPartition], target: int
    ) -> Waits[dict[TopicPartition, int]]:
        return self._do_find(dict.fromkeys(several_partitions(partitions), target))

    def _do_find_times(
        self, times: Mapping[TopicPartition, int]
    ) -> Waits[dict[TopicPartition, int | None]]:
        times = partition_numbers("times", times, MAX_TIMESTAMP_MS)
        self._doubt(times.values())
        found = yield from self._do_find(times)
        return {partition: None if offset < 0 else offset for partition, offset in found.items()}

    def _do_lag(self) -> Waits[dict[TopicPartition, int]]:
        # Positions first: they only move towards the ends that are asked for then.
        if self._group is not None:
            yield from self._await_share()
            known = yield from self._committed_here()
        else:
            with self._changed:
                assigned = list(self._fetcher.slots)
            yield from self._await_positions(assigned, leave_errors=True)
            with self._changed:
                slots = self._fetcher.slots
                known = {one: self._position(slot) for one, slot in slots.items()}
                for one, slot in slots.items():
                    if known[one] == NO_OFFSET and slot.trouble is not None:
                        raise reworded(slot.trouble, about=f"the lag of {one} is not known")
        positions = {one: offset for one, offset in known.items() if offset != NO_OFFSET}
        ends = yield from self._do_find_each(positions, LATEST)
        return {one: max(0, ends[one] - offset) for one, offset in positions.items()}

    def pause(self, *partitions: TopicPartition) -> None:
        """Hand out nothing of `partitions` (none given: all) until `resume`.

        "All" are those too that it gets later, up to the next `resume` of any. In a group a pause
        outlasts a rebalance; in mode `shared` their records go to other members.
        """
        with self._changed:
            if self._group is not None:
                core = self._group.core
                core.paused.update(self._held(partitions))
                core.pauses_all |= not partitions
                core.shut(self._ahead)
                self._group.wake()
                return
            slots = self._slots(partitions)
            self._fetcher.pauses_all |= not partitions
            for slot in slots:
                slot.paused = True
            # What an iteration holds of them comes again.
            back: dict[TopicPartition, list[int]] = {}
            for record in self._ahead.drop({slot.partition for slot in slots}):
                where = TopicPartition(record.topic, record.partition)
                back.setdefault(where, []).append(record.offset)
            for partition, offsets in back.items():
                self._fetcher.turns.take_back(self._fetcher.slots[partition], len(offsets))
                self._fetcher.rewind(self._fetcher.slots[partition], offsets[0])

    def resume(self, *partitions: TopicPartition) -> None:
        """Undo `pause`."""
        with self._changed:
            if self._group is not None:
                # Those too that another member has at the moment: they may come back.
                paused, named = self.paused, set(map(one_partition, partitions))
                self._held(list(named - paused))
                self._group.core.paused = paused - named if named else set()
                self._group.core.pauses_all = False
            else:
                for slot in self._slots(partitions):
                    slot.paused = False
                self._fetcher.pauses_all = False
                self._changed.notify_all()  # what is buffered comes with no answer that says so
        self._agent.wake()

    @property
    def paused(self) -> set[TopicPartition]:
        """Partitions that `pause` holds back."""
        with self._changed:
            if self._group is not None:
                core = self._group.core
                return core.paused.union(core.holdings if core.pauses_all else ())
            return {one for one, slot in self._fetcher.slots.items() if slot.paused}

    # -- Within ------------------------------------------------------------------------------

    @property
    def _changed(self) -> Changed:
        return self._agent.changed

    def _held(self, partitions: Sequence[TopicPartition]) -> list[TopicPartition]:
        """Of a group's: those named, or all."""
        assert self._group is not None, "asked in a group only"
        held = self._group.core.holdings
        for partition in partitions:
            if one_partition(partition) not in held:
                raise self._not_assigned(*one_partition(partition))
        return [one_partition(one) for one in partitions] or list(held)

    def _sought(self, slot: Slot) -> None:
        if self._group is not None:
            self._group.core.sought(slot.partition, self._ahead.drop((slot.partition,)))
        else:
            self._ahead.drop((slot.partition,))

    def _do_find(self, targets: Mapping[TopicPartition, int]) -> Waits[dict[TopicPartition, int]]:
        self._client.refuse_io_thread("waiting for an offset")
        self._check_open()
        yield from self._learn_new(several_partitions(targets))
        timeout_ms = self._client.config.request_timeout_ms
        return (yield from find_offsets(self._agent, targets, timeout_ms, self._check_open))

    def _do_seek_time(self, timestamp_ms: int, partitions: Sequence[TopicPartition]) -> Waits[None]:
        check_number("timestamp_ms", timestamp_ms, 0, MAX_TIMESTAMP_MS)
        self._doubt([timestamp_ms])
        return self._do_look_for(partitions, timestamp_ms)

    def _doubt(self, times_ms: Iterable[int]) -> None:
        """Warn of what is hardly a time. Once, and no refusal: records may be dated so."""
        early_ms = next(filter(is_too_early, times_ms), None)
        if early_ms is not None and not self._has_doubted_time:
            self._has_doubted_time = True
            log.warning(
                "%d is taken as milliseconds since 1970, a time before 1974: multiply seconds by "
                "1000; give an offset to seek(), or to replay() as {partition: offset}",
                early_ms,
            )

    def _do_look_for(self, partitions: Sequence[TopicPartition], target_ms: int) -> Waits[None]:
        if self._group is not None and not partitions:
            yield from self._await_some()
        with self._changed:
            slots = self._slots(partitions)
            for slot in slots:
                self._sought(slot)
                self._fetcher.look_for(slot, target_ms)
        self._agent.wake()
        yield from self._await_positions([slot.partition for slot in slots], leave_errors=True)
        with self._changed:
            self._landed(slots)

    def _landed(self, slots: Iterable[Slot]) -> None:
        holdings = {} if self._group is None else self._group.core.holdings
        for partition in {slot.partition for slot in slots} & holdings.keys():
            holdings[partition].landed()

    def _slots(self, partitions: Sequence[TopicPartition]) -> list[Slot]:
        if not partitions:
            self._refuse_shared()
            return list(self._fetcher.slots.values())
        return [self._slot(*one_partition(partition)) for partition in partitions]

    def _slot(self, topic: str, partition: int) -> Slot:
        self._check_open()
        self._refuse_shared()
        slot = self._fetcher.slots.get(one_partition((topic, partition)))
        if slot is None:
            raise self._not_assigned(topic, partition)
        return slot

    def _refuse_shared(self) -> None:
        if self._group is not None and self._group.core.is_shared:
            raise InvalidArgument(
                "members of mode `shared` have no positions",
                hint="`ringlog group reset` moves the group; replay() reads beside it",
            )

    def _not_assigned(self, topic: str, partition: int) -> UnknownPartition:
        hint = "assign or subscribe to it first"
        if self._group is not None:
            hint = "a group assigns it a moment after subscribe(), if at all: do this in on_assign"
        return UnknownPartition(f"{topic}-{partition} is not assigned to this consumer", hint=hint)

    def _position(self, slot: Slot) -> int:
        """Never behind a first delivery that is still to come: it may be committed."""
        position, ahead = slot.position, self._ahead.first_of(slot.partition)
        if self._group is not None and position != NO_OFFSET:
            position = self._group.core.holdings[slot.partition].first_unseen(position)
        return position if ahead is None else min(position, ahead)

    def _await_positions(
        self, partitions: Sequence[TopicPartition], *, leave_errors: bool = False
    ) -> Waits[None]:
        self._client.refuse_io_thread("waiting for a position")
        return await_positions(
            self._agent,
            self._fetcher,
            partitions,
            self._client.config.request_timeout_ms,
            self._check_open,
            leave_errors=leave_errors,
        )
