"""Find and read the dead-letter topics of a source topic and a consumer group.

A dead-letter topic is identified only by its `ringlog.dead_letter_of` setting, never by its name or
by the group's current settings. Dead letters therefore stay accessible after the group is
reconfigured or deleted, and an unrelated topic with a matching name is never read or purged.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from ringlog.client.errors import CorruptRecord, OffsetNotAvailable, RinglogError, error_from
from ringlog.client.group import dead_letters
from ringlog.client.group.offset_ranges import count_within
from ringlog.client.group_info import REDRIVE_SUFFIX as REDRIVE_SUFFIX
from ringlog.client.group_info import DeadLetter
from ringlog.client.network.operations import SendRequests, Steps
from ringlog.client.network.partition_read import PartitionRead, partition_read
from ringlog.client.network.quota import is_held_by_quota
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol.messages import (
    EARLIEST,
    LATEST,
    FetchPartition,
    FetchResponse,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
    TopicMetadata,
)
from ringlog.client.protocol.owned_topics import DEAD_LETTER_SUFFIX, DEAD_LETTERS, apparent_owner
from ringlog.client.record import Record
from ringlog.storage.errors import CorruptBatch
from ringlog.storage.records.batch import check_batch
from ringlog.storage.records.codec import decode_as
from ringlog.storage.records.one_group import only_group
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH, Buffer

AUTO = dead_letters.AUTO
REDRIVE_KEPT_LENGTH = 224
"""The characters of a long group id that fit in its redrive group's id, before the hash."""

FETCH_BYTES = 1 << 20
FETCH_WAIT_MS = 500
MAX_EMPTY_FETCHES = 20


class DeadLetterTopic(NamedTuple):
    """A dead-letter topic, with the source `topic` and the group whose failed records it holds."""

    name: str
    topic_uuid: bytes
    partitions: int
    topic: str
    group_id: str

    @property
    def redrive_group(self) -> str:
        """The id of the group that tracks which of these dead letters were redriven."""
        return redrive_group_of(self.group_id)

    def owns(self, letter: DeadLetter) -> bool:
        """Return True for a dead letter of this topic and group, in its own partition."""
        is_in_place = letter.partition == letter.record.partition
        return is_in_place and (letter.topic, letter.group_id) == (self.topic, self.group_id)


class PlainTopic(NamedTuple):
    """Any other topic to read. An empty `topic_uuid` means the topic that has the name now."""

    name: str
    topic_uuid: bytes
    partitions: int


TopicToRead = DeadLetterTopic | PlainTopic


def redrive_group_of(group_id: str) -> str:
    """Return the id of the group that tracks the redrives of a group."""
    if len(group_id + REDRIVE_SUFFIX) <= MAX_TOPIC_NAME_LENGTH:
        return group_id + REDRIVE_SUFFIX
    # Add a hash so that ids that differ only in the truncated part stay distinct.
    digest = hashlib.blake2b(group_id.encode(), digest_size=8).hexdigest()
    return f"{group_id[:REDRIVE_KEPT_LENGTH]}-{digest}{REDRIVE_SUFFIX}"


class RedrivenOffsets(NamedTuple):
    """The offsets in one dead-letter partition that have been redriven.

    These are all offsets below `committed`, plus the half-open ranges in `settled`, which is a flat
    list: `[start, end, start, end, ...]`.
    """

    committed: int = 0
    settled: Sequence[int] = ()

    def __contains__(self, offset: object) -> bool:
        """Return True if the dead letter at `offset` has been redriven."""
        if not isinstance(offset, int):
            return False
        return offset < self.committed or bisect_right(self.settled, offset) % 2 == 1

    def count_pending(self, start: int, end: int) -> int:
        """Return the number of offsets in [start, end) that have not been redriven."""
        start = min(end, max(start, self.committed))
        return end - start - count_within(self.settled, start, end)


class FetchedRecords(NamedTuple):
    """Records fetched from one partition, from the requested offset up to `end` (exclusive)."""

    records: list[Record]
    end: int
    copies: frozenset[int] = frozenset()
    """The offsets of the records that were redriven for one group."""


OffsetBounds = Mapping[int, tuple[int, int]]
"""The log start offset and the end offset (exclusive), by partition number."""
PartitionErrors = dict[int, RinglogError]
"""The error of each failed partition, by partition number."""


def dead_letter_topic_name(setting: str | int | None, topic: str, group_id: str) -> str:
    """Return the dead-letter topic name for a group's `dead_letter_topic` setting.

    A disabled setting yields the default name, because dead-lettering may have been enabled
    earlier.
    """
    if isinstance(setting, str) and setting not in {"", AUTO}:
        return setting
    return f"{topic}.{group_id}{DEAD_LETTER_SUFFIX}"


def find_dead_letter_topics(
    topics: Sequence[TopicMetadata], topic: str, group_id: str, timeout_ms: int
) -> Steps[list[DeadLetterTopic]]:
    """Return those of `topics` that hold the dead letters of `topic` and `group_id`.

    There can be several if the group's setting was changed or the source topic was recreated.
    """
    found = []
    for row in topics:
        owner = apparent_owner(row.name, row.dead_letter_of)
        if owner.kind is DEAD_LETTERS and owner.group_id == group_id:
            dlq = yield from resolve_dead_letter_topic(row, topics, timeout_ms)
            if dlq.topic == topic:
                found.append(dlq)
    return found


def resolve_dead_letter_topic(
    row: TopicMetadata, topics: Sequence[TopicMetadata], timeout_ms: int
) -> Steps[DeadLetterTopic]:
    """Identify the source topic and the group of the dead-letter topic `row`.

    If the source topic was deleted, its name is read from the headers of a dead letter. If there is
    no dead letter either, the result's `topic` is empty.
    """
    owner = apparent_owner(row.name, row.dead_letter_of)
    name = next((one.name for one in topics if one.topic_uuid.hex() == owner.uuid_hex), "")
    dlq = DeadLetterTopic(row.name, row.topic_uuid, len(row.partitions), name, owner.group_id)
    return dlq if name else dlq._replace(topic=(yield from _read_source_topic(dlq, timeout_ms)))


def _read_source_topic(dlq: DeadLetterTopic, timeout_ms: int) -> Steps[str]:
    """Return the source topic named in a dead letter's headers, or "" if there is none."""
    ends = yield from list_offset_bounds(dlq, timeout_ms)
    for number, (start, end) in enumerate(ends):
        if start < end:
            fetched_by_partition = yield from fetch_records(dlq, {number: start}, timeout_ms)
            letters = map(DeadLetter.of, fetched_by_partition[number].records)
            letter = next(filter(None, letters), None)
            if letter is not None:
                return letter.topic
    return ""


def list_offset_bounds(topic: TopicToRead, timeout_ms: int) -> Steps[list[tuple[int, int]]]:
    """Return the start and end offset of each partition, or raise the first partition error."""
    ends, errors = yield from try_list_offset_bounds(
        topic.name, topic.topic_uuid, range(topic.partitions), timeout_ms
    )
    if errors:
        raise errors[min(errors)]
    return list(ends.values())


def try_list_offset_bounds(
    topic: str,
    topic_uuid: bytes,
    numbers: Sequence[int],
    timeout_ms: int,
) -> Steps[tuple[OffsetBounds, PartitionErrors]]:
    """Return the start and end offsets of partitions, and the errors of those that failed.

    The requests run in parallel, so all unavailable partitions together cost one `timeout_ms`.
    The ends include unfinished transactions, so a read that one holds up fails in `fetch_records`.
    """
    responses = yield SendRequests(
        [
            (
                AtLeader(topic, number),
                ListOffsetsRequest(
                    [
                        ListOffsetsPartition(topic, topic_uuid, number, at)
                        for at in (EARLIEST, LATEST)
                    ],
                    uncommitted=True,
                ),
            )
            for number in numbers
        ],
        timeout_ms,
    )
    ends: dict[int, tuple[int, int]] = {}
    errors: PartitionErrors = {}
    for number, response in zip(numbers, responses, strict=True):
        if response.error is not None:
            errors[number] = response.error
            continue
        start, end = response.expect(ListOffsetsResponse).results
        if info := start.error or end.error:
            errors[number] = error_from(info)
        else:
            ends[number] = start.offset, end.offset
    return ends, errors


def fetch_records(
    topic: TopicToRead,
    offsets: dict[int, int],
    timeout_ms: int,
) -> Steps[dict[int, FetchedRecords]]:
    """Fetch at least one batch from each given partition and offset, in parallel.

    A wait for the user's quota has no limit.

    Raises:
        OffsetNotAvailable: Repeated fetches returned nothing although the offset exists.
        CorruptRecord: A batch could not be verified or decoded.
        RinglogError: A partition leader returned an error.
    """
    fetched_by_partition: dict[int, FetchedRecords] = {}
    rounds = 0
    while rounds < MAX_EMPTY_FETCHES:
        missing = {
            number: at for number, at in offsets.items() if number not in fetched_by_partition
        }
        if not missing:
            return fetched_by_partition
        responses = yield SendRequests(
            [read_at(topic, number, offset) for number, offset in missing.items()],
            timeout_ms,
        )
        for (number, offset), response in zip(missing.items(), responses, strict=True):
            fetched = parse_fetch_response(topic, number, offset, response)
            if fetched is not None:
                fetched_by_partition[number] = fetched
        if not any(map(is_held_by_quota, responses)):
            rounds += 1
    if len(fetched_by_partition) < len(offsets):
        number = min(offsets.keys() - fetched_by_partition.keys())
        raise OffsetNotAvailable(
            f"{topic.name}-{number} returned no records at offset {offsets[number]}",
            hint="try again; ringlog transaction list shows if a transaction holds them up",
        )
    return fetched_by_partition


def read_at(topic: TopicToRead, number: int, offset: int) -> PartitionRead:
    """Return the fetch of a partition's batches from an offset."""
    target = FetchPartition(topic.name, topic.topic_uuid, number, offset, FETCH_BYTES)
    return partition_read(target, wait_ms=FETCH_WAIT_MS)


def parse_fetch_response(
    topic: TopicToRead, number: int, offset: int, response: Response
) -> FetchedRecords | None:
    """Return the records of a `read_at`, if there are any. Raises as `fetch_records`."""
    result = response.expect(FetchResponse).results[0]
    if result.error is not None:
        raise error_from(result.error)
    if result.frame < 0:
        return None
    try:
        return _decode_batches(topic, number, offset, response.frames[result.frame])
    except CorruptBatch as error:
        raise CorruptRecord(
            f"{topic.name}-{number} at offset {offset}: {error}", hint=error.hint
        ) from error


def _decode_batches(
    topic: TopicToRead, number: int, offset: int, frame: Buffer
) -> FetchedRecords | None:
    make = partial(Record, topic.name, number)
    records: list[Record] = []
    copies: set[int] = set()
    at, end = 0, offset
    while at < len(frame):
        header = check_batch(frame, at, max_bytes=len(frame))
        batch = decode_as(make, frame, at, header, from_offset=offset)
        if batch and only_group(header, batch[0].headers) is not None:
            copies.update(record.offset for record in batch)
        records += batch
        at += header.size_bytes
        end = max(end, header.next_offset)
    return FetchedRecords(records, end, frozenset(copies)) if end > offset else None
