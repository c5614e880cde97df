"""Collect the counts that listings and dry runs show, without waiting long for any of them."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress

from ringlog.client import Admin, RinglogError
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.protocol.messages import MetadataRequest, MetadataResponse
from ringlog.client.protocol.owned_topics import Owner, apparent_owner
from ringlog.client.topic_info import TopicInfo
from ringlog.tools.cli.copies.backup_requests import client_config
from ringlog.tools.cli.options import BOOTSTRAP_TIMEOUT_MS
from ringlog.tools.cli.output import without_warnings

TIMEOUT_MS = 5_000
"""For one request."""
_TOTAL_TIMEOUT_S = 10
_THREADS = 16


@contextmanager
def impatient_admin(servers: str | None) -> Iterator[Admin]:
    """Yield an `Admin` that gives up quickly and logs nothing, for details that may be missing."""
    admin = Admin(servers, bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS, request_timeout_ms=TIMEOUT_MS)
    with without_warnings(), admin:
        yield admin


def ask_each[T](ask: Callable[[str], T], names: Sequence[str]) -> dict[str, T]:
    """Return the answer for each name, except those that fail or do not come in time."""
    pool = ThreadPoolExecutor(_THREADS)
    try:
        futures = {pool.submit(ask, name): name for name in names}
        done = wait(futures, _TOTAL_TIMEOUT_S).done
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # closing the client ends the running calls
    answers = {}
    for future in done:
        with suppress(RinglogError):
            answers[futures[future]] = future.result()
    return answers


def records_in(topic: TopicInfo) -> int | None:
    """Count a topic's records. Return None if a partition is unavailable."""
    if any(row.log_start < 0 for row in topic.partitions):
        return None
    return sum(row.records_before(row.high_watermark + row.held_back) for row in topic.partitions)


def dead_letter_topics(servers: str | None) -> dict[str, Owner]:
    """Return the owner of each dead-letter topic. `Admin` would need a request for each topic."""
    with closing(Client(client_config(servers, "-b"))) as client:
        request = MetadataRequest(None, purpose="list")
        found = client.call(ANY_BROKER, request, timeout_ms=TIMEOUT_MS).expect(MetadataResponse)
    rows = (row for row in found.topics if row.dead_letter_of)
    return {row.name: apparent_owner(row.name, row.dead_letter_of) for row in rows}
