"""Decide whether a topic still has every record of a time range.

A leader knows only the newest timestamp that it has deleted. That would refuse every backfill of a
topic that has lost newer records to retention. So a range also counts as whole if all this holds:

- It ends before the topic was created, so only a backfill can have written it.
- Each partition that has lost records still has some of the range.
- The deletions have not come near the backfill (see `ListOffsetsRequest.near_deleted`).

That is wrong only if an earlier backfill of the same range has expired. Any doubt refuses the
range, and the user can then accept it.
"""

from collections.abc import Mapping, Sequence

from ringlog.client.consumer.core import ConsumerCore
from ringlog.client.consumer.replays.time_range import RecordFilter
from ringlog.client.errors import OffsetOutOfRange
from ringlog.client.fetch.deleted_times import check_complete
from ringlog.client.fetch.requests import LOG_END
from ringlog.client.network.operations import Operation, send_request
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.protocol.messages import (
    DELETED_TIME,
    EARLIEST,
    DescribeTopicRequest,
    DescribeTopicResponse,
)
from ringlog.client.protocol.offset_gaps import find_gaps
from ringlog.storage.types import TopicPartition


class RangeCheck:
    """The check of one range, whose start has already been resolved to offsets."""

    def __init__(self, reader: ConsumerCore, since_ms: int, until_ms: int | None) -> None:
        client = reader._client  # noqa: SLF001 as in `replay`
        self._find_each = reader._lookups.find_each  # noqa: SLF001 likewise
        self._gaps = client.network.metadata.gaps
        self._timeout_ms = client.config.request_timeout_ms
        self._since_ms = since_ms
        self._until_ms = until_ms

    def run(self, partitions: Sequence[TopicPartition], option: str) -> Operation[None]:
        """Raise OffsetOutOfRange unless the range is whole. `option` says how to accept that."""
        for topic in sorted({one.topic for one in partitions}):
            own = [one for one in partitions if one.topic == topic]
            try:
                yield from check_complete(self._find_each, own, self._since_ms, option=option)
            except OffsetOutOfRange:
                if not (yield from self._is_whole_backfill(own)):
                    raise
            if cause := (yield from self._gap_within(own)):
                raise OffsetOutOfRange(
                    f"the range is incomplete: {topic} {cause}",
                    hint=f"choose a range outside that time, or take what is left: {option}",
                )

    def _is_whole_backfill(self, partitions: list[TopicPartition]) -> Operation[bool]:
        until_ms = self._until_ms
        if until_ms is None or until_ms > (yield from self._describe(partitions)).created_ms:
            return False
        deleted = yield from self._find_each(partitions, DELETED_TIME)
        cut = [one for one in partitions if deleted[one] >= self._since_ms]
        starts = yield from self._find_each(cut, EARLIEST)
        log_ends = yield from self._find_each(cut, LOG_END)
        before_end = RecordFilter(None, until_ms, exact=True, include_redriven=False)
        before_start = RecordFilter(None, self._since_ms, exact=True, include_redriven=False)
        if (yield from before_end.is_near_deleted(cut, self._timeout_ms)):
            return False
        ends = yield from before_end.find_ends(starts, log_ends, self._timeout_ms)
        earlier_ends = yield from before_start.find_ends(starts, log_ends, self._timeout_ms)
        return all(earlier_ends[one] < ends[one] for one in cut)

    def _gap_within(self, partitions: list[TopicPartition]) -> Operation[str]:
        """Say which restore or forced failover may have lost records of the range, or return ""."""
        if not any(self._gaps(*one) for one in partitions):
            return ""
        topic = yield from self._describe(partitions)
        promotions = topic.lineage.promotions if topic.lineage else ()
        for promotion in promotions:
            if promotion.time_ms and self._since_ms >= promotion.time_ms:
                continue
            found = find_gaps((), [promotion])
            gaps = {one: found[one.partition][0] for one in partitions if one.partition in found}
            if (yield from self._may_span(gaps)):
                return "lacks the records that had not been mirrored before a forced failover"
        if self._since_ms >= topic.created_ms:  # a restore creates its topic
            return ""
        failovers = find_gaps((), promotions)
        restores = {
            one: sorted(rest, reverse=True)
            for one in partitions
            if (rest := set(self._gaps(*one)).difference(failovers.get(one.partition, ())))
        }
        for of_one_restore in zip(*restores.values(), strict=False):
            if (yield from self._may_span(dict(zip(restores, of_one_restore, strict=True)))):
                return (
                    "was restored from a backup, and lacks the records that came between the "
                    "checkpoint and the restore"
                )
        return ""

    def _may_span(self, gaps: Mapping[TopicPartition, tuple[int, int]]) -> Operation[bool]:
        """Return True if the range may overlap the time of the gaps that one event has left.

        One record on the near side of a gap, in any partition, shows that the range ends before
        that time, or starts after it.
        """
        if not gaps:
            return False
        starts = yield from self._find_each(gaps, self._since_ms)
        ends = {} if self._until_ms is None else (yield from self._find_each(gaps, self._until_ms))
        return not any(
            0 <= ends.get(one, -1) < first or starts[one] > stop
            for one, (first, stop) in gaps.items()
        )

    def _describe(self, partitions: list[TopicPartition]) -> Operation[DescribeTopicResponse]:
        request = DescribeTopicRequest(partitions[0].topic)
        response = yield from send_request(ANY_BROKER, request, timeout_ms=self._timeout_ms)
        return response.expect(DescribeTopicResponse)
