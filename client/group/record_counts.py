"""Ask the leaders how many records some ranges of offsets hold. Coordinators use this too."""

from collections.abc import Sequence

from ringlog.client.group.offset_ranges import count_within
from ringlog.client.network.operations import SendRequests, Steps
from ringlog.client.network.requests import AtBroker, Response
from ringlog.client.protocol.offset_gaps import Gaps, gaps_within
from ringlog.client.protocol.record_counts import (
    MAX_COUNTED_PARTITIONS,
    MAX_FINISHED_BOUNDS,
    CountedPartition,
    CountRecordsRequest,
    CountRecordsResponse,
    RecordCount,
)

TIMEOUT_MS = 1_500
"""Short, because every caller can do with `count_offsets` instead."""


def count_offsets(start: int, end: int, finished: Sequence[int], gaps: Gaps) -> int:
    """Return the number of offsets in [start, end) that are neither finished nor in a gap."""
    count = max(0, end - start) - count_within(finished, start, end)
    for first, last in gaps_within(gaps, start, end):
        count -= last - first - count_within(finished, first, last)
    return count


class CountRequests:
    """The requests that count some rows, with few for each leader."""

    def __init__(
        self, rows: Sequence[CountedPartition], leaders: Sequence[int], group_id: str | None
    ) -> None:
        """`leaders` has the broker id for each row, or -1 if it is not to be asked about."""
        self.requests: list[tuple[AtBroker, CountRecordsRequest]] = []
        self.results: list[RecordCount | None] = [None] * len(rows)
        """None where no leader has answered."""
        self._indexes: list[list[int]] = []
        by_leader: dict[int, list[int]] = {}
        for index, leader in enumerate(leaders):
            if leader >= 0 and len(rows[index].finished) <= MAX_FINISHED_BOUNDS:
                by_leader.setdefault(leader, []).append(index)
        for leader, indexes in by_leader.items():
            most_bounds = max(len(rows[index].finished) for index in indexes)
            size = min(MAX_COUNTED_PARTITIONS, MAX_FINISHED_BOUNDS // max(1, most_bounds))
            for first in range(0, len(indexes), size):
                part = indexes[first : first + size]
                request = CountRecordsRequest([rows[index] for index in part], group_id)
                self.requests.append((AtBroker(leader), request))
                self._indexes.append(part)

    def on_response(self, number: int, response: Response) -> None:
        """Take the results of `requests[number]`."""
        if isinstance(response.body, CountRecordsResponse):
            for index, result in zip(self._indexes[number], response.body.results, strict=True):
                if result.error is None:
                    self.results[index] = result

    def send(self) -> Steps[list[RecordCount | None]]:
        """Send the requests from a client's operation, and return the results."""
        if self.requests:
            responses = yield SendRequests(self.requests, TIMEOUT_MS, retry=False)
            for number, response in enumerate(responses):
                self.on_response(number, response)
        return self.results
