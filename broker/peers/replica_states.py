"""Who holds what: the rows that this broker and the others have announced, and looking them up.

Owns the table and its digests. Must not know how rows travel (`broker.peers.gossip`) or who is
connected.

A row says what one broker holds of one partition. Its digest is a 64-bit hash; the digest of a
broker's rows is the XOR of theirs, so one change costs one step, in any order.

Invariants:
    HD1 `digest` of a broker equals that of its rows computed anew, whatever changes came before.
    HD2 One broker has at most one row of a partition, and only its own announcements change it.
    HD3 `replace` shows the old rows or the new ones, never a part of either.
    HD4 The hash covers the fields named in `row_hash` and no others, so that brokers of several
        versions agree: a field added later stays outside of it while it has its default. Sizes
        stay outside always: one that was lost is made good by the next.
    HD5 While `version` is the same, so is everything that `rows_of` shows.

Source: set digests by XOR as in Merkle-free anti-entropy; the design's "leaders announce
(partition, epoch, leader), in full on connect, by digest every 5 s".
"""

import enum
import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, NamedTuple

import msgspec

from ringlog.client.errors import ErrorInfo

MAX_TEXT = 300
"""Characters of an error's cause, and of its hint, that are announced."""

WHOLE_TOPIC = -1
"""Partition number of a row about all partitions of a topic."""

MAX_INT = 2**63 - 1

Uuid = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
PartitionNumber = Annotated[int, msgspec.Meta(ge=WHOLE_TOPIC, le=2**31 - 1)]

STEP_BITS = 16
"""What is less than 64 KiB counts as that in a size that is announced."""

Key = tuple[bytes, int]
"""(topic UUID, partition): what a row is about."""


class HoldingState(enum.IntEnum):
    """What a broker holds of a partition. Numbers are never reused."""

    LEADING = 0
    """Serves it as leader, in the row's leader epoch, but for what the row's error says."""
    READY = 1
    """Its directory is durable; the partition is still being created."""
    FAILED = 2
    """It could not be created; the row has the error."""
    DOWN = 3
    """Held but not served, because of the row's error."""
    GONE = 4
    """All directories of the topic are put aside (partition `WHOLE_TOPIC`)."""
    FOLLOWING = 5
    """A replica of it is open and does not lead; an error says why it helps nobody to."""


MADE = frozenset({HoldingState.READY, HoldingState.LEADING, HoldingState.FOLLOWING})
"""States that say that the directory of a replica is durable."""


class MembersNews(msgspec.Struct, array_like=True, frozen=True):
    """What a leader says of its group while that is not what the registry's assignment names."""

    generation: Annotated[int, msgspec.Meta(ge=0, le=MAX_INT)]
    """Of the assignment that it goes by."""
    percent: Annotated[int, msgspec.Meta(ge=0, le=100)]
    """How much of the log the last of the new replicas holds."""
    replicas: tuple[int, ...] = ()
    """Once all is committed: the brokers of the members, as the assignment wants them."""
    directories: tuple[str, ...] = ()
    """Their data directories, in the same order."""
    missing: tuple[int, ...] = ()
    """Brokers that the next step needs, and that the leader cannot reach."""
    is_still: bool = False
    """Whether the new replicas have come no nearer to the end for a while."""


class Holding(msgspec.Struct, array_like=True, frozen=True):
    """One row."""

    topic_uuid: Uuid
    partition: PartitionNumber
    state: HoldingState
    leader_epoch: Annotated[int, msgspec.Meta(ge=-1, le=MAX_INT)] = -1
    """-1: does not lead."""
    error: ErrorInfo | None = None
    news: MembersNews | None = None
    """Of a leader."""
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=MAX_INT)] = 0
    """Of a leader: its log, `rounded_up`."""
    is_being_filled: bool = False
    """Of a follower: it lost its log, and does not hold all of it again yet."""

    @property
    def key(self) -> Key:
        """What it is about."""
        return self.topic_uuid, self.partition


class Leader(NamedTuple):
    """A broker that says it leads, and since which epoch."""

    broker_id: int
    leader_epoch: int


def rounded_down(size_bytes: int) -> int:
    """At most an eighth less, so that what changes all the time is announced seldom."""
    step_bits = max(STEP_BITS, size_bytes.bit_length() - 4)
    return size_bytes >> step_bits << step_bits


def rounded_up(size_bytes: int) -> int:
    """At most an eighth more, or up to the next 64 KiB."""
    down = rounded_down(size_bytes)
    if down == size_bytes:
        return size_bytes
    return down + (1 << max(STEP_BITS, size_bytes.bit_length() - 4))


def announced(row: Holding) -> Holding:
    """The row as it is told to others: without redirects, texts cut at `MAX_TEXT`."""
    error = row.error
    if error is None:
        return row
    told = ErrorInfo(error.code, _told(error.cause), _told(error.hint))
    return msgspec.structs.replace(row, error=told)


def _told(text: str) -> str:
    # The name of a file may have bytes that are no UTF-8, and no encoder takes those.
    return text.encode("utf-8", "backslashreplace").decode("utf-8")[:MAX_TEXT]


def row_hash(row: Holding) -> int:
    """64-bit hash of a row, the same in every process (HD4)."""
    error = row.error
    told = None if error is None else (error.code, error.cause, error.hint)
    fields = [row.topic_uuid, row.partition, int(row.state), row.leader_epoch, told]
    if row.news is not None:
        fields.append(row.news)
    if row.is_being_filled:
        fields.append(True)
    digest = hashlib.blake2b(msgspec.msgpack.encode(fields), digest_size=8).digest()
    return int.from_bytes(digest, "little")


class RowSet:
    """The rows of one broker and their digest."""

    __slots__ = ("digest", "rows")

    def __init__(self, rows: Iterable[Holding] = ()) -> None:
        self.rows: dict[Key, Holding] = {}
        self.digest = 0
        for row in rows:
            self.put(row)

    def __len__(self) -> int:
        """Number of rows."""
        return len(self.rows)

    def put(self, row: Holding) -> bool:
        """Set the row of a partition; False: it was so already."""
        before = self.rows.get(row.key)
        if before == row:
            return False
        if before is not None:
            self.digest ^= row_hash(before)
        self.rows[row.key] = row
        self.digest ^= row_hash(row)
        return True

    def drop(self, key: Key) -> bool:
        """Forget the row of a partition; False: there was none."""
        before = self.rows.pop(key, None)
        if before is None:
            return False
        self.digest ^= row_hash(before)
        return True


class Holdings:
    """Rows of all brokers, by broker and by topic."""

    def __init__(self) -> None:
        self._sets: dict[int, RowSet] = {}
        self._topics: dict[bytes, dict[int, dict[int, Holding]]] = {}
        self._news: dict[Key, set[int]] = {}
        self.version = 0
        """Grows with each change of a row (HD5)."""

    def put(self, broker_id: int, row: Holding) -> bool:
        """Set a broker's row; False: it was so already."""
        if not self._sets.setdefault(broker_id, RowSet()).put(row):
            return False
        self._index(broker_id, row)
        return True

    def drop(self, broker_id: int, key: Key) -> bool:
        """Forget a broker's row; False: it had none."""
        rows = self._sets.get(broker_id)
        if rows is None or not rows.drop(key):
            return False
        self._unindex(broker_id, key)
        return True

    def replace(self, broker_id: int, rows: RowSet) -> bool:
        """Put `rows` in the place of all rows of a broker; False: they are the same (HD3).

        The set is kept, not copied.
        """
        before = self.of(broker_id)
        self._sets[broker_id] = rows
        changed = False
        for key in before.rows.keys() - rows.rows.keys():
            self._unindex(broker_id, key)
            changed = True
        for key, row in rows.rows.items():
            if before.rows.get(key) != row:
                self._index(broker_id, row)
                changed = True
        return changed

    def forget(self, broker_id: int) -> bool:
        """Drop all rows of a broker; False: it had none."""
        changed = self.replace(broker_id, RowSet())
        del self._sets[broker_id]
        return changed

    def of(self, broker_id: int) -> RowSet:
        """All rows of a broker; to read."""
        rows = self._sets.get(broker_id)
        return RowSet() if rows is None else rows

    def rows_of(self, topic_uuid: bytes) -> Mapping[int, Mapping[int, Holding]]:
        """Partition -> broker id -> row. A live view: make no change while going through it."""
        return self._topics.get(topic_uuid, {})

    def news(self) -> Collection[Key]:
        """Partitions of which somebody has news of members."""
        return self._news.keys()

    def leader_of(self, topic_uuid: bytes, partition: int) -> Leader | None:
        """Who leads in the highest epoch announced (of equals the lowest id); None: nobody says."""
        found: Leader | None = None
        for broker_id, row in self.rows_of(topic_uuid).get(partition, {}).items():
            if row.state is not HoldingState.LEADING:
                continue
            if found is None or (row.leader_epoch, -broker_id) > (
                found.leader_epoch,
                -found.broker_id,
            ):
                found = Leader(broker_id, row.leader_epoch)
        return found

    def _index(self, broker_id: int, row: Holding) -> None:
        self.version += 1
        partitions = self._topics.setdefault(row.topic_uuid, {})
        partitions.setdefault(row.partition, {})[broker_id] = row
        if row.news is not None:
            self._news.setdefault(row.key, set()).add(broker_id)
        else:
            self._forget_news(broker_id, row.key)

    def _unindex(self, broker_id: int, key: Key) -> None:
        self.version += 1
        self._forget_news(broker_id, key)
        topic_uuid, partition = key
        partitions = self._topics[topic_uuid]
        del partitions[partition][broker_id]
        if not partitions[partition]:
            del partitions[partition]
            if not partitions:
                del self._topics[topic_uuid]

    def _forget_news(self, broker_id: int, key: Key) -> None:
        brokers = self._news.get(key)
        if brokers is not None:
            brokers.discard(broker_id)
            if not brokers:
                del self._news[key]
