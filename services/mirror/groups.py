"""Copies the progress of consumer groups from the primary to the standby.

A record that the standby considers finished must not be missing there for any reason:

- Offsets and acked ranges are cut off at the end of the copied log.
- A dead-lettered record counts as finished, so a group's progress is stored only when its dead
  letters have been copied up to where they ended after that progress was read.
- In the same way, a group that redrives dead letters waits for the topic that they return to.
- A group that is used in transactions waits for every partition that they may have written to,
  including the records there that are behind another producer's unfinished transaction.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec import structs

from ringlog.client.errors import RinglogError
from ringlog.client.group.offset_ranges import pairs
from ringlog.client.network.engine import RequestSpec
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER, AtLeader, Response
from ringlog.client.protocol.chunking import chunk_slices
from ringlog.client.protocol.groups import (
    GROUPS_TOPIC,
    PrepareGroupRequest,
    coordinator_partition,
)
from ringlog.client.protocol.messages import MetadataRequest, MetadataResponse
from ringlog.client.protocol.mirror import (
    ExportGroupsRequest,
    ExportGroupsResponse,
    GroupProgress,
    ImportGroupsRequest,
)
from ringlog.services.mirror.records import Route
from ringlog.services.mirror.sites import (
    CHANGE_TIMEOUT_MS,
    SURVEY_TIMEOUT_MS,
    Key,
    SiteClient,
    Survey,
)
from ringlog.services.mirror.topics import dead_letter_source, selected


class _Waiting(NamedTuple):
    rows: list[GroupProgress]
    needs: dict[Key, int]
    """The end offsets that the standby must reach first."""


class GroupCopier:
    """Call `read`, then survey both sites, then call `write`."""

    def __init__(self, source: SiteClient, target: SiteClient) -> None:
        self._source, self._target = source, target
        self.exported: dict[str, list[GroupProgress]] = {}
        """The result of the last `read`, by group."""
        self.transactional: dict[str, bool] = {}
        """Those of its groups that are used in transactions, and whether one is unfinished."""
        self._waiting: dict[str, _Waiting] = {}
        self._is_prepared = False
        self.error: RinglogError | None = None
        """An error of the last `read`, or of the `write` after it."""

    def read(self) -> None:
        """Read the progress of all groups from the primary."""
        client, self.exported, self.transactional = self._source.client, defaultdict(list), {}
        found = client.call(
            ANY_BROKER, MetadataRequest([GROUPS_TOPIC]), timeout_ms=SURVEY_TIMEOUT_MS
        )
        if not isinstance(found.body, MetadataResponse):
            self.error = found.error
            return
        numbers = range(len(found.body.topics[0].partitions))  # none before the first group
        responses = client.call_all(
            [(AtLeader(GROUPS_TOPIC, n), ExportGroupsRequest(n)) for n in numbers],
            timeout_ms=SURVEY_TIMEOUT_MS,
        )
        for response in responses:
            if isinstance(response.body, ExportGroupsResponse):
                self.transactional |= response.body.transactional or {}
                for row in response.body.rows:
                    self.exported[row.group_id].append(row)
        self.error = _first_error(responses)

    def write(self, routes: Sequence[Route], here: Survey, there: Survey) -> bool:
        """Store the progress that is safe to store. Return True if that was all of it."""
        is_whole = True
        if not self._is_prepared:
            self._prepare()
        dead_letters = [
            (topic.name, owner.name, group_id)
            for topic in selected(here, here.record.topics)
            for owner, group_id in [dead_letter_source(topic, here)]
            if owner is not None
        ]
        if self.error is None:  # do not revive a group that was deleted while it waited
            self._waiting = {one: row for one, row in self._waiting.items() if one in self.exported}
        outputs = _transactional_ends(here) if self.transactional else {}
        for group_id, rows in self.exported.items():
            needs = _needs(group_id, rows, dead_letters, here)
            if needs is not None and group_id in self.transactional:
                needs = None if outputs is None else needs | outputs
            older = self._waiting.get(group_id)
            if needs is None or not _has_reached(there, needs):
                is_whole = False
                if needs is None or older is not None:
                    continue  # keep the older progress, or a busy group would wait for ever
            self._waiting[group_id] = _Waiting(rows, needs)
        ready = [one for one, row in self._waiting.items() if _has_reached(there, row.needs)]
        rows = [row for group_id in ready for row in self._waiting.pop(group_id).rows]
        requests = list(_imports(rows, routes, there))
        responses = self._target.client.call_all(requests, timeout_ms=SURVEY_TIMEOUT_MS)
        self.error = self.error or _first_error(responses)
        return is_whole and self.error is None

    def _prepare(self) -> None:
        """Create `__groups` on the standby, which consumers that follow a failover expect."""
        request = PrepareGroupRequest("mirror", [], "", CHANGE_TIMEOUT_MS)
        response = self._target.client.call(AT_CONTROLLER, request, timeout_ms=CHANGE_TIMEOUT_MS)
        self._is_prepared, self.error = response.error is None, response.error or self.error


def _first_error(responses: Sequence[Response]) -> RinglogError | None:
    return next((response.error for response in responses if response.error), None)


def _needs(
    group_id: str, rows: list[GroupProgress], dead_letters: list[tuple[str, str, str]], here: Survey
) -> dict[Key, int] | None:
    """Return the ends of the topics that a group's progress depends on, or None if unknown."""
    read = {row.topic for row in rows}
    names = {name for name, _, owner_group in dead_letters if owner_group == group_id}
    names |= {owner for name, owner, _ in dead_letters if name in read}
    return _ends(names, here)


def _transactional_ends(here: Survey) -> dict[Key, int] | None:
    """Return the ends of the partitions that transactions have written to, or None if unknown."""
    ends = _ends([topic.name for topic in selected(here, here.record.topics)], here)
    return ends and {key: end for key, end in ends.items() if here.partitions[key].has_transactions}


def _ends(names: Iterable[str], here: Survey) -> dict[Key, int] | None:
    keys = [(name, number) for name in names for number in range(here.topics[name].partitions)]
    rows = {key: here.partitions[key] for key in keys if key in here.partitions}
    if len(rows) < len(keys):
        return None
    return {key: row.high_watermark + row.held_back for key, row in rows.items()}


def _has_reached(there: Survey, needs: dict[Key, int]) -> bool:
    found = there.partitions
    return all(key in found and found[key].high_watermark >= end for key, end in needs.items())


def _imports(
    rows: list[GroupProgress], routes: Sequence[Route], there: Survey
) -> Iterator[RequestSpec]:
    copies = {route.source.topic_uuid: route.target.topic_uuid for route in routes}
    by_coordinator = defaultdict(list)
    for row in rows:
        copied = there.partitions.get((row.topic, row.partition))
        if not row.topic and there.is_able:
            by_coordinator[coordinator_partition(row.group_id)].append(row)
        elif copied is not None and copied.topic_uuid == copies.get(row.topic_uuid):
            end = copied.high_watermark
            kept = [(first, min(last, end)) for first, last in pairs(row.settled) if first < end]
            by_coordinator[coordinator_partition(row.group_id)].append(
                structs.replace(
                    row,
                    topic_uuid=copied.topic_uuid,
                    offset=min(row.offset, end),
                    settled=[bound for pair in kept for bound in pair],
                )
            )
    for number, found in by_coordinator.items():
        for part in chunk_slices(found):
            request = ImportGroupsRequest(there.record.version, number, found[part])
            yield AtLeader(GROUPS_TOPIC, number), request
