"""Deletes the objects that a history no longer needs. Nothing else in a broker deletes any.

Each deletion rests on something that was written, and never on something being absent:

- A pack or a page goes if a later catalogue does not list it, and that catalogue has led to the one
  that the registry names.
- A whole history goes if it has a *retirement note*. The controller writes that only while the
  registry says that the topic is deleted, or that its tiering is turned off.

Both wait for the oldest checkpoint that is kept, so `backup_retention_ms` is also the grace period
for readers with an old catalogue, and for undoing a deletion with a restore.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from ringlog.archive.archive import Archive
from ringlog.archive.catalogues import Catalogues
from ringlog.archive.formats import Checkpoint, Copy
from ringlog.archive.lineage import is_named
from ringlog.archive.span_tree import Inventory
from ringlog.registry.history import HistoryRecord

HistoryId = tuple[bytes, int]
"""A topic's UUID and the id of its history."""

_NOTE = re.compile(r"([0-9]{12})-([0-9a-f]{32})-([0-9]+)")


class Note(NamedTuple):
    """A retirement note. It is an empty object."""

    key: str
    checkpoint: int
    """The first checkpoint that was begun after the history had ended."""
    history: HistoryId


def retire(archive: Archive, history: HistoryId, checkpoint: int) -> str:
    """Write a history's retirement note, and return its key. Raises StoreFailed."""
    topic_uuid, number = history
    key = f"{_notes_folder(archive)}/{checkpoint:012}-{topic_uuid.hex()}-{number}"
    archive.create(key, b"")
    return key


def notes_in(archive: Archive) -> Iterator[Note]:
    """Yield the retirement notes. Raises StoreFailed."""
    for key in archive.keys(_notes_folder(archive)):
        if name := _NOTE.fullmatch(key.rpartition("/")[2]):
            yield Note(key, int(name[1]), (bytes.fromhex(name[2]), int(name[3])))


def expire_histories(
    archive: Archive,
    oldest: Checkpoint,
    newest: Checkpoint,
    in_use: Mapping[HistoryId, HistoryRecord],
    pause: Callable[[], None],
) -> set[str]:
    """Delete what neither the topics nor the kept checkpoints need. Raises StoreFailed.

    `in_use` are the histories that the registry had after `newest` was written. Return the start of
    the keys of each span or page of `newest` that lacks an object.
    """
    earliest, latest = _copies(oldest), _copies(newest)
    for note in list(notes_in(archive)):
        if note.checkpoint > newest.number:
            continue  # its history may have ended since `in_use` was read
        if note.history in in_use:  # a restored registry has brought the topic back
            archive.delete([note.key], pause)
        elif note.checkpoint <= oldest.number and note.history not in earliest | latest:
            archive.delete(archive.keys(archive.history_folder(*note.history)), pause)
            archive.delete([note.key], pause)
    lacking = set()
    for history, copies in latest.items():
        record = in_use.get(history)
        # After a reset, a checkpoint can still have the catalogue of a copy of this cluster.
        if record and any(is_named(one, record.catalogue, record.checksum) for one in copies):
            first = earliest[history][0] if history in earliest else None
            lacking |= _expire_one(archive, history, first, copies, pause)
    return lacking


def _expire_one(
    archive: Archive,
    history: HistoryId,
    first: Copy | None,
    latest: list[Copy],
    pause: Callable[[], None],
) -> set[str]:
    topic_uuid, newest = history[0], latest[-1]
    kept = Inventory(archive)
    kept.add((topic_uuid, span) for span in newest.spans)
    needed = dict(kept.packs)
    # A fork can bring back spans that the catalogues before it had dropped. And while there are
    # placeholders, an operator may put back objects that only a lost catalogue lists.
    if first is None or first.catalogue < newest.fork or newest.placeholders:
        first = Copy("", 0)
    kept.add((topic_uuid, span) for copy in (first, *latest) for span in copy.spans)
    if kept.incomplete:
        first = Copy("", 0)
    # Catalogues go first, so that a reader of one never takes an expired pack for damage.
    archive.delete(Catalogues(archive, *history).keys_below(first.catalogue), pause)
    growing = {span.name for span in first.spans[-1:]}
    found = Counter[str]()

    def unused() -> Iterator[str]:
        for pack in archive.history_packs(*history):
            prefix = pack.prefix
            if pack.is_finished and pack.position < kept.packs.get(prefix, 0):
                found[prefix] += 1
            elif pack.number <= first.catalogue and pack.span not in growing:
                yield pack.key  # its span was dropped, or an interrupted round has left it

    archive.delete(unused(), pause)
    return {prefix for prefix, count in needed.items() if found[prefix] < count}


def _copies(checkpoint: Checkpoint) -> dict[HistoryId, list[Copy]]:
    """Return the catalogues in a checkpoint, the older one of a history first."""
    found: dict[HistoryId, list[Copy]] = {}
    for topic in checkpoint.topics:
        for copy in (topic.done, topic.building):
            if copy is not None and copy.history:
                found.setdefault((topic.topic_uuid, copy.history), []).append(copy)
    return found


def _notes_folder(archive: Archive) -> str:
    return f"{archive.cluster_id}/history/retired"
