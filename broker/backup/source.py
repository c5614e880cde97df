"""Reads what a backup holds from the cluster, with ordinary client requests."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import batched
from typing import NamedTuple

from ringlog.archive.consistency import Key
from ringlog.client.errors import RinglogError, error_from
from ringlog.client.network.engine import RequestSpec
from ringlog.client.network.io_thread import Client
from ringlog.client.network.partition_read import batches_in, partition_read
from ringlog.client.network.requests import ANY_BROKER, AtBroker, AtLeader, Response
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import transactions as tx
from ringlog.client.protocol.groups import GROUP_PARTITIONS, GROUPS_TOPIC
from ringlog.client.protocol.mirror import ExportGroupsRequest, ExportGroupsResponse, GroupProgress
from ringlog.registry.model import TopicInfo
from ringlog.storage.types import Buffer

TIMEOUT_MS = 10_000
SURVEY_TIMEOUT_MS = 2_000
REQUESTS_AT_ONCE = 64
ENTRIES_PER_REQUEST = 250

_KINDS = (m.EARLIEST, m.LATEST, m.COMPACTED, m.HORIZON)

_Partition = tuple[TopicInfo, int]


class Bounds(NamedTuple):
    """A partition's offsets, as its leader has reported them."""

    start: int = 0
    end: int = 0
    """The last stable offset."""
    compacted: int = 0
    """A record below this offset may have replaced an earlier one."""
    horizon: int = 0
    """Tombstones below this offset may be gone."""
    leader_epoch: int = 0
    high_watermark: int = 0
    """In a survey, the end including the records behind open transactions."""
    local_start: int = 0
    """The first offset on disk, which is above `start` only in a tiered topic."""


class Groups(NamedTuple):
    """The progress of all groups."""

    rows: dict[str, list[GroupProgress]]
    transactional: set[str]
    """The groups that were used in transactions."""
    failed: dict[int, RinglogError]
    """The `__groups` partitions that could not be read."""


class Source:
    """The cluster that is backed up."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def groups(self) -> Groups:
        """Return the progress of the groups."""
        found = Groups(rows={}, transactional=set(), failed={})
        requests = [ExportGroupsRequest(n, all_topics=True) for n in range(GROUP_PARTITIONS)]
        for number, response in enumerate(self._call_coordinators(requests)):
            if response.error is not None:
                found.failed[number] = response.error
                continue
            exported = response.expect(ExportGroupsResponse)
            found.transactional.update(exported.transactional or ())
            for row in exported.rows:
                found.rows.setdefault(row.group_id, []).append(row)
        return found

    def may_have_transactional_ids(self) -> bool:
        """Return False if every coordinator says that it has no transactional id."""
        requests = [tx.ListTransactionsRequest(n) for n in range(GROUP_PARTITIONS)]
        return any(
            response.error or response.expect(tx.ListTransactionsResponse).transactions
            for response in self._call_coordinators(requests)
        )

    def pause_commits(self, token: int, duration_ms: int) -> str:
        """Begin a pause, or with 0 end it. Return why it has not held so far, or ""."""
        requests = [tx.PauseCommitsRequest(n, token, duration_ms) for n in range(GROUP_PARTITIONS)]
        for response in self._call_coordinators(requests):
            if response.error is not None:
                return f"commits cannot be paused: {response.error.cause}"
            found = response.expect(tx.PauseCommitsResponse)
            if not found.has_held:
                return "a coordinator has moved, or its pause of commits ended too early"
            if found.committing:
                return f"{found.committing!r} is still committing; see ringlog transaction list"
        return ""

    def deleted_times(self, topic: TopicInfo, numbers: Sequence[int]) -> dict[int, int]:
        """Return the newest deleted timestamp of each partition whose leader can tell."""
        requests = [
            (
                AtLeader(topic.name, number),
                m.ListOffsetsRequest(
                    [m.ListOffsetsPartition(topic.name, topic.topic_uuid, number, m.DELETED_TIME)]
                ),
            )
            for number in numbers
        ]
        return {
            number: response.body.results[0].offset
            for number, response in zip(numbers, self._call(requests), strict=True)
            if isinstance(response.body, m.ListOffsetsResponse)
        }

    def survey(self, topics: Sequence[TopicInfo]) -> list[dict[int, Bounds] | RinglogError]:
        """Return the offsets of all partitions of each topic, or its error.

        Commits may be paused meanwhile, so each leader is asked about many partitions at once.
        """
        stored = [topic for topic in topics if not _is_in_memory(topic)]
        batches = self._by_leader(stored)
        # In this order, the stable end is the lower one only if a transaction is open.
        written = self._ask_leaders(batches, uncommitted=True)
        stable = self._ask_leaders(batches, uncommitted=False)
        results: list[dict[int, Bounds] | RinglogError] = []
        for topic in topics:
            try:
                results.append(self._complete_survey(topic, written, stable))
            except RinglogError as error:
                results.append(error)
        return results

    def _complete_survey(
        self, topic: TopicInfo, written: Mapping[Key, Bounds], stable: Mapping[Key, Bounds]
    ) -> dict[int, Bounds]:
        """Combine a topic's offsets. Those that are missing are asked for singly, with retries."""
        numbers = _numbers(topic)
        if _is_in_memory(topic):  # only its settings are kept
            return dict.fromkeys(numbers, Bounds())
        keys = {number: (topic.name, number) for number in numbers}
        missing = [n for n, key in keys.items() if key not in written or key not in stable]
        late_written = self.bounds(topic, missing, uncommitted=True)
        late_stable = self.bounds(topic, missing)
        found = {}
        for number, key in keys.items():
            high_watermark = (late_written.get(number) or written[key]).end
            one = late_stable.get(number) or stable[key]
            end = min(one.end, high_watermark)
            found[number] = one._replace(
                start=min(one.start, end), end=end, high_watermark=high_watermark
            )
        return found

    def _by_leader(self, topics: Sequence[TopicInfo]) -> list[tuple[int, list[_Partition]]]:
        """Return batches of the partitions whose leader is known, each with that broker's id."""
        by_name = {topic.name: topic for topic in topics}
        names = list(by_name)
        requests = [
            (ANY_BROKER, m.MetadataRequest(names[at : at + ENTRIES_PER_REQUEST]))
            for at in range(0, len(names), ENTRIES_PER_REQUEST)
        ]
        led = defaultdict[int, list[_Partition]](list)
        for response in self._call(requests, SURVEY_TIMEOUT_MS):
            if isinstance(response.body, m.MetadataResponse):
                for topic in response.body.topics:
                    for row in topic.partitions:
                        led[row.leader].append((by_name[topic.name], row.partition))
        return [
            (leader, partitions[at : at + ENTRIES_PER_REQUEST])
            for leader, partitions in led.items()
            if leader >= 0
            for at in range(0, len(partitions), ENTRIES_PER_REQUEST)
        ]

    def _ask_leaders(
        self, batches: Sequence[tuple[int, list[_Partition]]], *, uncommitted: bool
    ) -> dict[Key, Bounds]:
        """Return the offsets of the partitions for which there was no error."""
        requests = [
            (AtBroker(leader), _offsets_request(partitions, uncommitted=uncommitted))
            for leader, partitions in batches
        ]
        found = {}
        responses = self._call(requests, SURVEY_TIMEOUT_MS)
        for (_, partitions), response in zip(batches, responses, strict=True):
            if not isinstance(response.body, m.ListOffsetsResponse):
                continue
            for index, (topic, number) in enumerate(partitions):
                rows = response.body.results[index * len(_KINDS) : (index + 1) * len(_KINDS)]
                if not any(row.error for row in rows):
                    found[topic.name, number] = _bounds_of(rows)
        return found

    def bounds(
        self, topic: TopicInfo, numbers: Sequence[int], *, uncommitted: bool = False
    ) -> dict[int, Bounds]:
        """Return the offsets of partitions. Raises RinglogError.

        With `uncommitted`, the ends include open transactions.
        """
        requests = [
            (AtLeader(topic.name, n), _offsets_request([(topic, n)], uncommitted=uncommitted))
            for n in numbers
        ]
        found = {}
        for number, response in zip(numbers, self._call(requests), strict=True):
            rows = response.expect(m.ListOffsetsResponse).results
            if info := next((row.error for row in rows if row.error), None):
                raise error_from(info)
            found[number] = _bounds_of(rows)
        return found

    def fetch(
        self,
        topic: TopicInfo,
        offsets: Mapping[int, int],
        max_bytes: int,
        *,
        uncommitted: bool = False,
    ) -> Iterator[tuple[int, Buffer]]:
        """Yield the batches at an offset of each partition: none if it has been deleted."""
        requests = []
        for number, offset in offsets.items():
            where = m.FetchPartition(topic.name, topic.topic_uuid, number, offset, max_bytes)
            read = partition_read(where, wait_ms=500)
            read.request.uncommitted = uncommitted
            requests.append(read)
        for number, response in zip(offsets, self._call(requests), strict=True):
            yield number, batches_in(response, offsets[number])

    def _call_coordinators(self, requests: Sequence[m.Message]) -> list[Response]:
        routed = [(AtLeader(GROUPS_TOPIC, number), one) for number, one in enumerate(requests)]
        return list(self._call(routed))

    def _call(
        self, requests: Sequence[RequestSpec], timeout_ms: int = TIMEOUT_MS
    ) -> Iterator[Response]:
        for some in batched(requests, REQUESTS_AT_ONCE, strict=False):
            yield from self._client.call_all(some, timeout_ms=timeout_ms)


def _is_in_memory(topic: TopicInfo) -> bool:
    return topic.config.get("storage") == "memory"


def _numbers(topic: TopicInfo) -> range:
    return range(sum(not row.creating for row in topic.partitions))


def _offsets_request(partitions: Sequence[_Partition], *, uncommitted: bool) -> m.Message:
    rows = [
        m.ListOffsetsPartition(topic.name, topic.topic_uuid, number, kind)
        for topic, number in partitions
        for kind in _KINDS
    ]
    return m.ListOffsetsRequest(rows, uncommitted)


def _bounds_of(rows: Sequence[m.ListOffsetsResult]) -> Bounds:
    start, end, compacted, horizon = rows
    return Bounds(
        start.offset,
        end.offset,
        compacted.offset,
        horizon.offset,
        end.leader_epoch,
        local_start=max(start.offset, start.local_start),
    )
