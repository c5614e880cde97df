"""One read of one partition's batches, for code that is not a consumer."""

from typing import TYPE_CHECKING, NamedTuple

from ringlog.client.errors import error_from
from ringlog.client.network.quota import is_held_by_quota
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol.messages import FetchPartition, FetchRequest, FetchResponse
from ringlog.storage.types import Buffer

if TYPE_CHECKING:
    from ringlog.client.network.io_thread import Client


class PartitionRead(NamedTuple):
    """A fetch and its route. As a pair, it can be passed to `call_all` or `SendRequests`."""

    route: AtLeader
    request: FetchRequest


def partition_read(where: FetchPartition, *, wait_ms: int = 0) -> PartitionRead:
    """Return the read of the committed batches at an offset. The first may exceed `max_bytes`."""
    request = FetchRequest(
        max_wait_ms=wait_ms,
        min_bytes=1,
        max_bytes=where.max_bytes,
        partitions=[where],
        reads_gaps=True,
    )
    return PartitionRead(AtLeader(where.topic, where.partition), request)


def read_within_quota(client: Client, where: FetchPartition, timeout_ms: int) -> Response:
    """Make a read, and repeat it for as long as the user's quota holds it back."""
    while True:
        response = client.call(*partition_read(where), timeout_ms=timeout_ms)
        if not is_held_by_quota(response):
            return response


def batches_in(response: Response, offset: int) -> Buffer:
    """Return what a read at `offset` found: nothing if it has been deleted or is not readable yet.

    Raises:
        RinglogError: The request or the partition failed.
    """
    (result,) = response.expect(FetchResponse).results
    if result.error is not None and offset >= result.log_start:
        raise error_from(result.error)
    return response.frames[result.frame] if result.frame >= 0 else b""
