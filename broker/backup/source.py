"""Reads what a backup holds from the cluster, with ordinary client requests."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ringlog.client.errors import RinglogError, error_from
from ringlog.client.network.engine import RequestSpec
from ringlog.client.network.io_thread import Client
from ringlog.client.network.partition_read import batches_in, partition_read
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.groups import GROUP_PARTITIONS, GROUPS_TOPIC
from ringlog.client.protocol.mirror import ExportGroupsRequest, ExportGroupsResponse, GroupProgress
from ringlog.registry.model import TopicInfo
from ringlog.storage.types import Buffer

TIMEOUT_MS = 10_000
REQUESTS_AT_ONCE = 64


class Bounds(NamedTuple):
    """A partition's offsets, as its leader has reported them."""

    start: int
    end: int
    compacted: int
    """A record below this offset may have replaced an earlier one."""
    horizon: int
    """Tombstones below this offset may be gone."""
    leader_epoch: int


class Source:
    """The cluster that is backed up."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.transactional_groups: set[str] = set()
        """The groups that were used in transactions, as of the last call of `groups`."""

    def groups(self) -> Iterator[list[GroupProgress] | RinglogError]:
        """Yield the progress of the groups of each `__groups` partition, or its error."""
        requests = [
            (AtLeader(GROUPS_TOPIC, number), ExportGroupsRequest(number, all_topics=True))
            for number in range(GROUP_PARTITIONS)
        ]
        self.transactional_groups = set()
        for response in self._call(requests):
            if isinstance(response.body, ExportGroupsResponse):
                self.transactional_groups.update(response.body.transactional or ())
            yield response.error or response.expect(ExportGroupsResponse).rows

    def bounds(
        self, topic: TopicInfo, numbers: Sequence[int], *, uncommitted: bool = False
    ) -> dict[int, Bounds]:
        """Return the offsets of partitions. Raises RinglogError.

        With `uncommitted`, the ends include unfinished transactions, which cannot be copied yet.
        """
        kinds = (m.EARLIEST, m.LATEST, m.COMPACTED, m.HORIZON)
        requests = [
            (
                AtLeader(topic.name, number),
                m.ListOffsetsRequest(
                    [
                        m.ListOffsetsPartition(topic.name, topic.topic_uuid, number, k)
                        for k in kinds
                    ],
                    uncommitted,
                ),
            )
            for number in numbers
        ]
        found = {}
        for number, response in zip(numbers, self._call(requests), strict=True):
            rows = response.expect(m.ListOffsetsResponse).results
            if info := next((row.error for row in rows if row.error), None):
                raise error_from(info)
            start, end, compacted, horizon = (row.offset for row in rows)
            found[number] = Bounds(start, end, compacted, horizon, rows[1].leader_epoch)
        return found

    def fetch(
        self, topic: TopicInfo, offsets: Mapping[int, int], max_bytes: int
    ) -> Iterator[tuple[int, Buffer]]:
        """Yield the batches at an offset of each partition: none if it has been deleted."""
        requests = []
        for number, offset in offsets.items():
            where = m.FetchPartition(topic.name, topic.topic_uuid, number, offset, max_bytes)
            requests.append(partition_read(where, wait_ms=500))
        for number, response in zip(offsets, self._call(requests), strict=True):
            yield number, batches_in(response, offsets[number])

    def _call(self, requests: Sequence[RequestSpec]) -> Iterator[Response]:
        for at in range(0, len(requests), REQUESTS_AT_ONCE):
            some = requests[at : at + REQUESTS_AT_ONCE]
            yield from self._client.call_all(some, timeout_ms=TIMEOUT_MS)
