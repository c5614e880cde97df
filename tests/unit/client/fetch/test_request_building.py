"""Tests for building fetch and list-offsets requests."""

import pytest

from ringlog.client.fetch import requests
from ringlog.client.fetch.partition_state import FetchState
from ringlog.client.fetch.requests import (
    FetchLimits,
    fetch_request,
    list_offsets_request,
    request_groups,
)
from ringlog.client.protocol.messages import EARLIEST, LATEST, FetchRequest, ListOffsetsRequest
from ringlog.storage.types import TopicPartition

LIMITS = FetchLimits(1, 500, 5_000, 1_000, 100_000)


def slots(count: int) -> list[FetchState]:
    made = [FetchState(TopicPartition("t", number)) for number in range(count)]
    for index, state in enumerate(made):
        state.topic_uuid = b"u"
        state.start_at(10 * index)
    return made


def test_fetch_has_one_entry_per_partition_at_its_fetch_offset() -> None:
    two = slots(2)
    request = fetch_request(7, dict.fromkeys(two, 1_000), LIMITS)
    assert isinstance(request.body, FetchRequest)
    rows = [(row.partition, row.offset, row.max_bytes) for row in request.body.partitions]
    assert rows == [(0, 0, 1_000), (1, 10, 1_000)]
    assert (request.broker_id, request.max_bytes) == (7, 2_000)
    assert all((state.fetching, state.request_broker) == (True, 7) for state in two)
    assert request.versions == [state.version for state in two]


@pytest.mark.parametrize(
    ("count", "granted", "of_each", "asked"),
    [(2, 300, 300, 600), (9, 1_000, 1_000, 5_000), (1, 3_000, 1_000, 3_000), (9, 0, 1, 1)],
)
def test_fetch_requests_the_granted_bytes_within_its_limits(
    count: int, granted: int, of_each: int, asked: int
) -> None:
    body = fetch_request(1, dict.fromkeys(slots(count), granted), LIMITS).body
    assert isinstance(body, FetchRequest)
    assert ({row.max_bytes for row in body.partitions}, body.max_bytes) == ({of_each}, asked)


@pytest.mark.parametrize(
    ("granted", "end", "min_bytes"), [(300, 9, 1), (300, 0, 800), (1_000, 9, 800)]
)
def test_backlog_with_a_small_share_does_not_wait_for_min_bytes(
    granted: int, end: int, min_bytes: int
) -> None:
    (state,) = slots(1)
    state.high_watermark = end
    body = fetch_request(1, {state: granted}, LIMITS._replace(min_bytes=800)).body
    assert isinstance(body, FetchRequest)
    assert body.min_bytes == min_bytes


def test_offset_lookup_requests_the_log_end_before_the_target() -> None:
    two = slots(2)
    two[0].resolve(EARLIEST)
    two[1].resolve(77)
    request = list_offsets_request(7, two)
    assert isinstance(request.body, ListOffsetsRequest)
    rows = [(row.partition, row.timestamp_ms) for row in request.body.partitions]
    assert rows == [(0, LATEST), (0, EARLIEST), (1, LATEST), (1, 77)]
    assert request.max_bytes == 0


def test_partitions_over_the_limit_go_into_the_next_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "MAX_PARTITIONS_PER_REQUEST", 2)
    three = slots(3)
    assert list(request_groups(three)) == [three[:2], three[2:]]
    assert list(request_groups(three[:2])) == [three[:2]]
