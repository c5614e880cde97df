"""List a group's running calls and failed records, and read their keys from the topics."""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from ringlog.client.admin.calls import Calls
from ringlog.client.admin.dead_letter_topic import FETCH_BYTES, PlainTopic, parse_fetch_response
from ringlog.client.errors import RinglogError, UnsupportedVersion
from ringlog.client.network.operations import SendRequests, Steps
from ringlog.client.network.partition_read import PartitionRead, partition_read
from ringlog.client.protocol.inspection import (
    MAX_INSPECTED,
    InspectedRecord,
    InspectGroupRequest,
    InspectGroupResponse,
)
from ringlog.client.protocol.messages import FetchPartition
from ringlog.client.runtime.config import check_number

DEFAULT_LIMIT = 50
KEYS_MS = 2_000
"""Keys are read for this long at most, because a partition may have no leader during an outage."""
_MAX_RANGES = 64


class OpenRecord(msgspec.Struct, frozen=True):
    """A record that is in a call, or that has failed and will be tried again."""

    topic: str
    """The topic's name."""
    partition: int
    """The partition number."""
    offset: int
    """The record's offset."""
    state: str
    """`running`, `waiting` (it has used no attempt, as in an outage) or `retrying`."""
    key: bytes | None
    """The stored key. It is None if there is none, or if `is_key_read` is False."""
    is_key_read: bool
    """False if the user may not read the topic, or the record could not be read in time."""
    member_id: str
    """The member that runs the call, or in which the record has failed. Empty if unknown."""
    age_seconds: float
    """The time since the call began, or else since the first failure. -1 if unknown."""
    attempt: int
    """The number of the running or the next attempt."""
    error: str
    """The latest error. Empty if there is none, or if the user may not read the topic."""
    next_try_seconds: float
    """The time until the next try is due, or -1 while the record is in a call."""
    records: int
    """The number of records in a batch, or in what a poll loop holds. This is the first of them."""


class MemberProcess(msgspec.Struct, frozen=True):
    """A member of an inspected group."""

    member_id: str
    """The member's unique id in the group."""
    client_id: str
    """The consumer's `client_id` setting."""
    host: str
    """The name of its host. Empty if unknown."""
    pid: int
    """Its process id, or 0 if that is unknown."""
    no_answer: str
    """Why its calls are missing from the inspection. Empty if it has answered."""


class GroupInspection(msgspec.Struct, frozen=True):
    """What a group's members are doing."""

    group_id: str
    """The group's id."""
    records: tuple[OpenRecord, ...]
    """The oldest records first. If there are more than the limit, running calls get half of it."""
    members: tuple[MemberProcess, ...]
    """The group's members."""
    running: int
    """The number of running calls."""
    waiting: int
    """The number of failed records that wait, and have used no attempt."""
    retrying: int
    """The number of failed records that have used an attempt."""
    left_out: int
    """How many of all those are not in `records`."""


class _Partition(NamedTuple):
    name: str
    topic_uuid: bytes
    number: int


class InspectionCalls(Calls):
    """The inspection of `client.admin.operations.AdminCalls`."""

    def inspect_group(self, group_id: str, *, limit: int = DEFAULT_LIMIT) -> Steps[GroupInspection]:
        """Implement `Admin.inspect_group`."""
        limit = check_number("limit", limit, 1, MAX_INSPECTED)
        request = InspectGroupRequest(group_id, limit, wait_ms=self._timeout_ms // 4)
        response = yield from self._ask_coordinator(group_id, request)
        if isinstance(response.error, UnsupportedVersion):
            raise UnsupportedVersion(
                f"the coordinator of group {group_id!r} cannot inspect it",
                hint="upgrade all brokers to 1.0.0",
            )
        found = response.expect(InspectGroupResponse)
        keys = yield from self._read_keys(found.records)
        records = tuple(_open_record(one, keys) for one in found.records)
        return GroupInspection(
            group_id,
            records,
            tuple(MemberProcess(*msgspec.structs.astuple(one)) for one in found.members),
            running=found.running,
            waiting=found.waiting,
            retrying=found.retrying,
            left_out=max(0, found.running + found.waiting + found.retrying - len(records)),
        )

    def _read_keys(
        self, records: Sequence[InspectedRecord]
    ) -> Steps[dict[tuple[_Partition, int], bytes | None]]:
        """Fetch the records, so that their keys need the right to read the topic."""
        unread = defaultdict[_Partition, list[int]](list)
        for record in sorted(records, key=lambda one: one.offset):
            unread[_partition_of(record)].append(record.offset)
        keys = {}
        until_ms = self._clock() + min(KEYS_MS, self._timeout_ms)
        while unread and (left_ms := until_ms - self._clock()) > 0:
            asked = list(unread.items())
            responses = yield SendRequests([_read(*one) for one in asked], left_ms)
            unread.clear()
            for (partition, offsets), response in zip(asked, responses, strict=True):
                with suppress(RinglogError):  # this partition's keys then stay unread
                    topic = PlainTopic(partition.name, partition.topic_uuid, partition.number + 1)
                    fetched = parse_fetch_response(topic, partition.number, offsets[0], response)
                    if fetched is not None:
                        keys.update({(partition, one.offset): one.key for one in fetched.records})
                        if rest := [one for one in offsets[1:] if one >= fetched.end]:
                            unread[partition] = rest
        return keys


def _partition_of(record: InspectedRecord) -> _Partition:
    return _Partition(record.topic, record.topic_uuid, record.partition)


def _read(partition: _Partition, offsets: Sequence[int]) -> PartitionRead:
    ranges = tuple((offset, offset + 1) for offset in offsets[:_MAX_RANGES])
    return partition_read(FetchPartition(*partition, offsets[0], FETCH_BYTES, ranges=ranges))


def _open_record(
    record: InspectedRecord, keys: dict[tuple[_Partition, int], bytes | None]
) -> OpenRecord:
    place = _partition_of(record), record.offset
    return OpenRecord(
        record.topic,
        record.partition,
        record.offset,
        record.state,
        key=keys.get(place),
        is_key_read=place in keys,
        member_id=record.member_id,
        age_seconds=record.age_ms / 1000 if record.age_ms >= 0 else -1,
        attempt=record.attempt,
        error=record.error,
        next_try_seconds=record.next_try_ms / 1000 if record.next_try_ms >= 0 else -1,
        records=record.records,
    )
