"""Reads the batches for a MirrorAppend that copies between two topics of this site.

A failback uses this to keep the records that both sites share off the link between them, wherever
the mirror runs. The batches are then appended with all the checks of any other MirrorAppend.
"""

from functools import partial

from msgspec import structs

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.client.errors import BrokerError, InvalidRequest, MirrorConflict, RequestTimedOut
from ringlog.client.network.partition_read import partition_read
from ringlog.client.network.requests import Response
from ringlog.client.protocol.messages import FetchPartition, FetchResponse
from ringlog.client.protocol.mirror import UNKNOWN, MirrorAppendRequest, MirrorPartition
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.gaps import clip_gap
from ringlog.storage.records.runs import iter_runs

READ_BYTES = 1 << 20
READ_TIMEOUT_MS = 4_000
MAX_READS = 16


def read_local_sources(append: Handler, context: Context, guard: SiteGuard) -> Handler:
    """Return a MirrorAppend handler that gives `append` a frame for each local source."""

    def handle(
        request: MirrorAppendRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        rows = list(request.partitions)
        waiting = {index: row.local for index, row in enumerate(rows) if row.local is not None}
        if not waiting:
            append(request, frames, reply, now_ms)
            return
        _check(rows, frames, guard)
        read: list[memoryview] = []

        def on_read(index: int, response: Response) -> None:
            if reply.done:
                return
            try:
                rows[index] = _with_frame(rows[index], response, read)
                del waiting[index]
                if not waiting:
                    filled = structs.replace(request, partitions=rows)
                    append(filled, read, reply, context.runtime.now_ms())
            except BrokerError as error:
                reply.fail(error)

        for index, source in list(waiting.items()):
            row = rows[index]
            offset = max(row.expected_offset, row.next_offset)
            where = FetchPartition(
                source.topic, source.topic_uuid, row.partition, offset, READ_BYTES
            )
            context.internal_client.request(
                *partition_read(where),
                timeout_ms=READ_TIMEOUT_MS,
                on_done=partial(on_read, index),
            )

    return handle


def _check(rows: list[MirrorPartition], frames: list[memoryview], guard: SiteGuard) -> None:
    if frames or sum(row.local is not None for row in rows) > MAX_READS:
        raise InvalidRequest(f"a request may have up to {MAX_READS} local sources, or else frames")
    for row in rows:
        if row.local is not None:
            lineage = guard.lineage(row.local.topic)
            if lineage is None or lineage.origin != row.origin:
                raise MirrorConflict(f"topic {row.local.topic[:255]!r} is not a copy of that topic")


def _with_frame(
    row: MirrorPartition, response: Response, frames: list[memoryview]
) -> MirrorPartition:
    """Add the batches in `response` that end in time to `frames`, and return the row for them."""
    assert row.local is not None
    result = response.body.results[0] if isinstance(response.body, FetchResponse) else None
    if result is None or result.frame < 0:
        error = response.error or (result and result.error)
        why = error.cause if error else "it has no records there"
        raise RequestTimedOut(f"cannot read {row.local.topic}-{row.partition}: {why}")
    data, end = memoryview(response.frames[result.frame]), row.local.end
    runs = iter_runs(data, split_at=end)
    cut = next((at for at, one in runs if one.next_offset > end), len(data))
    if not cut and (first := read_header(data)).is_empty and first.base_offset < end:
        data = memoryview(clip_gap(first, first.base_offset, end))  # it stays a harmless gap
        cut = len(data)
    if not cut:  # a batch contains the end only where one of the sites has a gap
        return structs.replace(row, next_offset=end, frame=UNKNOWN)
    frames.append(data[:cut])
    return structs.replace(row, frame=len(frames) - 1)
