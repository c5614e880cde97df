"""A record costs a coordinator work only for its own partition, and no change is missed."""

import random
import sys

import pytest

from ringlog.broker.groups.log_ends import FAILED_PAUSE_MS, WAIT_MS
from ringlog.broker.groups.state.lease_policy import count_available
from ringlog.broker.groups.watch_ends import SESSION_IDLE_MS
from ringlog.client.errors import NoBrokerReachable
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import WatchedPartition, WatchEndsRequest, WatchEndsResponse
from ringlog.storage.records.codec import encode_batch
from tests.unit.broker.core_bench import Bench
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    LoopbackClient,
    fill,
    group_broker,
    nack,
    shared_pair,
)


@pytest.fixture(params=["local leader", "remote leader"])
def is_remote(request, monkeypatch):
    monkeypatch.setattr(LoopbackClient, "carries_watches", request.param == "remote leader")
    return LoopbackClient.carries_watches


def calls_for_a_record(partitions):
    bench, client, topic_uuid = group_broker(partitions)
    member, _ = shared_pair(bench)
    calls = 0

    def count(_frame, event, _argument):
        nonlocal calls
        calls += event == "call"

    def deliver(offset):
        waiting = member.acquire(wait_ms=1_000)
        fill(bench, 1)
        bench.advance(0)
        assert [row.start for row in waiting.result(g.AcquireResponse).ranges] == [offset]
        assert member.settle(topic_uuid, [offset, offset + 1]).error is None

    deliver(0)
    client.asked.clear()
    sys.setprofile(count)
    try:
        deliver(1)
    finally:
        sys.setprofile(None)
    return calls, client.asked


@pytest.mark.own_process
def test_record_is_leased_without_a_pause_and_costs_the_same_in_a_wide_group(is_remote):
    (narrow, _), (wide, asked) = calls_for_a_record(2), calls_for_a_record(60)
    assert wide < narrow + 30
    assert [request.partitions for request in asked] == ([[]] if is_remote else [])


def assert_full_scan_finds_nothing(bench, topic_uuid, partitions):
    (context,) = [one for one in bench.core.group_contexts().values() if one.groups.get(GROUP)]
    group = context.groups.get(GROUP)
    for number in range(partitions):
        key, partition = (topic_uuid, number), bench.core.partitions.find(TOPIC, b"", number)
        assert context.ends.known(key) == (partition.log.log_start, partition.high_watermark)
        ledger = group.ledgers[key]
        available = count_available(ledger, partition.high_watermark, bench.wall_ms, 1)
        assert key in group.active or not (ledger.leases or ledger.retries or any(available))


def test_full_scan_finds_no_further_work(is_remote):
    bench, client, topic_uuid = group_broker(5)
    members, rng = shared_pair(bench), random.Random(1)
    for _ in range(120):
        number, member, dice = rng.randrange(5), rng.choice(members), rng.random()
        if dice < 0.4:
            fill(bench, 2, number)
        elif dice < 0.5:
            body = m.DeleteRecordsRequest(TOPIC, b"", number, -1, 1_000)
            bench.request(m.ApiKey.DELETE_RECORDS, body, m.DeleteRecordsResponse)
        elif dice < 0.55 and is_remote:
            client.refuse = lambda _body: NoBrokerReachable("away")
            fill(bench, 1, number)
            fill(bench, 1, 0)
            client.refuse = lambda _body: None
            bench.advance(FAILED_PAUSE_MS)
        else:
            reply = member.acquire(3)
            bench.settle()
            for row in reply.result(g.AcquireResponse).ranges:
                failed = [nack(row.start, row.attempt, delay_ms=20)] if dice > 0.9 else []
                acked = [] if failed else [row.start, row.end]
                member.settle(topic_uuid, acked, failed, partition=row.partition)
        bench.advance(10)
        for each in members:
            each.heartbeat()
        assert_full_scan_finds_nothing(bench, topic_uuid, 5)


def test_session_keeps_changes_between_requests_and_ends_if_a_response_may_be_lost():
    bench = Bench()
    bench.create("a", 2)

    def ask(sequence, *numbers, wait_ms=0):
        rows = [WatchedPartition("a", b"", number, 0, 0) for number in numbers]
        return bench.send(m.ApiKey.WATCH_ENDS, WatchEndsRequest(rows, wait_ms, sequence))

    def result(reply):
        body = reply.result(WatchEndsResponse)
        return [(row.index, row.high_watermark) for row in body.changed], body.has_session

    assert result(ask(1, 0, 1)) == ([], True)
    bench.produce(encode_batch([b"1"]), topic="a", partition=1)
    assert result(ask(2)) == ([(1, 1)], True)
    assert result(ask(2)) == result(ask(4)) == ([], False)
    assert result(ask(1, 1)) == ([(0, 1)], False), "a delayed request starts no session"
    replaced = ask(3, wait_ms=WAIT_MS)
    assert not replaced.done
    assert result(ask(4, 0)) == ([], True)
    assert result(replaced) == ([], False)
    bench.advance(SESSION_IDLE_MS)
    assert result(ask(5)) == ([], False)
