"""Per-key queues that implement `retry_order="key"` for one partition.

A key has a queue only after one of its records has failed. The head of the queue is in flight or
waiting for its retry. Later records wait for it, whether they have also failed or have never been
delivered. Older records that have not failed pass it, and are not queued.

No record is delivered while an older record with the same key has failed and is unfinished. Once
the head is a record that has not failed, the queue drains in one of two ways:

- A *window* of such records is read by the range reader. They stay in the queue until they are
  finished, so a further failure costs only that window, and the rest is not read again.
- When the windows have got far enough to pay for it, the rest of the queue *dissolves*: its records
  return to first delivery, which is much faster. While workers retry in place, it does so at once.

Only a batch handler gets a key's due retries together with their head. Guarded by the consumer's
lock.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice, takewhile
from operator import attrgetter
from typing import NamedTuple

from ringlog.client.group.offset_ranges import holds
from ringlog.client.protocol.groups import Retry
from ringlog.client.record import Record

MIN_WINDOW = 16
FIRST_WINDOW = 32
MAX_WINDOW_RANGES = 256
"""Each range becomes a block, and finding a record takes a search of the blocks."""
DISSOLVE_AFTER = 8
"""A queue dissolves when one part in so many of its length has passed without a failure."""
RECORDS_PER_TICK = 10_000
"""The number of records that can be read and skipped within one acknowledgement interval."""

_start = attrgetter("start")


class Redelivery(NamedTuple):
    """A range of offsets [start, end) to deliver with the given attempt number."""

    start: int
    end: int
    attempt: int
    due_ms: int = 0
    has_waited: bool = False
    """Set for the range reader if the last failure has used no attempt."""

    @classmethod
    def of(cls, retry: Retry, now_ms: int) -> Redelivery:
        """Convert a retry from the coordinator, whose wait is relative to `now_ms`."""
        return cls(retry.start, retry.end, retry.attempt, now_ms + retry.wait_ms)

    @property
    def is_new(self) -> bool:
        """Whether the record waits only for its key, with no retry scheduled by the coordinator."""
        return self.attempt == 1 and self.due_ms == 0


def is_worth_rewinding(queue: list[int], position: int) -> bool:
    """Return True if rewinding to a queue's first offset costs little for each of its records."""
    return position - queue[0] <= len(queue) * RECORDS_PER_TICK


def within(dues: Iterable[Redelivery], offsets: range) -> list[Redelivery]:
    """Return the parts of these redeliveries that lie within `offsets`."""
    cut = ((one, max(one.start, offsets.start), min(one.end, offsets.stop)) for one in dues)
    return [one._replace(start=start, end=end) for one, start, end in cut if start < end]


@dataclass(slots=True)
class _Progress:
    """How the records of a queue have fared."""

    passed: int = 0
    """How many have finished since the latest failure."""
    window: int = FIRST_WINDOW
    """The least size of the next window: the distance between the last two failures."""
    window_end: int = 0
    """No queued record below this offset has failed."""
    given_up: int = 0
    """How many in a row have used all their attempts."""


class KeyQueues:
    """The queues of one partition, indexed by the raw bytes of the record key."""

    def __init__(self, key_at: dict[int, object] | None = None) -> None:
        """`key_at` is where the partition's deliveries note the keys of records that fail."""
        self.waiting = 0
        """The number of queued records, not counting the heads."""
        self.dissolved: dict[int, object] = {}
        """The keys of records that have returned from a queue to first delivery, by offset."""
        self.retries_in_place = False
        """Whether a worker has retried the latest failure itself. Such ones start no queue."""
        self._key_at = {} if key_at is None else key_at
        """The keys of failed and queued records, by offset."""
        self._progress: dict[object, _Progress] = {}
        self._queues: dict[object, list[Redelivery]] = {}

    def __bool__(self) -> bool:
        """Return True if any key has a queue."""
        return bool(self._queues)

    def __iter__(self) -> Iterator[Redelivery]:
        """Iterate over all queued records, including the heads."""
        return (one for queue in self._queues.values() for one in queue)

    def followers(self) -> Iterator[Redelivery]:
        """Iterate over the queued records that are not at the head of their queue."""
        return (one for queue in self._queues.values() for one in queue[1:])

    def behind(self, head: int) -> Iterator[Redelivery]:
        """Iterate over the records that wait for the head at this offset, in order."""
        return islice(self._queues.get(self._key_at.get(head), []), 1, None)

    def open_window(self, head: int, is_ready: Callable[[Redelivery], bool]) -> list[Redelivery]:
        """Return the ranges that may follow a head, if none of them has failed."""
        if (progress := self._progress.get(self._key_at.get(head))) is None:
            return []
        ranges: list[Redelivery] = []
        for one in islice(self.behind(head), _window_size(progress) - 1):
            if len(ranges) == MAX_WINDOW_RANGES or not (one.is_new and is_ready(one)):
                break
            if ranges and ranges[-1].end == one.start:
                ranges[-1] = Redelivery(ranges[-1].start, one.end, 1)
            else:
                ranges.append(one)
        progress.window_end = ranges[-1].end if ranges else 0
        return ranges

    def is_in_window(self, offset: int) -> bool:
        """Return True for a queued record that has been released, and waits for no failed one."""
        progress = self._progress.get(self._key_at.get(offset))
        return progress is not None and offset < progress.window_end

    def has_outgrown_windows(self, head: int) -> bool:
        """Return True if the queue with this head should dissolve."""
        if self.retries_in_place:
            return True  # even a short one, or new records would keep joining it
        key = self._key_at.get(head)
        if (progress := self._progress.get(key)) is None or progress.passed < MIN_WINDOW:
            return False
        length = len(self._queues[key])
        window = min(_window_size(progress), MAX_WINDOW_RANGES)
        return window < length <= DISSOLVE_AFTER * progress.passed

    def given_up(self, key: object) -> int:
        """Return how many records in a row of this key's queue have used all their attempts."""
        return self._progress[key].given_up if key in self._progress else 0

    def note_keys(self, records: Iterable[Record]) -> None:
        """Remember the keys of records that have failed under an earlier owner."""
        self._key_at.update((one.offset, one.key) for one in records if one.key is not None)

    def admit(self, records: Iterable[Record]) -> list[Record]:
        """Return the new records that can be delivered now, and queue the others.

        A record that is older than its key's whole queue waits for nothing. The head cannot pass
        it, because no redelivery is due before the fetch position has reached it.
        """
        chosen = []
        for record in records:
            key, offset = record.key, record.offset
            if key in self._queues and self._queues[key][0].start <= offset:
                self._key_at[offset] = key
                self._enqueue(key, Redelivery(offset, offset + 1, 1))
                if not self.is_first(offset):
                    continue
            chosen.append(record)
        return chosen

    def fail(self, start: int, end: int) -> bool:
        """Queue the failed offsets [start, end). Return True if any was not queued before."""
        is_new = self.retries_in_place = False
        for offset in range(start, end):
            if (key := self._key_at.get(offset)) is None:
                continue
            if self._index(key, offset) is None:
                is_new = True
                self._enqueue(key, Redelivery(offset, offset + 1, 1))
            progress = self._progress[key]
            if progress.passed:
                progress.window = max(MIN_WINDOW, progress.passed + 1)
            progress.passed = progress.window_end = 0
        return is_new

    def add_redelivery(self, due: Redelivery) -> Iterator[Redelivery]:
        """Add a redelivery to its key queues, and yield the parts that need not wait."""
        free = due.start
        for offset in range(due.start, due.end):
            key = self._key_at.get(offset)
            if key is None:
                continue
            if free < offset:
                yield due._replace(start=free, end=offset)
            free = offset + 1
            one = due._replace(start=offset, end=free)
            self._enqueue(key, one)
            if self._queues[key][0] == one:
                yield one
        if free < due.end:
            yield due._replace(start=free)

    def is_first(self, offset: int) -> bool:
        """Return True if the record is at the head of its queue, or its key has no queue."""
        key = self._key_at.get(offset)
        return key is None or key not in self._queues or self._queues[key][0].start == offset

    def must_wait(self, offset: int, key: object = None) -> bool:
        """Return True if the record must wait for an older failed record with the same key.

        `key` is needed unless the record has failed or is queued.
        """
        key = self._key_at.get(offset) if key is None else key
        queue = self._queues.get(key)
        if queue is None or offset <= queue[0].start:
            return False
        return offset >= self._progress[key].window_end

    def finish(self, flat: Iterable[int], given_up: list[int] | None = None) -> list[Redelivery]:
        """Remove the finished flat ranges, and return the records that became queue heads.

        `given_up` has those of the ranges that were not acked.
        """
        if not self._key_at:
            return []
        edges = iter(flat)
        moved: dict[object, None] = {}
        for start, end in zip(edges, edges, strict=True):
            offsets: Iterable[int] = range(start, end)
            if end - start > len(self._key_at):  # a gap can span millions of offsets
                offsets = sorted(at for at in self._key_at if start <= at < end)
            for offset in offsets:
                key = self._key_at.pop(offset, None)
                place = None if key is None else self._index(key, offset)
                if place is not None:
                    progress = self._progress[key]
                    progress.passed += 1
                    if not (given_up and holds(given_up, offset)):
                        progress.given_up = 0
                    elif self._queues[key][place].attempt > 1:
                        progress.given_up += 1
                    self._remove(key, place)
                    if place == 0:
                        moved[key] = None
        return [self._queues[key][0] for key in moved if key in self._queues]

    def keep(self, offsets: range) -> list[Redelivery]:
        """Remove the queued records outside `offsets`, and return the head of each queue."""
        queues = ((key, within(queue, offsets)) for key, queue in self._queues.items())
        self._queues = {key: queue for key, queue in queues if queue}
        self._progress = {key: self._progress[key] for key in self._queues}
        for at in [at for at in self._key_at if at < offsets.start]:
            del self._key_at[at]
        self.waiting = sum(len(queue) - 1 for queue in self._queues.values())
        return self.heads()

    def heads(self) -> list[Redelivery]:
        """Return the head of each queue."""
        return [queue[0] for queue in self._queues.values()]

    def unfailed_from(self, head: int) -> list[int]:
        """Return the offsets of the queue with this head, up to its first failed record."""
        queue = self._queues.get(self._key_at.get(head), [])
        if not queue or queue[0].start != head:
            return []
        return [one.start for one in takewhile(attrgetter("is_new"), queue)]

    def note_dissolved(self, offsets: Iterable[int]) -> None:
        """Remember the keys of queued records that are about to return to first delivery."""
        self.dissolved.update((at, self._key_at[at]) for at in offsets)

    def keep_dissolved(self, is_undelivered: Callable[[int], bool]) -> None:
        """Forget the dissolved records that the application has received."""
        self.dissolved = {at: key for at, key in self.dissolved.items() if is_undelivered(at)}

    def take_dissolved(self, end: int) -> Iterator[Redelivery]:
        """Yield the dissolved records below `end`, ready for `add_redelivery`."""
        for offset in sorted(at for at in self.dissolved if at < end):
            self._key_at[offset] = self.dissolved.pop(offset)
            yield Redelivery(offset, offset + 1, 1)

    def _index(self, key: object, offset: int) -> int | None:
        queue = self._queues.get(key, ())
        place = bisect_left(queue, offset, key=_start)
        return place if place < len(queue) and queue[place].start == offset else None

    def _remove(self, key: object, place: int) -> None:
        queue = self._queues[key]
        del queue[place]
        if queue:
            self.waiting -= 1
        else:
            del self._queues[key], self._progress[key]

    def _enqueue(self, key: object, due: Redelivery) -> None:
        if (queue := self._queues.get(key)) is None:
            queue = self._queues[key] = []
            self._progress[key] = _Progress()
        if not due.is_new:
            self._progress[key].window_end = 0
        place = bisect_left(queue, due.start, key=_start)
        if place < len(queue) and queue[place].start == due.start:
            queue[place] = due
            return
        self.waiting += bool(queue)
        queue.insert(place, due)


def _window_size(progress: _Progress) -> int:
    """While every record of a key fails, a window would only be taken back."""
    return 1 if progress.given_up > 1 else max(progress.window, 2 * progress.passed)
