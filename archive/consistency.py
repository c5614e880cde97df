"""What makes a copy of a cluster consistent. The mirror and the backup both follow these rules.

*Progress* says that work is finished: a group's offsets, an import job's position, or a companion's
note that a scheduled record was delivered. A copy that had the progress but not its results would
lose them for good. So a copier reads progress first and the ends of the logs afterwards, and
publishes the progress only once it has copied these ends:

1. A group needs its dead-letter topics, because a dead-lettered record counts as finished.
2. A group that reads a dead-letter topic needs the source topic, to which a redrive writes.
3. A group that is used in transactions needs every partition that they may have written to.
4. A companion needs the topic that it delivers to, and the positions of jobs need their topic.

An end that could not be read is never reached. Finally, a group's progress is cut off at the end of
the copied log, because new records will reuse the offsets beyond it.

This module does no I/O.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from ringlog.client.protocol.owned_topics import (
    DEAD_LETTERS,
    JOBS,
    SCHEDULED,
    Ownership,
    Topic,
    owner_of,
)

Key = tuple[str, int]
"""A topic name and a partition number."""

Needs = dict[Key, int] | None
"""The end offsets that a copy must reach, or None if one of them is unknown."""


class End(NamedTuple):
    """The end of a partition at the source."""

    offset: int
    """The high watermark. A result may be behind another producer's open transaction."""
    may_have_transactions: bool = True


class Requirements:
    """Says which ends must be copied before some progress is safe."""

    def __init__(self, topics: Collection[Topic], ends: Mapping[str, Sequence[End]]) -> None:
        """`ends` were read after the progress. They lack the topics that could not be read."""
        self._names = {topic.name for topic in topics}
        self._ends = ends
        self._dead_letters = defaultdict[str, set[str]](set)
        self._redriven_to: dict[str, str] = {}
        self._delivered_to: dict[str, str] = {}
        ownership = Ownership(topics)
        for topic in topics:
            owner = owner_of(topic)
            owning = ownership.owning(topic.name)
            if owner.kind is DEAD_LETTERS:
                self._dead_letters[owner.group_id].add(topic.name)
                # The letters of a deleted topic return to a new one with its name.
                self._redriven_to[topic.name] = owning.name if owning else owner.topic
            elif owner.kind in {SCHEDULED, JOBS} and owning is not None:
                self._delivered_to[topic.name] = owning.name

    def of_group(self, group_id: str, read: Iterable[str], *, is_transactional: bool) -> Needs:
        """Return what a group's progress needs. `read` are the topics that it has progress in."""
        names = set(self._dead_letters.get(group_id, ()))
        names.update(self._redriven_to[name] for name in read if name in self._redriven_to)
        needs = self.ends_of(names)
        if needs is None or not is_transactional:
            return needs
        for name in self._names:
            if name not in self._ends:
                return None
            for number, end in enumerate(self._ends[name]):
                if end.may_have_transactions:
                    needs[name, number] = end.offset
        return needs

    def of_topic(self, name: str) -> Needs:
        """Return what a topic's records need, which is nothing unless they are progress."""
        return self.ends_of([self._delivered_to[name]]) if name in self._delivered_to else {}

    def ends_of(self, names: Iterable[str]) -> Needs:
        """Return the ends of all partitions of those named topics that are being copied."""
        needs = {}
        for name in self._names.intersection(names):
            if name not in self._ends:
                return None
            for number, end in enumerate(self._ends[name]):
                needs[name, number] = end.offset
        return needs


def is_met(needs: Needs, copied: Mapping[Key, int]) -> bool:
    """Return True if a copy with these end offsets has what is needed."""
    return needs is not None and all(copied.get(key, -1) >= end for key, end in needs.items())
