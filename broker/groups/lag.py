"""A group's lag: the records that it has yet to finish, and how long the oldest of them has waited.

The coordinator knows which offsets are unfinished, and each leader knows which of them hold records
(`broker.groups.record_counts`). Without a leader's answer, the offsets are the bound.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from ringlog.broker.groups.log_ends import LeadersOf, LogEndTracker
from ringlog.broker.groups.record_counts import Respond
from ringlog.broker.groups.state.group import Group
from ringlog.broker.network.internal_client import InternalClient
from ringlog.client.group.record_counts import TIMEOUT_MS, CountRequests, count_offsets
from ringlog.client.network.requests import Response
from ringlog.client.protocol.group_admin import DescribeGroupResponse
from ringlog.client.protocol.record_counts import (
    CountedPartition,
    CountRecordsRequest,
    CountRecordsResponse,
    RecordCount,
)

SAMPLE_MS = 5_000
SAMPLES = 6
"""The present rate is that of the last half minute."""
MIN_RATE_MS = 1_000

OnCounts = Callable[[Sequence[RecordCount | None]], None]
CountLag = Callable[[str, Sequence[CountedPartition], OnCounts], None]


class LagCounter:
    """Asks the leaders on behalf of this broker's coordinators. Reactor thread only."""

    def __init__(self, client: InternalClient, leaders_of: LeadersOf) -> None:
        self._client = client
        self._leaders_of = leaders_of
        self.local_leaders: dict[int, Callable[[CountRecordsRequest, Respond], None]] = {}
        """The brokers that are called instead of being sent requests: this one."""

    def count(self, group_id: str, rows: Sequence[CountedPartition], on_done: OnCounts) -> None:
        """Pass `on_done` the count of each row, or None where no leader has answered."""
        topics = {row.topic_uuid: row.topic for row in rows}
        known = {uuid: self._leaders_of(name, uuid) for uuid, name in topics.items()}
        leaders = []
        for row in rows:
            of_topic = known[row.topic_uuid]
            leader = of_topic[row.partition] if row.partition < len(of_topic) else -1
            leaders.append(leader if isinstance(leader, int) else -1)
        asked = CountRequests(rows, leaders, group_id)
        waiting = set(range(len(asked.requests)))

        def answered(number: int, response: Response) -> None:
            asked.on_response(number, response)
            waiting.remove(number)
            if not waiting:
                on_done(asked.results)

        if not waiting:
            on_done(asked.results)
        for number, (route, body) in enumerate(asked.requests):
            done = partial(answered, number)
            if serve := self.local_leaders.get(route.broker_id):
                serve(body, partial(_as_response, done))
            else:
                self._client.request(route, body, timeout_ms=TIMEOUT_MS, on_done=done, retry=False)


def _as_response(on_done: Callable[[Response], None], body: CountRecordsResponse) -> None:
    on_done(Response(body=body))


class DescribedLag:
    """Adds the lag to a description. It copies the ledgers at once, so that both agree."""

    def __init__(self, group: Group, found: DescribeGroupResponse) -> None:
        self._found = found
        self._rows = []
        self._asked = []
        for row in found.partitions:
            end = row.high_watermark + row.held_back if row.high_watermark >= 0 else -1
            start = row.committed if row.committed > row.log_start else row.log_start
            if start == end >= 0:
                row.unfinished = row.waited_ms = 0
                row.is_exact = True
            elif start < end or end < 0:
                asked = CountedPartition(row.topic, row.topic_uuid, row.partition, start, end)
                if ledger := group.ledgers.get((row.topic_uuid, row.partition)):
                    asked.finished = tuple(ledger.settled.flat()) if row.unsettled else ()
                    asked.rewinds = ledger.rewinds
                self._rows.append(row)
                self._asked.append(asked)

    def count(self, count_lag: CountLag, then: Callable[[], None]) -> None:
        """Call `then` once the description is complete."""

        def counted(counts: Sequence[RecordCount | None]) -> None:
            for row, asked, count in zip(self._rows, self._asked, counts, strict=True):
                if count is not None:
                    row.unfinished = count.records
                    row.is_exact = count.is_exact
                    row.waited_ms = count.waited_ms
                elif asked.end >= 0:
                    row.unfinished = count_offsets(asked.start, asked.end, asked.finished, row.gaps)
            then()

        count_lag(self._found.group_id, self._asked, counted)


class LagTrend:
    """Estimates when a group with members will have caught up.

    It follows the unfinished offsets, which need no leader. Their ratio to records cancels out.
    """

    def __init__(self, group: Group, ends: LogEndTracker) -> None:
        self._group = group
        self._ends = ends
        self._samples: deque[tuple[int, int, int]] = deque(maxlen=SAMPLES)
        """The monotonic time, the number of partitions with a known end, and their backlog."""

    def note(self, now_ms: int) -> None:
        """Take a sample if one is due."""
        if self._samples and now_ms < self._samples[-1][0] + SAMPLE_MS:
            return
        partitions, backlog = self._backlog()
        if partitions:
            self._samples.append((now_ms, partitions, backlog))

    def catch_up_ms(self, now_ms: int) -> int:
        """Return the time that the backlog needs at its present rate, or -1 unless it shrinks."""
        partitions, backlog = self._backlog()
        for time_ms, partitions_then, backlog_then in self._samples:
            elapsed_ms = now_ms - time_ms
            is_recent = MIN_RATE_MS <= elapsed_ms <= 2 * SAMPLES * SAMPLE_MS
            if is_recent and partitions_then == partitions and backlog_then > backlog:
                return backlog * elapsed_ms // (backlog_then - backlog)
        return -1

    def _backlog(self) -> tuple[int, int]:
        partitions = backlog = 0
        known = self._ends.known
        for key, ledger in self._group.ledgers.items():
            if (ends := known(key)) is not None:
                start, end = ends
                start = max(start, ledger.committed)
                partitions += 1
                if start < end:
                    backlog += end - start
                    if ledger.settled:
                        backlog -= end - start - ledger.settled.count_gaps(start, end)
        return partitions, backlog
