"""What the topic and its groups should hold. This module uses no code of ringlog.

The broker also compacts in the background, so the model has bounds: a reader may see only records
in `Log.entries`, and must see those in `Log.required`. A record that a reader has missed is removed
from the model, so it can never come back.
"""

import itertools
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

GROUPS = ("g", "h")
_ORIGINS = itertools.count(1)


class Content(NamedTuple):
    """The part of a record that every copy preserves."""

    key: bytes | None
    value: bytes | None
    headers: tuple

    def __repr__(self):
        return f"{self.key}={self.value and self.value[:12]}"


@dataclass(eq=False)
class Entry:
    """A record in the log. `only_for` is the group of a one-group redrive."""

    content: Content
    only_for: str | None = None
    origin: int = 0
    """The same number for a record and all its redriven copies."""


@dataclass
class Letter:
    """A dead letter. `entry` was rejected at `offset`, perhaps in a topic that is now deleted."""

    offset: int
    entry: Entry
    is_redriven: bool = False


@dataclass
class Log:
    """One partition. `positions` has the first offset that each group has not finished."""

    is_compacted: bool
    tombstones_expire: bool
    start: int = 0
    end: int = 0
    entries: dict = field(default_factory=dict)
    written: dict = field(default_factory=dict)
    positions: dict = field(default_factory=lambda: defaultdict(int))

    def append(self, content, only_for=None, origin=None):
        self.entries[self.end] = self.written[self.end] = Entry(
            content, only_for, origin or next(_ORIGINS)
        )
        self.end += 1

    def keep(self, offsets):
        self.entries = {at: one for at, one in self.entries.items() if at in offsets}

    def forget_compaction(self):
        """Allow every record again that is not deleted, as another site may have compacted less."""
        self.entries = {at: one for at, one in self.written.items() if at >= self.start}

    def delete_before(self, offset):
        self.start = max(self.start, offset)
        self.keep(range(self.start, self.end))

    def replaced(self):
        """Return the offsets whose key has a later record for all groups."""
        if not self.is_compacted:
            return set()
        latest = {one.content.key: at for at, one in self.entries.items() if not one.only_for}
        return {at for at, one in self.entries.items() if at < latest.get(one.content.key, 0)}

    def orphans(self):
        """Return the one-group copies that compaction may give to all groups."""
        if not self.is_compacted:
            return set()
        keys, found = set(), set()
        for at, one in self.entries.items():
            if not one.only_for:
                keys.add(one.content.key)
            elif one.content.key not in keys or one.content.value is None:
                found.add(at)
        return found

    def required(self):
        """Return the offsets that compaction must keep."""
        kept = self.entries.keys() - self.replaced()
        if self.is_compacted and self.tombstones_expire:
            values = {at for at in kept if self.entries[at].content.value is not None}
            return values | (kept & {self.end - 1})
        return kept

    def due(self, group):
        """Return the offsets that a group has yet to receive."""
        return {
            at
            for at, one in self.entries.items()
            if at >= self.positions[group] and one.only_for in (None, group)
        }

    def repeats(self, group):
        """Return the copies that a rewound group may skip, because it reads their originals."""
        origins, found = set(), set()
        for at, one in self.written.items():
            if at >= self.positions[group]:
                if one.only_for and one.origin in origins:
                    found.add(at)
                origins.add(one.origin)
        return found


class Model:
    """The topic's partitions, and the dead letters of each (group, partition) in order."""

    def __init__(self):
        self.policy = ""
        self.logs = []
        self.letters = defaultdict(list)
        self.scheduled = None
        """The content of each pending id, or None while the topic has no companion."""

    def create(self, policy, partitions, tombstones_expire):
        self.policy, self.scheduled = policy, None
        self.logs = [Log("compact" in policy, tombstones_expire) for _ in range(partitions)]

    def add_partition(self):
        self.logs.append(Log(self.logs[0].is_compacted, self.logs[0].tombstones_expire))

    def groups_with_pending_letters(self):
        rows = self.letters.items()
        return sorted({group for (group, _), row in rows if any(not o.is_redriven for o in row)})
