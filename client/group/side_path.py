"""The side path through a partition that is held: what comes again, and what waits behind that.

Owns where such a record is, and when it moves on; it is a base of `Holding` and nothing of its own.
Must not know requests, or other partitions.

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
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter

from ringlog.client.group.flat import holds, merged
from ringlog.client.group.handed import Block, Handed
from ringlog.client.group.held import Held
from ringlog.client.group.key_lines import Due, KeyLines, is_worth_going_back, within
from ringlog.client.group.main_path import MainPath
from ringlog.client.group.ranges import LOOK, Reading, Wanted
from ringlog.client.group.round import Round
from ringlog.client.group_messages import ACK_TIMEOUT, NACK, REJECT, Failure, GroupSettings
from ringlog.client.record import Record

MAX_DEFERRED = 10_000
"""Records that wait for one of the same key, at which nothing more of a partition is read."""


class SidePath(MainPath):
    """See the module."""

    def __init__(self, handed: Handed, held: Held, settings: Callable[[], GroupSettings]) -> None:
        super().__init__(handed)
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
        self._lacks_keys = False
        """`retry_order` key: whether those of an earlier owner's failures are being looked up."""
        self._was_block = False
        """SPA5."""
        self._inherited: list[Due] = []
        """What had failed when this owner began; ascending offsets."""
        self._opens_until = 0
        """End of what it has to begin with (SPA3)."""
        self._harmless: set[int] = set()
        """Careful records that have failed in a lot, and not killed this process."""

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
        """Whether a record that comes again does so alone (`client.group.alone`, AL6)."""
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
