"""Finds the partitions whose logs differ between the sites, by comparing one batch of each.

Equal offsets do not prove equal records: a site that was restored from a backup assigns offsets a
second time. Logs that have diverged never agree again, so it is enough to compare the last batch.
A transaction ends with a gap, so a gap must match too, unless compaction or damage explains it.
"""

from collections.abc import Iterable, Mapping
from itertools import batched
from typing import NamedTuple

from msgspec import structs

from ringlog.client.errors import ErrorCode, ErrorInfo
from ringlog.client.network.partition_read import partition_read, read_within_quota
from ringlog.client.network.quota import is_held_by_quota
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol.messages import (
    COMPACTED,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
)
from ringlog.client.protocol.mirror import SiteTopic
from ringlog.services.mirror.sites import CHANGE_TIMEOUT_MS, Key, SiteClient
from ringlog.storage.records.batch import BatchHeader, iter_batches, read_header
from ringlog.storage.types import NO_PRODUCER_ID

CONCURRENT_READS = 16
"""Each read returns a whole batch, so this limits the memory that a comparison needs."""
LOOK_BACK_BYTES = 64 << 10

DIVERGED = {ErrorCode.LOG_DIVERGED, ErrorCode.OFFSET_OUT_OF_RANGE}
"""The errors of a source that lacks records which its copy has."""


class Prefix(NamedTuple):
    """The records of a copy below `end`, which its source should have too."""

    source: SiteTopic
    target: SiteTopic
    partition: int
    end: int


def compare(source: SiteClient, target: SiteClient, prefixes: Iterable[Prefix]) -> dict[Key, bool]:
    """Return whether each prefix is the same on both sites. Those that cannot be read are left out.

    Where the source has a gap, an earlier one is compared. A batch that
    either site has deleted counts as the same.
    """
    wanted = list(prefixes)
    found = {(one.target.name, one.partition): True for one in wanted if not one.end}
    wanted = [one for one in wanted if one.end]
    originals = _read_headers(source, [(one.source, one) for one in wanted])
    copies = _read_headers(target, [(one.target, one) for one in wanted])
    for one, original, copy in zip(wanted, originals, copies, strict=True):
        is_same = _agree(source, target, one, original, copy)
        is_gap = isinstance(original, BatchHeader) and original.is_empty
        if is_same is not False and is_gap and (earlier := _last_with_records(source, one)):
            shorter = one._replace(end=min(earlier.next_offset, one.end))
            (copied,) = _read_headers(target, [(one.target, shorter)])
            is_same = _agree(source, target, shorter, earlier, copied)
        if is_same is not None:
            found[one.target.name, one.partition] = is_same
    return found


def _agree(
    source: SiteClient,
    target: SiteClient,
    prefix: Prefix,
    original: BatchHeader | ErrorInfo | None,
    copy: BatchHeader | ErrorInfo | None,
) -> bool | None:
    """Compare the last batches of a prefix. Return None if one cannot be read."""
    if isinstance(original, ErrorInfo):
        return False if original.code in DIVERGED else None
    if isinstance(copy, ErrorInfo):
        return None
    if original is None or copy is None or original.is_lost or copy.is_lost:
        return True
    if original.is_empty != copy.is_empty:
        sides = (source, prefix.source), (target, prefix.target)
        return any(_may_be_compacted(site, topic, prefix) for site, topic in sides)
    return not differ(original, copy)


def _may_be_compacted(site: SiteClient, topic: SiteTopic, prefix: Prefix) -> bool:
    if "compact" in topic.config.get("cleanup.policy", ""):
        return True
    where = ListOffsetsPartition(topic.name, topic.topic_uuid, prefix.partition, COMPACTED)
    leader, request = AtLeader(topic.name, prefix.partition), ListOffsetsRequest([where])
    body = site.client.call(leader, request, timeout_ms=CHANGE_TIMEOUT_MS).body
    return not (isinstance(body, ListOffsetsResponse) and 0 <= body.results[0].offset < prefix.end)


def divergences(same: Mapping[Key, bool]) -> dict[Key, str]:
    """Describe each partition for which `compare` found a difference."""
    return {
        (name, number): f"{name}-{number} on the target has records that the source does not have"
        for (name, number), is_same in sorted(same.items())
        if not is_same
    }


def batch_request(where: FetchPartition) -> FetchRequest:
    """Return the request for the one batch at an offset."""
    return partition_read(structs.replace(where, max_bytes=1)).request


def header_in(response: Response, offset: int) -> BatchHeader | ErrorInfo | None:
    """Return the header that a `batch_request` found, or None if the batch has been deleted."""
    (row,) = response.expect(FetchResponse).results
    if row.error is not None:
        is_deleted = row.error.code == ErrorCode.OFFSET_OUT_OF_RANGE
        return None if is_deleted and offset < row.log_start else row.error
    if row.frame < 0:
        is_beyond = offset >= row.high_watermark
        return ErrorInfo(ErrorCode.OFFSET_OUT_OF_RANGE if is_beyond else ErrorCode.BUSY, "")
    return read_header(response.frames[row.frame])


def differ(original: BatchHeader, copy: BatchHeader) -> bool:
    """Return True if two batches that contain the same offset have different records."""
    if original.is_empty or copy.is_empty:
        return False  # each side compacts and repairs its own log
    is_thinned = original.has_gaps or copy.has_gaps
    if is_thinned or (original.producer_id == NO_PRODUCER_ID) != (
        copy.producer_id == NO_PRODUCER_ID
    ):
        # Compaction may have removed records or the producer id, which changes the CRC.
        shapes = {
            (one.base_offset, one.next_offset, one.base_timestamp) for one in (original, copy)
        }
        return len(shapes) > 1
    return (original.base_offset, original.crc) != (copy.base_offset, copy.crc)


def _last_with_records(source: SiteClient, prefix: Prefix) -> BatchHeader | None:
    """Look back from the end of a prefix for a batch that has records."""
    topic, offset = prefix.source, prefix.end - 1
    while offset:
        offset = max(0, prefix.end - 4 * (prefix.end - offset))
        row = FetchPartition(
            topic.name, topic.topic_uuid, prefix.partition, offset, LOOK_BACK_BYTES
        )
        frames = read_within_quota(source.client, row, CHANGE_TIMEOUT_MS).frames
        if not frames:
            break
        headers = (one for _, one in iter_batches(frames[0]) if one.base_offset < prefix.end)
        if found := [one for one in headers if not one.is_empty]:
            return found[-1]
    return None


def _read_headers(
    site: SiteClient, wanted: list[tuple[SiteTopic, Prefix]]
) -> list[BatchHeader | ErrorInfo | None]:
    rows = [
        FetchPartition(t.name, t.topic_uuid, one.partition, one.end - 1, 1) for t, one in wanted
    ]
    headers: list[BatchHeader | ErrorInfo | None] = []
    for part in batched(rows, CONCURRENT_READS, strict=False):
        requests = [(AtLeader(row.topic, row.partition), batch_request(row)) for row in part]
        responses = site.client.call_all(requests, timeout_ms=CHANGE_TIMEOUT_MS)
        for index, row in enumerate(part):
            if is_held_by_quota(responses[index]):
                responses[index] = read_within_quota(site.client, row, CHANGE_TIMEOUT_MS)
        headers += [
            ErrorInfo(ErrorCode.BUSY, "") if response.error else header_in(response, row.offset)
            for row, response in zip(part, responses, strict=True)
        ]
    return headers
