"""One partition that a member holds: what its ledger lets through, and what waits to be settled.

Owns which records of a partition are handed out, and the verdicts on their way. It is the gate of
the partition's slot in modes `ordered` and `exclusive`; in mode `shared` records come by leases
alone. Must not know requests, other partitions or threads.

Invariants:
    HD1 Nothing is handed out that is settled, waits for another attempt, or is on its way to the
        dead letters.
    HD2 Nothing is handed out before the coordinator was sent how far that may go (`told_end`).
    HD3 Below `careful_until` only `lot` is handed out, after the coordinator knows it, and while
        there is one nothing else is.
    HD4 A verdict stays until the coordinator said that it is stored, or that it came too late.

The main path through a partition that is held: first deliveries, in the order of the log.

Owns what it passes over, and where it goes back to.

Invariants:
    MPA1 Going back brings what was asked for, and nothing else that the path had passed.
    MPA2 While a seek is under way nothing else moves the path.

The side path through a partition that is held: what comes again, and what waits behind that.

Owns where such a record is, and when it moves on.

    a record is in     while it waits for               and goes on
    `lines`            an older one of its key          to `retries`, when that one is through
    `retries`          its time, or its turn            to `reading.wanted`, by `take_due`
    `reading.wanted`   its bytes, and the application   to `handed`; back if an older one fails

There is no other place: `waiting` lists them all. The first of a line keeps its place there, too,
wherever it is, until it is through.

Invariants:
    SPA1 Where order is kept, what comes again keeps it too, whoever had it before: with `block` the
        oldest comes first, with `key` the oldest of each key. Keys that an earlier owner's
        failures have are looked up first.
    SPA2 No seek and no commit ends the wait of an unsettled record that the main path has passed.
    SPA3 A new owner begins with the oldest unsettled record if that is due, whatever the order: who
        commits behind the last record that it got passes none that a crash has left.
    SPA4 With `key` a failure leaves what was taken out ahead alone, unless some of it has its key.
    SPA5 Altered from `block` to `key`, a partition keeps to `block` until nothing of it is out: no
        keys were noted. Then those of its failures are looked up, as by a new owner.

When the paths of a partition hand out, and when the main path is not even fetched.

Owns the reasons for both. Must not know how they come about, or end.

    a slot is    while                                          what it has buffered
    paused       it waits for anything but records of its own   makes room for the others
    shut         the coordinator has to hear something first    stays

Invariants:
    GAT1 What waits for another partition, for time or for the application takes no room from what
        may go on; and what gave its room away is not fetched again before it may go on itself.
    GAT2 Among lots nothing is read ahead: each takes answers of the coordinator, and on a slow
        link they would wait behind it.
"""

import logging
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter

from ringlog.client.errors import FencedMember, InvalidArgument, RinglogError
from ringlog.client.fetch.fetcher import Fetcher, Lost
from ringlog.client.fetch.partition_state import Slot, SlotState
from ringlog.client.group.ack_batches import Round
from ringlog.client.group.in_flight import Held
from ringlog.client.group.in_flight_blocks import Block, Handed
from ringlog.client.group.key_order import Due, KeyLines, is_worth_going_back, within
from ringlog.client.group.membership import Key
from ringlog.client.group.offset_ranges import ended, holds, merged, pairs, without
from ringlog.client.group.range_reader import LOOK, Reading, Wanted
from ringlog.client.protocol.chunking import PORTION_BYTES
from ringlog.client.protocol.groups import (
    ACK_TIMEOUT,
    NACK,
    NO_OFFSET,
    REJECT,
    CommitPartition,
    Failure,
    Grant,
    GroupSettings,
    LedgerView,
    SettlePartition,
    SettleResult,
)
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

LOOK_MS = 500
"""How often a ledger that holds records up is asked: dead letters and retention move it too."""

MAX_DEFERRED = 10_000
"""Records that wait for one of the same key, at which nothing more of a partition is read."""


class Holding:
    """See the module. Guarded by the lock of the consumer."""

    is_reported = False
    """Whether the application knows of the revocation."""
    commits_to = 0
    """What a commit under way names: the application itself passes what lies below."""
    _left = range(0)
    """What the last seek forward, or commit backward, has left behind the main path."""
    begun = False
    """Whether its ledger is known."""
    begin_asked = False
    is_sought = False
    """Whether the application went elsewhere, and nobody has looked yet what that means."""
    _ledger_end = 0
    """Behind all that earlier owners have left in the ledger."""
    _lacks_keys = False
    """`retry_order` key: whether those of an earlier owner's failures are being looked up."""
    _opens_until = 0
    """End of what it has to begin with (SPA3)."""
    revoked_ms = 0
    rounds = 0
    """How many rounds of verdicts were stored, or came too late."""
    awaited_rounds = 0
    """Up to so many somebody waits for them: those are sent without a pause."""
    most = PORTION_BYTES
    """Verdicts that may go at once; beyond a request's size it says nothing."""
    refusal: RinglogError | None = None
    """Why its verdicts were not taken, if the last answer said that."""
    look_ms: int | None = None
    """When to ask the coordinator, though there is nothing to tell."""
    _named = NO_OFFSET, NO_OFFSET
    """The last commit by name, and the committed offset that it led to."""
    _stood_at = NO_OFFSET
    """The committed offset before seeks moved it back, while nothing has come of them."""

    def __init__(
        self, grant: Grant, handed: Handed, held: Held, settings: Callable[[], GroupSettings]
    ) -> None:
        """Begin with what was granted; `start` says where.

        Args:
            grant: what came from the coordinator.
            handed: the partition's part of `held`.
            held: what is handed out of all partitions.
            settings: gives those of the group that are in force.
        """
        self.key = Key(grant.topic_uuid, grant.partition)
        self._granted = grant.ledger

        # The main path.
        self.handed = handed
        self.partition = handed.partition
        self.stamp = 0
        self.slot: Slot | None = None
        """In the main fetcher; None in mode `shared`."""
        self.committed = NO_OFFSET
        self.lost: list[Lost] = []
        """Fetched, and passed for being deleted; who tells of it empties it."""
        self.careful_until = 0
        self.told_end = 0
        self.lot = range(0)
        """What may be handed out below `careful_until`."""
        self.is_full = False
        self.is_revoked = False
        self._skip: list[int] = []
        """Flat ranges above `committed` that the main path passes over."""
        self._has_sought = False
        """Whether the application went elsewhere, perhaps below the committed offset."""

        # The side path.
        self.lines = KeyLines()
        """`retry_order` key: who waits for whom."""
        self.retries: list[Due] = []
        """What comes again, not yet asked for; ascending offsets."""
        self.reading: Reading | None = None
        """What is read of it beside the main path."""
        self.sent: Round | None = None
        """Verdicts on their way."""
        self._held = held
        self._settings = settings
        self._was_block = False
        """SPA5."""
        self._inherited: list[Due] = []
        """What had failed when this owner began; ascending offsets."""
        self._harmless: set[int] = set()
        """Careful records that have failed in a lot, and not killed this process."""

    # -- The main path -----------------------------------------------------------------------

    @property
    def is_careful(self) -> bool:
        """Whether the next record may be one that kills its process."""
        return self.committed < self.careful_until

    @property
    def is_moving(self) -> bool:
        """Whether a seek may yet move the committed offset."""
        is_placed = self.slot is not None and self.slot.state is SlotState.READY
        return self.is_sought and is_placed and not self.is_revoked

    def _is_before(self, offset: int) -> bool:
        return self.slot is not None and self.next_offset(self.slot.position) < offset

    def next_offset(self, offset: int) -> int:
        """The first offset from there on that the main path does not pass over."""
        if offset < self.committed and not self._has_sought:
            offset = self.committed
        if not self._skip:
            return offset
        place = bisect_right(self._skip, offset)
        return self._skip[place] if place % 2 else offset

    def brings(self, offset: int) -> bool:
        """Whether the path has yet to come to an offset, and will not pass over it."""
        is_ahead = self.slot is not None and NO_OFFSET != self.slot.position <= offset
        return is_ahead and self.next_offset(offset) == offset

    def is_at_limit(self, offset: int) -> bool:
        """Whether a full ledger stops the path there: not in a hole, which it waits for."""
        return self.is_full and offset >= max(self.careful_until, self._ledger_end, self.handed.end)

    def checkpoint(self) -> Callable[[], None]:
        """See `fetch_slot.Gate`."""
        return self.handed.checkpoint()

    def shut(self) -> None:
        """Hand out nothing until a turn finds that there is something again."""
        if self.slot is not None:
            self.slot.is_shut = True

    def _bring_back(self, fresh: list[int]) -> int | None:
        """Offsets are to come this way once more; returns where to go back to, if it has to."""
        if not fresh or self.slot is None:
            return None
        fresh.sort()
        # What was taken back before was passed over since, or the path has not come there yet.
        self._skip = without(self._skip, fresh)
        behind = [offset for offset in fresh if offset < self.slot.position]
        if not behind:
            self.stamp += 1
            return None
        self.rewound(behind, self.slot.position)
        return behind[0]

    def rewound(self, back: list[int], end: int) -> None:
        """The main path goes back from `end` to the first of `back`, ascending offsets.

        They come again there; the others in between were begun, or wait for one of their key.
        """
        edges = [back[0], *(edge for at in back for edge in (at, at + 1)), end]
        begun = [edge for pair in pairs(edges) if pair[0] < pair[1] for edge in pair]
        self._skip = merged([*self._skip, *begun])
        self.stamp += 1

    def _reach(self) -> int:
        """How far records may be handed out before the next verdicts are sent."""
        if self.slot is None:
            return 0
        if self.careful_until and self._is_before(self.careful_until):
            return min(self.slot.fetch_from, self.careful_until)
        return self.slot.fetch_from

    def _note_lost(self, committed: int) -> None:
        """The group has gone on to there: past what nobody got only if that was deleted."""
        if self.slot is None or self._has_sought:
            return
        # Of what was not fetched the fetcher tells.
        at, end = max(self.slot.position, self.commits_to), min(committed, self.slot.fetch_from)
        while (start := self.next_offset(at)) < end:
            place = bisect_right(self._skip, start)
            at = min([end, *self._skip[place : place + 1]])
            self.lost.append(Lost(self.partition, start, at))

    # -- The side path -----------------------------------------------------------------------

    @property
    def is_shared(self) -> bool:
        """Whether all records come by leases, those that have failed too."""
        return self._settings().group_mode == "shared"

    @property
    def retry_order(self) -> str:
        """`continue`, `key` or `block`: it may be altered while the partition is held."""
        order = self._settings().retry_order or "continue"
        return "block" if self._was_block and order == "key" else order

    # -- Where records are ---------------------------------------------------------------------

    def waiting(self) -> Iterator[Due | Wanted]:
        """All that is to come this way."""
        yield from self.retries
        if self.reading is not None:
            yield from (one for one in self.reading.wanted if one.attempt != LOOK)
        yield from self.lines.followers()

    def first_unseen(self, position: int) -> int:
        """The lowest offset that is still to come, with the main path at `position`.

        A commit is not meant to pass that. What failed here, behind the main path, does not count.
        """
        unseen = (
            one.start
            for one in self.waiting()
            if one.start >= position or one.attempt == 1 or self._is_inherited(one)
        )
        return min([self.next_offset(position), *unseen])

    def _is_inherited(self, one: Due | Wanted) -> bool:
        """Whether its last delivery was another owner's."""
        place = bisect_right(self._inherited, one.start, key=attrgetter("end"))
        found = self._inherited[place : place + 1]
        return any(old.start <= one.start and old.attempt == one.attempt for old in found)

    @property
    def in_hand(self) -> list[int]:
        """Flat ranges of what was leased and has no verdict that is stored."""
        flat = [*self.handed.unsettled(), *(self.sent.acked if self.sent is not None else ())]
        wanted = self.reading.wanted if self.reading is not None else ()
        for one in (*self.failing, *wanted):
            flat += (one.start, one.end)
        if self.reading is not None and self.reading.gone_below:
            flat += (0, self.reading.gone_below)  # else it is leased, and told as lost, again
        return merged(flat)

    @property
    def failing(self) -> list[Failure]:
        """Failures that are not stored yet."""
        return [*self.handed.failures, *(self.sent.failed if self.sent is not None else ())]

    @property
    def _coming(self) -> list[int]:
        """Flat ranges of what is in hand, or comes again."""
        return merged([*self.in_hand, *(at for one in self.retries for at in one[:2])])

    # -- What holds the main path up -----------------------------------------------------------

    @property
    def is_blocked(self) -> bool:
        """Whether what failed before has to come through first."""
        if 0 <= self.committed < self._opens_until and any(
            one.start < self._opens_until and self._is_inherited(one) for one in self.waiting()
        ):
            return True
        if self.retry_order == "continue":
            return False
        if self.retry_order == "key" and self.lines.waiting < MAX_DEFERRED:
            return self._lacks_keys
        return self._has_failure_out or not self._is_before_retries

    @property
    def _is_before_retries(self) -> bool:
        """Whether the main path has something older than all that comes again."""
        return not self.retries or self._is_before(self.retries[0].start)

    @property
    def _has_failure_out(self) -> bool:
        """Whether something that failed is on its way to the coordinator, or handed out again."""
        comes = self.reading is not None and self.reading.wanted
        return bool(comes or self.failing or self.handed.has_open_retry)

    # -- Moving on -----------------------------------------------------------------------------

    def _inherit(self, retries: list[Due], now_ms: int) -> None:
        """Take over what failed under an earlier owner."""
        is_due = retries and retries[0].start == self.committed and retries[0].due_ms <= now_ms
        self._inherited, self._opens_until = retries, retries[0].end if is_due else 0
        for one in retries:
            self.come_again(one)
        self._look_up_keys(retries)

    def _look_up_keys(self, retries: list[Due]) -> None:
        if self.retry_order == "key" and self.reading is not None:
            for one in retries:
                self._lacks_keys = True
                self.reading.want(Wanted(one.start, one.end, LOOK))

    def _follow_order(self) -> None:
        """SPA5."""
        order = self._settings().retry_order
        if not (self._was_block and order == "key"):
            self._was_block = order == "block" and not self.is_shared
        elif self.sent is None and self.handed.is_settled and not self._has_failure_out:
            self._was_block = False
            self._look_up_keys(self.retries)

    def come_again(self, due: Due) -> None:
        """Records failed, and are to be handed out once more, whatever was known of them before."""
        for one in self.lines.sort(due) if self.retry_order == "key" else (due,):
            if one.is_new and self.brings(one.start):
                self.stamp += 1  # it stood in line by a choice that was not handed out to its end
                continue
            first = bisect_right(self.retries, one.start, key=attrgetter("end"))
            last = bisect_left(self.retries, one.end, key=attrgetter("start"))
            self.retries[first:last] = [one]

    def due(self, now_ms: int) -> list[Due]:
        """What comes again, is due and has its turn."""
        self._follow_order()
        self._learn()
        self._dissolve_lines()
        if self._lacks_keys:
            return []
        if self.retry_order == "block":
            due = [one for one in self.retries[:1] if one.due_ms <= now_ms]
            return [] if not due or self._has_failure_out or self._is_before_retries else due
        due = [one for one in self.retries if one.due_ms <= now_ms]
        if self.retry_order == "key":
            # What the main path has not come to may have the same key.
            due = [one for one in due if not self._is_before(one.start)]
        return [one for one in due if self.lines.is_first(one.start)] if self.lines else due

    def is_lot(self, offset: int) -> bool:
        """Whether a record that comes again does so alone (`group.poison_isolation`, AL6)."""
        return offset < self.careful_until and offset not in self._harmless

    def _note_harmless(self, failed: Iterable[Failure]) -> None:
        """These verdicts are stored."""
        for one in failed if self.lot else ():
            if one.kind in {NACK, ACK_TIMEOUT}:
                self._harmless.update(at for at in range(one.start, one.end) if at in self.lot)

    def take_due(self, now_ms: int) -> list[Due]:
        """The same, to be read: each is told once. What is to be a lot stays."""
        due = [one for one in self.due(now_ms) if not self.is_lot(one.start)]
        if taken := set(due):
            self.retries = [one for one in self.retries if one not in taken]
        return due

    def read_alone(self, offset: int, now_ms: int) -> None:
        """Have one record of it read, if that is still due."""
        for one in self.due(now_ms):
            if one.start == offset and self.reading is not None:
                place = self.retries.index(one)
                self.retries[place : place + 1] = within([one], range(offset + 1, one.end))
                self.reading.want(Wanted(offset, offset + 1, one.attempt))

    def unread(self, waits: Callable[[int], bool]) -> None:
        """Ranges that were about to be read, and whose first offset `waits`, do so again."""
        for one in () if self.reading is None else self.reading.withdraw(waits):
            self.come_again(Due(*one, 0))
            self._held.wants_turn = True

    def next_due_ms(self, now_ms: int) -> int | None:
        """When the next of them becomes due; one that is already may wait for its turn."""
        return min((one.due_ms for one in self.retries if one.due_ms > now_ms), default=None)

    def _hasten(self, end: int, now_ms: int) -> None:
        """The ledger has no retries below `end` any more: nothing waits for their time."""
        count = bisect_left(self.retries, end, key=attrgetter("start"))
        self.retries[:count] = [
            one._replace(due_ms=min(one.due_ms, now_ms)) for one in self.retries[:count]
        ]

    def _keep_before(self, end: int) -> None:
        """Keep what waits and is not committed (SPA2); from `end` on the main path brings it."""
        kept = range(self.committed, end)
        self.retries = within(self.retries, kept)
        if self.reading is not None and not self.is_shared:
            self.reading.keep(kept)
        coming = self._coming
        for first in self.lines.keep(kept):
            if not holds(coming, first.start):
                self.come_again(first)

    def pass_gone(self) -> None:
        """What comes again and retention took waits no more, and nobody waits for it."""
        if self.reading is not None and self.reading.gone:
            gone, self.reading.gone = self.reading.gone, []
            self._release(gone)

    # -- Order by key --------------------------------------------------------------------------

    def note_failures(self) -> None:
        """Later records of the keys that failed wait for them."""
        for failure in self.handed.failures if self.retry_order == "key" else ():
            if failure.kind != REJECT:
                self.stamp += self.lines.fail(failure.start, failure.end)
        self._line_up()

    def _line_up(self, *, is_all: bool = False) -> None:
        """What was about to come again may have lost its turn to an older record (SPA1)."""
        if self.retry_order != "continue" and not self.is_shared:
            is_all |= self.retry_order == "block"
            self.unread(lambda at: is_all or self.lines.is_behind(at))

    def holds_up(self, records: Iterable[Record]) -> bool:
        """Whether a failure is in the way of any of these, which were taken out ahead."""
        if self.retry_order != "key" or self.is_blocked:
            return True
        topic, number = self.partition
        own = (one.offset for one in records if one.partition == number and one.topic == topic)
        return not all(map(self.lines.is_first, own))

    def take_overtaking(self) -> list[tuple[Block, int]]:
        """Take back what the application has in a list behind an older record that comes again."""
        again = (one.start for one in self.handed.failures if one.kind != REJECT)
        oldest = min(again, default=self.handed.end)
        is_key = self.retry_order == "key"
        return [
            (block, offset)
            for block, offset in self.handed.listed_behind(oldest)
            if not is_key or self.lines.is_behind(offset)
            if block.take(offset)
        ]

    def end_lines(self) -> int | None:
        """Long lines in which nothing has failed any more go back to the main path: that is faster.

        Returns where that is to go back to, if it has to.
        """
        if not self.lines or self.slot is None or self.is_sought:
            return None
        lines = [self.lines.new_from(one.start) for one in self.retries if one.is_new]
        at, careful = self.slot.position, range(self.careful_until)
        # Behind a crash the shortest too: here each record would be a lot of its own.
        lines = [
            one for one in lines if one and (one[0] in careful or is_worth_going_back(one, at))
        ]
        if not lines:
            return None
        in_hand = self.in_hand
        fresh = {at for one in lines if not any(holds(in_hand, at) for at in one) for at in one}
        self.lines.through(edge for at in fresh for edge in (at, at + 1))
        self.retries = [one for one in self.retries if one.start not in fresh]
        return self._bring_back(list(fresh))

    def _learn(self) -> None:
        """Once all keys of an earlier owner's failures are known, these come again in order."""
        if self._lacks_keys and self.reading is not None and not self.reading.is_looking:
            seen, self.reading.seen = self.reading.seen, []
            self.lines.note(seen)
            unsorted, self.retries, self._lacks_keys = self.retries, [], False
            for due in unsorted:
                self.come_again(due)

    def _dissolve_lines(self) -> None:
        """`retry_order` was altered: nobody waits for a key any more."""
        if self.lines and self.retry_order != "key":
            coming, waiting, self.lines = self._coming, list(self.lines.followers()), KeyLines()
            self.stamp += 1
            for due in waiting:
                if not holds(coming, due.start):
                    self.come_again(due)

    def _release(self, through: list[int]) -> None:
        """Flat ranges are through: who waited has its turn, unless it is out or being settled."""
        firsts = self.lines.through(through)
        out, gone = (self.in_hand if firsts else []), self.reading.gone_below if self.reading else 0
        for due in firsts:
            if due.start < gone or not holds(out, due.start):
                self.come_again(due)

    # -- Commits and the ledger --------------------------------------------------------------

    def check_commit(self, offset: int) -> None:
        """Raise FencedMember where a commit may be of the deleted topic of this name (PST2)."""
        if 0 < offset <= self.handed.past.deleted_end and offset > max(self._got, self.committed):
            raise FencedMember(
                f"{self.partition} was deleted and made again, and this member has not got its "
                f"new records below offset {offset}",
                hint="drop what was polled before, and poll; to pass the new ones, seek there",
            )

    def commit_row(self, offset: int, metadata: str = "") -> CommitPartition:
        """The application commits by name. Whether that goes back is decided here, and once."""
        goes_on = offset >= self.committed or (offset, self.committed) == self._named
        self.commits_to, self._stood_at = offset, NO_OFFSET
        return CommitPartition(
            self.partition.topic,
            *self.key,
            offset,
            metadata=metadata,
            only_forward=goes_on,
            read=self.handed.epochs.ends,
            read_before=self.handed.past.behind(offset, self._got),
        )

    @property
    def _got(self) -> int:
        """How far the application has evidently got under this grant, or has gone by a seek."""
        if self.slot is None:
            return 0
        unseen = self.handed.unseen(self._held.reached())
        end = self.slot.position if self._has_sought else self.handed.end
        return min([end, self.first_unseen(self.slot.position), *unseen])

    def on_committed(self, row: CommitPartition, ledger: LedgerView, now_ms: int) -> None:
        """That is stored; what is read goes on where it is."""
        # The answer to later verdicts may have been taken in first.
        if row.only_forward:
            ledger.committed = max(ledger.committed, self.committed)
        else:
            self._hasten(sys.maxsize, now_ms)
        has_sought = self._has_sought and self.slot is not None and row.offset <= self.slot.position
        if self._has_sought and not has_sought:
            # The seek made it forget these: the group would pass them, and they would seem lost.
            self._skip = merged([*self._skip, *ledger.settled, *ledger.parking])
        self.take_ledger(ledger, now_ms, went_on=row.only_forward)
        self._has_sought = has_sought
        self._named = row.offset, self.committed

    def take_ledger(self, ledger: LedgerView, now_ms: int, *, went_on: bool = False) -> None:
        """Know what became of the partition so far; `went_on`: by a commit of this member."""
        # A commit that went back leaves nothing above it; one that went on changed nothing there.
        has_rest = bool(ledger.settled or ledger.retries or ledger.careful_until)
        is_known = self.begun and (went_on or has_rest)
        sought_first = self.is_sought and not self.begun
        if ledger.committed < self.committed and self.slot is not None:
            self._left = range(ledger.committed, self.slot.position)
        self.committed, self.commits_to = ledger.committed, 0
        # What a commit by name passed has its verdict.
        self.handed.forget(0, ledger.committed)
        self.begun = ledger.committed != NO_OFFSET
        self.careful_until = ledger.careful_until
        self._held.be_careful(self.partition, self.is_careful)
        self.stamp += 1
        if is_known:
            self._keep_before(sys.maxsize)
            return
        self._keep_before(0 if self.slot is None else self.slot.position)
        if not self.is_shared:
            self._inherit([Due.of(one, now_ms) for one in ledger.retries], now_ms)
        waiting = [edge for one in ledger.retries for edge in (one.start, one.end)]
        self._skip = merged([*ledger.settled, *ledger.parking, *waiting])
        self._ledger_end = max(self._skip, default=0)
        self._has_sought = sought_first

    def end_care(self) -> None:
        """The coordinator has nothing of it handed out in lots any more."""
        self.careful_until, self.lot = 0, range(0)
        self._held.be_careful(self.partition, self.is_careful)
        self.stamp += 1

    @property
    def is_pinned(self) -> bool:
        """Whether a seek or a commit has left the oldest unsettled record behind the main path."""
        oldest = self.committed
        if oldest not in self._left or self.slot is None or oldest < self.slot.log_start:
            return False
        return not (self.is_sought or holds(self._coming, oldest))

    @property
    def is_behind(self) -> bool:
        """Whether there are more verdicts than one request takes: nothing adds to them then."""
        return self.sent is not None and self.sent.has_more

    @property
    def has_own_verdicts(self) -> bool:
        """Whether the application has given verdicts that are not stored."""
        is_acked = self.handed.acked or (self.sent is not None and self.sent.acked)
        return bool(is_acked) or any(one.kind in {NACK, REJECT} for one in self.failing)

    @property
    def is_refused(self) -> bool:
        """Whether it has verdicts that the coordinator did not take when they were last sent."""
        return self.most == 1 and not self.is_settled

    @property
    def is_settled(self) -> bool:
        """Whether every verdict is stored, and nothing is open."""
        return self.sent is None and self.handed.is_settled

    # -- The gate ----------------------------------------------------------------------------

    def choose(self, records: list[Record]) -> tuple[int, list[Record]]:
        """See `fetch_slot.Gate`."""
        first, last = records[0].offset, records[-1].offset
        skip = self._skip
        is_free = (not skip or skip[-1] <= first) and self.next_offset(first) == first
        if is_free and last < self.told_end and first >= self.careful_until and not self.lot:
            return len(records), self.lines.in_turn(records) if self.lines else records
        passed, chosen = 0, []
        keeps_all = bool(self.retries) and self.retry_order == "block"
        barrier = self.retries[0].start if keeps_all else last + 1
        for record in records:
            offset = record.offset
            if offset >= barrier:
                break
            if self.next_offset(offset) != offset:
                passed += 1
                continue
            is_let = offset in self.lot if self.lot else offset >= self.careful_until
            if offset >= self.told_end or not is_let:
                break
            chosen.append(record)
            passed += 1
        if not passed:
            self.shut()
        return passed, self.lines.in_turn(chosen) if self.lines else chosen

    def hand(self, records: list[Record], spoiled: list[tuple[Record, str]]) -> None:
        """See `fetch_slot.Gate`."""
        self._held.hand(self.handed, records)
        self._stood_at = NO_OFFSET
        self._follow_order()
        if self.retry_order == "key":
            self.lines.note(records)
        for record, why in spoiled:
            self._held.spoil(record, why)

    def tell(self, record: Record) -> None:
        """See `fetch_slot.Gate`."""
        self.hand([record], [])
        self.handed.tell_spoiled()

    def bring_again(self, back: list[tuple[Block, int]]) -> int | None:
        """Records were taken back; returns where the main path is to go back to, if it has to."""
        fresh: list[int] = []
        # Since it was taken back, a retry may have got its turn anew, or been committed by name.
        passed = -1, min(self._named[0], self.committed)
        known = [] if self.is_shared else merged([*passed, *self._coming])
        for block, offset in () if self.is_revoked else reversed(back):
            if self.is_sought and not block.of_ranges:
                # The place of the main path is the seek's until that is through (MPA2).
                self.come_again(Due(offset, offset + 1, block.attempt, 0))
            elif not block.of_ranges or self.reading is None:
                fresh.append(offset)
            elif not holds(known, offset):
                self.reading.want_again(Wanted(offset, offset + 1, block.attempt))
        self._line_up()
        return self._bring_back(fresh)

    def landed(self) -> None:
        """A seek has found its place: deliveries from there on are over, for they come anew."""
        if self.is_sought and self.slot is not None and self.slot.position != NO_OFFSET:
            for offset, attempt in self.handed.open_retries():
                if offset >= self.slot.position:
                    self.come_again(Due(offset, offset + 1, attempt, 0))
            self.handed.forget(self.slot.position, sys.maxsize)

    @property
    def beginning(self) -> int:
        """What the committed offset is to be, once the main path has its place.

        Of seeks in a row the last one counts, however far the others had got by then.
        """
        assert self.slot is not None, "its place is known"
        if not self.begun:
            return self.slot.position
        return min(self.slot.position, max(self.committed, self._stood_at))

    def begins_anew(self) -> bool:
        """Whether a seek has to move the committed offset, its place being known.

        What lies behind it is the group's work again: else a failure would count for nothing.
        """
        self.landed()
        is_stale = self.sent or self.handed.has_verdicts or self.look_ms == 0
        if self.is_sought and self.slot is not None and not is_stale:
            self.is_sought = self.beginning != self.committed
            if self.is_sought:
                self._stood_at = max(self._stood_at, self.committed)
            else:
                # The ledger stands: what has failed keeps its attempts, its time and its line.
                waiting = (edge for one in self.lines for edge in one[:2])
                self._skip = merged([*self._skip, *self._coming, *waiting])
                self._line_up(is_all=True)
            self._keep_before(self.slot.position if self.is_sought else sys.maxsize)
            self._left = range(self._left.start, self.slot.position)
            return self.is_sought
        return False

    def sought(self, unseen: Iterable[int] = ()) -> None:
        """The application goes elsewhere: it gets what lies there, settled or not.

        `unseen`: offsets that the main path had taken out for it.
        """
        here = 0 if self.slot is None else self.slot.position
        self._left = range(min([here, *unseen, *self._left[:1]]), sys.maxsize)
        self.is_sought = self._held.hurried = True
        self.stand()
        if holds(self._skip, self.committed):
            self.look_ms = 0  # a dead letter may have been written since: nobody tells of that
        self._skip.clear()
        self._has_sought = True

    def stand(self) -> None:
        """Neither path hands out anything, not even what it has chosen, until the next turn."""
        self.stamp += 1
        self.shut()
        if self.reading is not None:
            self.reading.shut()

    # -- Verdicts ----------------------------------------------------------------------------

    def request(
        self, *, tells: bool, alone: int = NO_OFFSET, now_ms: int = 0
    ) -> SettlePartition | None:
        """The verdicts to be sent now; None: none, and nothing to tell."""
        handed = self.handed
        reach = self._reach()
        if self.sent is None:
            is_due = reach > self.told_end or (self.look_ms is not None and self.look_ms <= now_ms)
            is_due |= handed.epochs.is_doubted
            if not (is_due or alone != NO_OFFSET or (tells and handed.has_verdicts)):
                return None
            self.sent = Round(merged(handed.acked), handed.failures)
            handed.acked, handed.failures = [], []
        elif self.sent.part is not None:
            return None
        self.told_end = max(self.told_end, reach)
        end = max(self.told_end, handed.end)
        handed.epochs.is_doubted = False
        return self.sent.send(self.key, end, alone, most=self.most, read=handed.epochs.ends)

    def on_lost(self) -> None:
        """What became of the verdicts on their way is not known: they are sent again."""
        if self.sent is not None:
            self.handed.acked = merged([*self.sent.acked, *self.handed.acked])
            self.handed.failures = [*self.sent.failed, *self.handed.failures]
            self.sent = None
            # It may not know how far this goes.
            self.told_end = min(self.told_end, self.handed.end)

    def on_stored(self, result: SettleResult, now_ms: int) -> None:
        """The part under way is stored; what failed of shared leases comes again by a lease."""
        assert self.sent is not None, "it was sent"
        part = self.sent.part
        self.most = min(2 * self.most, PORTION_BYTES)
        if self.sent.pass_part():
            self.sent = None
            self.rounds += 1
        self._note_lost(result.committed)
        self.committed = result.committed
        self.is_full = result.is_full
        self.look_ms = now_ms + LOOK_MS if result.is_full else None
        if not self.is_careful:
            # Retention may have taken the careful ones, and left some of them in the buffer.
            self.careful_until = 0
        self._held.be_careful(self.partition, self.is_careful)
        if self.slot is None or part is None:
            return
        self._note_harmless(part.failed)
        for retry in result.retries:
            self.come_again(Due.of(retry, now_ms))
        self._hasten(self.committed, now_ms)
        if self.retries and self.retry_order != "continue":
            self.look_ms = now_ms + LOOK_MS
        skip = merged([*self._skip, *result.parking])
        passed = min(self.committed, self.slot.position)  # after a seek these differ
        self._skip = skip[2 * (bisect_right(skip, passed) // 2) :]
        self._release([*part.acked, *ended(part.failed, result.retries)])
        if gone := [one for one in self.lines.firsts() if one.start < self.committed]:
            coming = self._coming
            self._release(
                [edge for one in gone if not holds(coming, one.start) for edge in one[:2]]
            )

    def end(self, ranges: Fetcher, why: str) -> None:
        """It is held no more; `ranges` has read what came again."""
        if self.has_own_verdicts:
            log.warning(
                "%s: records may come again despite their verdicts: %s", self.partition, why
            )
        elif self.handed.has_open and not self._held.is_over:
            text = "%s: records without a verdict come again, also if still at work here: %s"
            log.warning(text, self.partition, why)
        if self.reading is not None:
            self.reading.stop(ranges, self.partition)
        handed, ledger = self.handed, self._granted
        if handed.end and ledger is not None:
            read = [(epoch, min(end, handed.end)) for epoch, end in handed.epochs.ends]
            if ledger.log_epoch != NO_EPOCH:
                # Granted before the group went back, it began behind records that nobody has got.
                read.append((ledger.log_epoch, ledger.committed))
            handed.past.note_got(tuple(read), range(max(0, ledger.committed), self._got))

    def on_refused(self) -> None:
        """The verdicts on their way came too late; so does all that was handed out before."""
        self.sent = self.look_ms = None
        self.rounds += 1


def not_held(partition: TopicPartition, why: str | None, group_id: str) -> RinglogError:
    """What is said of a partition that is not held; `why` no more, None: it never was."""
    if why is not None:
        return FencedMember(
            f"{partition} is this member's no more: {why}",
            hint=f"drop its records, they come again; `ringlog group describe {group_id}` shows "
            "who has it",
        )
    return InvalidArgument(
        f"{partition} is not assigned to this member",
        hint="commit what is in `assignment`; `ringlog group reset` moves the others",
    )


def set_gate(holding: Holding, solo: Holding | None, *, stands: bool) -> bool:
    """Let through what may be handed out, and nothing else; returns whether that opened it.

    Args:
        holding: the partition.
        solo: the one whose lot has its turn, if any.
        stands: whether nothing of it is wanted.
    """
    slot = holding.slot
    if slot is None:
        return False
    offset, was_shut = holding.next_offset(slot.position), slot.is_shut
    slot.ahead_until = 0 if offset < holding.careful_until else sys.maxsize
    slot.paused = (
        stands
        or holding.is_revoked
        or holding.is_blocked
        or not holding.begun  # only its place is wanted: a gap that is met would move that
        or (holding.is_at_limit(offset) if solo is None else solo is not holding)
    )
    slot.is_shut = (
        slot.paused
        or holding.is_sought
        or slot.position >= holding.told_end
        or holding.is_behind
        or (offset < holding.careful_until if solo is None else offset not in holding.lot)
    )
    return was_shut and not slot.is_shut


def holds_side_path(holding: Holding, solo: Holding | None, *, stands: bool) -> bool:
    """Whether nothing is read of what comes again; the arguments are those of `set_gate`."""
    if stands or holding.is_revoked or holding.is_sought:
        return True
    # Keys are looked up beside another's lot: until they are known it could have none of its own.
    only_looks = holding.reading is not None and holding.reading.only_looks
    return solo is not None and solo is not holding and not only_looks
