"""The objects of a backup. Field names and orders are a stored format.

    <cluster id>/checkpoints/<number>          what can be restored, and from which packs
    <cluster id>/spares/<number>               a second copy of that checkpoint
    <cluster id>/shared                        a note that two clusters with this id need the store
    <cluster id>/topics/<UUID>/<span>-<index>  a pack: record batches of one topic
    <cluster id>/history/<UUID>-<id>/          the history of a tiered topic:
        packs/<span>-<index>                   its packs
        catalogues/<number>[-spare]            a `Copy` that lists them
    <cluster id>/history/retired/              notes of ended histories (`history_expiry.py`)

A pack whose name has `-page` in it is a page of a long list of spans (`span_tree.py`).

Each object begins with `RLBK`, the format, and a CRC-32C of its key and the rest. In a checkpoint
the rest is compressed MessagePack. `archive/packs.py` describes the rest of a pack.

Format 2 adds tails. Only a checkpoint that has one is written in it. Format 3 is for a checkpoint
with an ACL for `purge` or `redrive`. Format 4 is for a catalogue, and for a checkpoint that has
one. Format 5 is for a page, and for a catalogue or a checkpoint that lists one.
"""

import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import chain

import msgspec
from crc32c import crc32c

from ringlog.client.protocol.mirror import GroupProgress, is_being_restored
from ringlog.client.protocol.offset_gaps import count_records, gaps_in
from ringlog.registry.access import DEAD_LETTER_OPERATIONS, AccessState
from ringlog.storage.errors import DamagedState, StorageError
from ringlog.storage.state.transaction_state import TransactionState
from ringlog.storage.types import Buffer

FIRST_FORMAT = 1
TAILS_FORMAT = 2
RIGHTS_FORMAT = 3
HISTORY_FORMAT = 4
FORMAT = 5
PAGE_MARK = "-page"
_MAGIC = b"RLBK"
_HEADER = struct.Struct(">4sHI")
HEADER_BYTES = _HEADER.size

SKIP_HINT = "ringlog restore --skip-damaged restores all that is intact, and lists what is missing"


class Share(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a span of a history has of one partition."""

    begin: int
    size_bytes: int
    first_ms: int
    """The lowest timestamp of its records."""
    last_ms: int

    def followed_by(self, later: Share) -> Share:
        """Return the total of this share and a later one."""
        return Share(
            begin=self.begin,
            size_bytes=self.size_bytes + later.size_bytes,
            first_ms=min(self.first_ms, later.first_ms),
            last_ms=max(self.last_ms, later.last_ms),
        )


class Page(msgspec.Struct, frozen=True, array_like=True):
    """What a page's entry has in addition to the totals of its spans."""

    height: int
    """1 if it lists only spans. Always above that of the pages that it lists."""
    lowest: str
    """The lowest name of a span below it."""
    highest: str


class Span(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive packs of a topic, which one process wrote. They expire together."""

    name: str
    """The number of the first checkpoint or catalogue that could list it, and a random part."""
    began_ms: int
    packs: int = 0
    size_bytes: int = 0
    ends: dict[int, int] = {}
    """For each partition that has batches in it, the offset after the last one."""
    history: int = 0
    """The id of the history that it belongs to, or 0. The fields below are only for those."""
    stored_ms: int = 0
    """When it last got new records, as a `Checkpoint.steady_ms`."""
    shares: dict[int, Share] = {}
    page: Page | None = None
    """Set if this is the entry of a page, which has shares also outside a history."""

    @property
    def number(self) -> int:
        """The first checkpoint or catalogue that could list it."""
        return int(self.name.partition("-")[0])


class Branch(msgspec.Struct, frozen=True, array_like=True):
    """Catalogues with consecutive numbers from one writer, each made from the one before it."""

    writer: str
    generation: str
    first: int
    last: int


class PartitionCopy(msgspec.Struct, frozen=True, array_like=True):
    """The offsets of a partition that a copy holds."""

    start: int = 0
    end: int = 0
    mark: int = 0
    """Identifies the last batch that has records, or is 0."""
    horizon: int = 0
    """The copy needs no tombstone below this offset: it has them, or began after their removal."""
    gap: int = 0
    """The number of offsets between that batch and `end`."""
    deleted_ms: int = -1
    """The newest timestamp below `start`, or -1 if it is not known."""


class Copy(msgspec.Struct, frozen=True):
    """The packs that hold a topic. A copy grows until it is replaced by a new generation."""

    generation: str
    began_ms: int
    partitions: tuple[PartitionCopy, ...] = ()
    spans: tuple[Span, ...] = ()
    first_bytes: int = 0
    """Its size when it was first complete."""
    complete_ms: int = 0
    """It has every record that was acknowledged before this time."""
    compacted: int = 0
    """If the topic's compaction ended before the copy began, the sum of its compacted offsets."""
    history: int = 0
    """The id of the history that this is, or 0. The fields below are only for those."""
    catalogue: int = 0
    """The number of the catalogue that this is, or that it continues."""
    is_only_copy: bool = False
    """Whether leaders may have deleted local segments because of it."""
    lineage: tuple[Branch, ...] = ()
    """The latest catalogues that led to it, and itself. A stored one may lack this and the rest."""
    fork: int = 0
    """The last of those that was not made from the number before it."""
    placeholders: dict[str, tuple[int, str]] = {}
    """The spans that stand in for those of a lost catalogue, with its number and checksum."""
    earlier_sources: dict[str, tuple[tuple[int, str], ...]] = {}
    """What those waited for before the store went back again."""

    def sources_of(self, span_name: str) -> tuple[tuple[int, str], ...]:
        """Return the lost catalogues that can each fill a placeholder, the newest first."""
        if span_name not in self.placeholders:
            return ()
        return (self.placeholders[span_name], *self.earlier_sources.get(span_name, ()))

    @property
    def first_checkpoint(self) -> int:
        """The number of the first checkpoint that could list it."""
        return int(self.generation.partition("-")[0])

    @property
    def size_bytes(self) -> int:
        """The size of all packs."""
        return sum(span.size_bytes for span in self.spans)


class Tail(msgspec.Struct, frozen=True):
    """The batches that follow a copy and were behind open transactions, as the log stores them."""

    span: Span
    outcomes: dict[int, TransactionState]
    """For each partition, the transactions to leave out: those that were aborted or still open."""


class TopicBackup(msgspec.Struct, frozen=True):
    """A topic's settings and records."""

    name: str
    topic_uuid: bytes
    replication_factor: int
    """0 on a standalone broker, or if the topic leaves it to the cluster."""
    config: dict[str, str]
    done: Copy | None = None
    """The copy to restore."""
    building: Copy | None = None
    """An unfinished upload, which the next round continues."""
    tail: Tail | None = None
    """Restored after `done`."""

    @property
    def spans(self) -> tuple[Span, ...]:
        """The spans and pages to restore, in order."""
        spans = self.done.spans if self.done else ()
        return (*spans, self.tail.span) if self.tail else spans

    @property
    def ends(self) -> list[int]:
        """The end offset of each partition after a restore."""
        later = self.tail.span.ends if self.tail else {}
        partitions = self.done.partitions if self.done else ()
        return [later.get(number, one.end) for number, one in enumerate(partitions)]

    @property
    def offsets(self) -> int:
        """The number of offsets to restore. Compaction and transactions leave some empty."""
        gaps = gaps_in(self.config)
        rows = zip(self.done.partitions if self.done else (), self.ends, strict=False)
        return sum(
            count_records(gaps.get(number, ()), row.start, end)
            for number, (row, end) in enumerate(rows)
        )

    @property
    def is_being_restored(self) -> bool:
        """Whether this is only the partial result of a restore into the backed-up cluster."""
        return is_being_restored(self.config)

    def with_history_so_far(self) -> TopicBackup:
        """Make an unfinished history the copy to restore, unless that would restore less.

        Leaders delete segments that such a history has, so it can be their only copy.
        """
        new, old = self.building, self.done
        if new is None or not new.history:
            return self
        is_behind = any(one.end < end for one, end in zip(new.partitions, self.ends, strict=False))
        if old is not None and old.history == new.history:
            # Any other difference is a loss that was accepted, or the records of another cluster.
            is_behind &= (old.generation, old.fork) == (new.generation, new.fork)
        if is_behind or not new.partitions:
            return self
        return msgspec.structs.replace(self, done=new, building=None, tail=None)


class Checkpoint(msgspec.Struct, frozen=True):
    """A restorable state. No group in it is ahead of its topics or their dead letters."""

    number: int = 0
    time_ms: int = 0
    complete_ms: int = 0
    """It has everything that was acknowledged before this time. `time_ms` if nothing failed."""
    topics: tuple[TopicBackup, ...] = ()
    groups: tuple[GroupProgress, ...] = ()
    access: AccessState = msgspec.field(default_factory=AccessState)
    problems: tuple[str, ...] = ()
    """Why some parts are older than `time_ms`, or missing."""
    writer: str = ""
    """The id of the controller that wrote it. Empty in the first checkpoints of format 1."""
    interval_ms: int = 0
    earlier: int | None = None
    """The last checkpoint with a topic that its successor lacks, 0 if none, or None if unknown.

    Following these links finds each deleted topic without reading every checkpoint.
    """
    is_of_standby: bool = False
    """A mirror copies each partition on its own, so a standby can have part of a transaction."""
    has_spare: bool = False
    """Whether its writer stores a second copy of it."""
    skew_ms: int = 0
    """How far `time_ms` is ahead of `steady_ms`."""
    rising_from: int = 0
    """The first checkpoint since the clock last went back. `time_ms` rises from that one on."""
    requires_keys: bool | None = None
    """Whether its writer required keys. If it has not said so, only the users show that."""

    @property
    def is_secured(self) -> bool:
        """Whether its records were closed to clients without a key."""
        return bool(self.access.users) if self.requires_keys is None else self.requires_keys

    @property
    def steady_ms(self) -> int:
        """Its time without the jumps of any clock. Checkpoints expire by this."""
        return self.time_ms - self.skew_ms

    @property
    def size_bytes(self) -> int:
        """The size of the packs that a restore reads."""
        return sum(span.size_bytes for topic in self.topics for span in topic.spans)

    @property
    def link(self) -> int:
        """The number of the next checkpoint to read in a search for deleted topics, or 0."""
        return self.number - 1 if self.earlier is None else self.earlier

    def spans(self) -> Iterator[tuple[bytes, Span]]:
        """Yield each span and page that it lists itself, with the UUID of its topic."""
        for topic in self.topics:
            for span in (*topic.spans, *(topic.building.spans if topic.building else ())):
                yield topic.topic_uuid, span

    def link_from(self, topics: Sequence[TopicBackup]) -> int:
        """Return `earlier` for the next checkpoint, which has these topics."""
        ours = {one.topic_uuid for one in self.topics if not one.is_being_restored}
        theirs = {one.topic_uuid for one in topics if not one.is_being_restored}
        return self.number if self.earlier is None or ours - theirs else self.earlier


def encode_checkpoint(key: str, checkpoint: Checkpoint) -> bytes:
    """Return the object for a checkpoint."""
    version = TAILS_FORMAT if any(one.tail for one in checkpoint.topics) else FIRST_FORMAT
    if any(rule.operation in DEAD_LETTER_OPERATIONS for rule in checkpoint.access.rules):
        version = RIGHTS_FORMAT
    if any(span.history for _, span in checkpoint.spans()):
        version = HISTORY_FORMAT
    if any(span.page for _, span in checkpoint.spans()):
        version = FORMAT
    return seal(key, version, [zlib.compress(msgspec.msgpack.encode(checkpoint))])


def decode_checkpoint(key: str, data: Buffer) -> Checkpoint:
    """Return the checkpoint in an object. Raises DamagedState."""
    return msgspec.msgpack.decode(zlib.decompress(unseal(key, data)), type=Checkpoint)


def encode_catalogue(key: str, copy: Copy) -> bytes:
    """Return the object for a catalogue."""
    version = FORMAT if any(span.page for span in copy.spans) else HISTORY_FORMAT
    return seal(key, version, [zlib.compress(msgspec.msgpack.encode(copy))])


def decode_catalogue(key: str, data: Buffer) -> Copy:
    """Return the catalogue in an object. Raises DamagedState."""
    return msgspec.msgpack.decode(zlib.decompress(unseal(key, data)), type=Copy)


def encode_page(key: str, spans: Sequence[Span]) -> bytes:
    """Return the object for a page."""
    return seal(key, FORMAT, [zlib.compress(msgspec.msgpack.encode(spans))])


def decode_page(key: str, data: Buffer) -> tuple[Span, ...]:
    """Return what a page lists. Raises DamagedState."""
    return msgspec.msgpack.decode(zlib.decompress(unseal(key, data)), type=tuple[Span, ...])


def damaged_page(key: str) -> DamagedState:
    """Return the error for a page of which no copy can be read."""
    return DamagedState("both copies of this page are missing or corrupt", path=key, hint=SKIP_HINT)


def corrupt(key: str) -> DamagedState:
    """Return the error for an object that fails a check."""
    return DamagedState("the object is corrupt", path=key, hint=SKIP_HINT)


def time_of(ms: int) -> str:
    """Format a time so that `--at` accepts it and finds the same checkpoint."""
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds")[:-6] + "Z"


def missing(key: str) -> DamagedState:
    """Return the error for an object that the store does not have."""
    return DamagedState("the object is missing", path=key, hint=SKIP_HINT)


def _checksum(key: str, version: int, parts: Iterable[Buffer]) -> int:
    value = crc32c(f"{version} {key}".encode())
    for part in parts:
        value = crc32c(part, value)
    return value


def seal(key: str, version: int, parts: Sequence[Buffer]) -> bytes:
    """Return an object: the header, and these parts."""
    return b"".join([_HEADER.pack(_MAGIC, version, _checksum(key, version, parts)), *parts])


def check_object(key: str, chunks: Iterator[Buffer]) -> None:
    """Raise DamagedState unless these pieces are an intact object."""
    first = next(chunks, b"")
    while len(first) <= HEADER_BYTES and (more := next(chunks, None)) is not None:
        first = b"".join([first, more])
    body = memoryview(first)[HEADER_BYTES:]
    magic, version, checksum = _HEADER.unpack_from(first) if body else (b"", 0, 0)
    if magic != _MAGIC or checksum != _checksum(key, version, chain([body], chunks)):
        raise corrupt(key)
    if version > FORMAT:
        raise StorageError(
            f"the object {key} has format {version}, but this release reads only up to {FORMAT}",
            hint="upgrade ringlog",
        )


def unseal(key: str, data: Buffer) -> memoryview:
    """Return what follows the header of an object. Raises DamagedState."""
    check_object(key, iter([data]))
    return memoryview(data)[HEADER_BYTES:]
