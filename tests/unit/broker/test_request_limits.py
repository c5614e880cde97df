"""Boundary tests for the numbers in requests, run against a whole broker core.

Each error must name the limit or the problem. Numbers over 63 bits are rejected earlier, by
`client.protocol.struct`. Batch and frame sizes are tested with the codec and the reactor.
"""

from collections.abc import Callable
from typing import NamedTuple

import pytest

from ringlog.client.errors import BrokerError, ErrorInfo, error_from
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.group_admin import ResetGroupRequest, ResetPartition
from ringlog.client.protocol.groups import (
    MAX_METADATA_BYTES,
    CommitOffsetsRequest,
    CommitOffsetsResponse,
    CommitPartition,
)
from tests.unit.broker.core_bench import Bench, batch
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, ScriptedMember, fill, group_broker

PARTITIONS = 20
LAST_PARTITION = 1
BEYOND = [2**31 - 1, 2**31, 2**62, 2**63 - 1]


class Limit(NamedTuple):
    """The valid range of a field. `ask` sends a request with a value and raises any error."""

    ask: Callable[[int], object]
    least: int | None
    """The minimum, or None if lower values are impossible or have a special meaning."""
    most: int


def partitions(number: int) -> None:
    bench = Bench(max_partitions=PARTITIONS)
    bench.create("t", number)


def partitions_in_all(number: int) -> None:
    bench = Bench(max_partitions=PARTITIONS)
    bench.create("t", 1)
    bench.request(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest("t", number, 1000), m.Done)


def name(length: int) -> None:
    bench = Bench()
    bench.create("n" * max(0, min(length, 1000)))


def replicas(number: int) -> None:
    bench = Bench()
    bench.create("t", 1, replication_factor=number)


def partition_of_a_batch(number: int) -> None:
    bench = Bench()
    bench.create("t", LAST_PARTITION + 1)
    bench.produce(batch(), partition=number)


def partition_of_a_fetch(number: int) -> None:
    bench = Bench()
    bench.create("t", LAST_PARTITION + 1)
    bench.fetch(partition=number)


def offset_of_a_fetch(number: int) -> None:
    bench = Bench()
    bench.create("t")
    bench.produce(batch(b"a", b"b"))
    bench.fetch(number)


def acks(number: int) -> None:
    bench = Bench()
    bench.create("t")
    bench.produce(batch(), acks=number)


def metadata_of_a_commit(length: int) -> None:
    bench, user, topic_uuid = member()
    row = CommitPartition(TOPIC, topic_uuid, 0, 1, -1, "m" * min(length, 10_000))
    body = CommitOffsetsRequest(GROUP, user.name, user.epoch, [row])
    answer = bench.request(m.ApiKey.COMMIT_OFFSETS, body, CommitOffsetsResponse)
    raise_error(answer.results[0].error)


def partition_of_a_reset(number: int) -> None:
    bench, _, topic_uuid = member()
    rows = [ResetPartition(number, 0)]
    body = ResetGroupRequest(GROUP, TOPIC, topic_uuid, rows, force=True)
    bench.request(m.ApiKey.RESET_GROUP, body, m.Done)


def member() -> tuple[Bench, ScriptedMember, bytes]:
    bench, _, topic_uuid = group_broker(LAST_PARTITION + 1)
    fill(bench, 10)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    user.heartbeat(owned=user.owned())
    return bench, user, topic_uuid


def raise_error(error: ErrorInfo | None) -> None:
    if error is not None:
        raise error_from(error)


LIMITS = [
    Limit(partitions, 1, PARTITIONS),
    Limit(partitions_in_all, 2, PARTITIONS),
    Limit(name, 1, 249),
    Limit(replicas, None, 1),
    Limit(partition_of_a_batch, 0, LAST_PARTITION),
    Limit(partition_of_a_fetch, 0, LAST_PARTITION),
    Limit(offset_of_a_fetch, 0, 2),
    Limit(acks, -1, 1),
    Limit(metadata_of_a_commit, None, MAX_METADATA_BYTES),
    Limit(partition_of_a_reset, 0, LAST_PARTITION),
]


@pytest.mark.parametrize("limit", LIMITS, ids=lambda limit: limit.ask.__name__)
def test_values_within_limits_are_accepted_and_others_rejected(limit: Limit) -> None:
    limit.ask(limit.most)
    beyond = [limit.most + 1, *BEYOND]
    if limit.least is not None:
        limit.ask(limit.least)
        beyond.append(limit.least - 1)
    for number in beyond:
        with pytest.raises(BrokerError):
            limit.ask(number)


@pytest.mark.parametrize("number", BEYOND)
def test_huge_waits_and_sizes_are_clamped_to_the_broker_limits(number: int) -> None:
    bench = Bench(fetch_max_wait_ms=1000, fetch_max_bytes=1 << 20)
    bench.create("t")
    for _ in range(3):
        bench.produce(batch(bytes(600_000)))
    assert len(bench.fetch(max_wait_ms=number, min_bytes=1, max_bytes=number)) == 1
    waiting = bench.send_fetch(3, max_wait_ms=number, min_bytes=number, max_bytes=number)
    bench.advance(1000)
    assert waiting.done
