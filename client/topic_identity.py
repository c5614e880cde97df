"""Recognize a queue's saved offsets and its dataset, also after a failover, restore or import.

Each site's copy of a topic has a UUID of its own, so what is stored names the original topic. It
also notes the last promotion, because a later forced one may have lost records that it covers.
A restored or imported topic lists its ancestors, with the offsets up to which they were copied.
"""

from itertools import dropwhile

from ringlog.client.protocol.ancestors import ancestors_of
from ringlog.client.protocol.offset_gaps import count_records, find_gaps
from ringlog.client.topic_info import TopicInfo


class QueueIdentity:
    """`id` and `epoch` are what to store beside an offset. A recreated queue has another `id`."""

    def __init__(self, topic: TopicInfo) -> None:
        self._own_id = topic.topic_uuid.hex()
        self._promotions = () if topic.lineage is None else topic.lineage.promotions
        self._ancestors = ancestors_of(topic.config)
        self._gaps = find_gaps(self._ancestors, self._promotions)
        self.id = self._own_id if topic.lineage is None else topic.lineage.origin
        self.epoch = max((promotion.epoch for promotion in self._promotions), default=0)

    def matches(self, stored_id: object) -> bool:
        """Return whether an id is this queue's. An old dataset has that of the site's copy."""
        return stored_id in (self.id, self._own_id) or self.is_ancestor(stored_id)

    def is_ancestor(self, stored_id: object) -> bool:
        """Return whether this queue was restored or imported from the one with that id."""
        return any(stored_id in one.ids for one in self._ancestors)

    def count_below(self, bucket: int, offset: int) -> int:
        """Return the number of records that were put before an offset."""
        return count_records(self._gaps.get(bucket, ()), 0, offset)

    def offset_after(self, bucket: int, count: int) -> int:
        """Return the offset of the record that follows the first `count` records."""
        offset = count
        for start, end in self._gaps.get(bucket, ()):
            if offset >= start:
                offset += end - start
        return offset

    def surviving(self, bucket: int, offset: int, stored_id: object, epoch: int | None) -> int:
        """Return `offset`, or where a later promotion or restore cut the bucket short."""
        ends = [offset]
        for ancestor in dropwhile(lambda one: stored_id not in one.ids, self._ancestors):
            if epoch is not None or stored_id != ancestor.ids[0]:
                later = (one for one in ancestor.promotions if one.epoch > (epoch or 0))
                ends += [one.end_of(bucket) for one in later]
            ends.append(ancestor.end_of(bucket))
            epoch = 0  # every promotion of the copy came later
        if epoch is None:  # a position that was stored without its epoch
            epoch = self.epoch if stored_id == self._own_id else 0
        return min(ends + [one.end_of(bucket) for one in self._promotions if one.epoch > epoch])
