"""Finds the copies of compacted topics that may have missed tombstones.

The source may have removed the tombstones below its *horizon*. That does no harm to a copy which
had reached the horizon before then. Nor does it below the offset to which the source was compacted
when the copy began, because the copy never got the values that those tombstones deleted. Any other
copy is marked as stale, because it looks whole once it has caught up, and is then made anew.
Its records are saved in another topic until the new copy is complete.
"""

from collections.abc import Iterator
from functools import partial

from msgspec import structs

from ringlog.client.protocol.mirror import CopyState, SiteTopic, lineage_of
from ringlog.services.mirror.comparison import Prefix, compare
from ringlog.services.mirror.differences import Difference, Sites
from ringlog.services.mirror.failback import saved_name
from ringlog.services.mirror.topics import delete_topic, set_lineage


class TombstoneCheck:
    """Must see each pair of surveys before records are copied on the basis of them."""

    def __init__(self) -> None:
        self.may_copy_anew = True
        """False if there may be no time to fill a new copy."""
        self._ends: dict[bytes, dict[int, tuple[int, int]]] = {}
        """Each copy's last two end offsets. Only the older one certainly precedes the last horizon.
        """

    def __call__(self, sites: Sites) -> Iterator[Difference]:
        """Yield a difference for each copy that is stale, or whose state must be stored."""
        uuids = {copy.topic_uuid for copy in sites.there.topics.values()}
        self._ends = {uuid: ends for uuid, ends in self._ends.items() if uuid in uuids}
        for topic, copy in sites.copies():
            lineage, uuid = lineage_of(copy.config), copy.topic_uuid.hex()
            assert lineage is not None
            is_own = lineage.copy is not None and lineage.copy.topic_uuid == uuid
            stored = lineage.copy if lineage.copy and is_own else CopyState(uuid)
            if stored.is_stale:
                yield self._stale(sites, topic, copy, stored)
            elif not stored.has_diverged and self._has_diverged(sites, topic, copy):
                marked = structs.replace(lineage, copy=structs.replace(stored, has_diverged=True))
                request = set_lineage(sites.there.record, copy, marked)
                text = f"the copy of topic {copy.name!r} has records that the primary has lost"
                yield Difference("due", text, partial(sites.target.change_topic, request))
            elif (state := self._next_state(sites, copy, stored)) != stored:
                request = set_lineage(
                    sites.there.record, copy, structs.replace(lineage, copy=state)
                )
                what = "may have missed tombstones" if state.is_stale else "begins"
                text = f"the copy of compacted topic {copy.name!r} {what}"
                yield Difference(
                    "due", text, partial(sites.target.change_topic, request), copy.name
                )
            elif old := sites.there.topics.get(saved_name(copy, sites.there.record.epoch, "stale")):
                yield from self._old_copy(sites, copy, lineage.origin, old)

    def _old_copy(
        self, sites: Sites, copy: SiteTopic, origin: str, old: SiteTopic
    ) -> Iterator[Difference]:
        """Delete the saved records of a stale copy, once the new copy has every key."""
        lineage = lineage_of(old.config)
        if lineage is None or (lineage.state, lineage.origin) != ("saved", origin):
            return
        ends, rows = sites.there.ends(old), list(sites.partitions(copy))
        text = f"the copy of topic {copy.name!r} is being made anew; {old.name!r} has the old one"
        is_complete = (
            ends is not None
            and len(rows) == copy.partitions >= len(ends)
            and all(theirs.high_watermark >= ours.clean for ours, theirs in rows)
            and all(row.high_watermark >= end for (_, row), end in zip(rows, ends, strict=False))
        )
        if is_complete:
            repair = partial(delete_topic, sites.target, old, sites.there.record.version)
            yield Difference("due", f"topic {old.name!r} is no longer needed", repair)
        else:
            yield Difference("due", text)

    def _has_diverged(self, sites: Sites, topic: SiteTopic, copy: SiteTopic) -> bool:
        """Compare a compacted copy when it is first seen, and when its source has shrunk."""
        if "compact" not in copy.config.get("cleanup.policy", ""):
            return False
        ends = self._ends.get(copy.topic_uuid, {})
        prefixes = (
            Prefix(topic, copy, ours.partition, theirs.high_watermark)
            for ours, theirs in sites.partitions(copy)
            if ours.partition not in ends or ours.log_end < ends[ours.partition][1]
        )
        return not all(compare(sites.source, sites.target, prefixes).values())

    def _next_state(self, sites: Sites, copy: SiteTopic, state: CopyState) -> CopyState:
        ends, clean = self._ends.setdefault(copy.topic_uuid, {}), dict(enumerate(state.clean))
        for ours, theirs in sites.partitions(copy):
            number, end = ours.partition, theirs.high_watermark
            older, newer = ends.get(number, (end, end))
            if theirs.log_start == theirs.log_end:
                older = newer = end
                if ours.clean > max(end, clean.get(number, 0)):
                    clean[number] = ours.clean
            elif ours.horizon > max(older, clean.get(number, 0)):
                return structs.replace(state, is_stale=True)
            ends[number] = (newer, end)
        count = max(clean, default=-1) + 1
        return structs.replace(state, clean=tuple(clean.get(n, 0) for n in range(count)))

    def _stale(
        self, sites: Sites, topic: SiteTopic, copy: SiteTopic, state: CopyState
    ) -> Difference:
        text = f"the copy of topic {copy.name!r} may have missed tombstones and hold deleted keys"
        if state.has_diverged:
            why = "it also has records that the primary has lost"
            return Difference("lasting", f"{text}; {why} (read what you need, then delete it)")
        if sites.here.record.copies_deletions and self.may_copy_anew:
            rows = [theirs for _, theirs in sites.partitions(copy)]
            prefixes = (Prefix(topic, copy, row.partition, row.high_watermark) for row in rows)
            same = compare(sites.source, sites.target, prefixes)
            if all(same.values()):  # otherwise the copy has records that exist nowhere else
                if len(same) < copy.partitions:
                    return Difference("due", text)
                return Difference("due", f"{text}, so it is made anew", None, copy.name, "stale")
        return Difference("lasting", f"{text} (delete the copy, and the mirror makes it anew)")
