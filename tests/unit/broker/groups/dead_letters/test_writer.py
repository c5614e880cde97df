"""Dead letters are copied in batches, and once each whatever interrupts a batch."""

from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from ringlog.broker.groups.dead_letters.writer import (
    INITIAL_BACKOFF_MS,
    LINGER_MS,
    MAX_BACKOFF_MS,
    SLOW_RESPONSE_MS,
    _Copier,
)
from ringlog.broker.groups.heartbeats import HEALTH_AGE_MS
from ringlog.broker.groups.state.commands import CopyNumbered
from ringlog.client.errors import (
    DiskFull,
    InvalidTimestamp,
    NotLeader,
    OffsetOutOfRange,
    OutOfOrderSequence,
    RequestTimedOut,
)
from ringlog.client.network.requests import Response
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.records.gaps import gap_batch
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    ScriptedMember,
    described,
    fill,
    group_broker,
    records_of,
    restart_after_crash,
)

DLQ = f"{TOPIC}.{GROUP}.dlq"


class World:
    """A broker with a group member. `tamper` can change what the coordinator's requests do."""

    def __init__(self, batches=3, size=10, **settings):
        self.bench, self.client, self.topic_uuid = group_broker(1, **settings)
        for _ in range(batches):
            fill(self.bench, size)
        self.user = ScriptedMember(self.bench)
        self.user.join()
        self.user.begin()
        self.writes = []
        self.tamper = {}
        send = self.client.request

        def request(route, body, frames=(), *, timeout_ms, on_done):
            def forward(body=body, on_done=on_done):
                send(route, body, frames, timeout_ms=timeout_ms, on_done=on_done)

            if isinstance(body, m.ProduceRequest):
                self.writes.append(read_header(frames[0]))
            if tamper := self.tamper.get(type(body)):
                post = self.client.bench.post
                tamper(body, forward, lambda answer: post(lambda: on_done(answer)))
            else:
                forward()

        self.client.request = request

    def answer(self, kind, response):
        self.tamper[kind] = lambda _body, _forward, answer: answer(response)

    def time_out_writes(self, *, is_stored):
        def time_out(_body, forward, answer):
            if is_stored:
                forward(on_done=lambda _response: None)
            answer(Response(error=RequestTimedOut("the outcome is unknown")))

        self.tamper[m.ProduceRequest] = time_out

    def reject(self, offsets):
        failed = [g.Failure(at, at + 1, g.REJECT, -1, f"bad {at}", 1) for at in offsets]
        assert self.user.settle(self.topic_uuid, [], failed).error is None

    def recover(self):
        self.tamper.clear()
        self.bench.advance(MAX_BACKOFF_MS)

    def copied(self):
        return [int(dict(row.headers)["ringlog.dlq.offset"]) for row in records_of(self.bench, DLQ)]

    def counts(self):
        row = described(self.bench).partitions[0]
        return row.parked, row.lost, row.parking

    def why(self):
        self.bench.advance(HEALTH_AGE_MS)
        return described(self.bench).why


def test_records_with_different_reasons_share_one_write():
    world = World()
    world.reject(range(1, 30, 2))
    assert [header.record_count for header in world.writes] == [15]
    assert world.counts() == (15, 0, 0)
    for offset, copy in zip(range(1, 30, 2), records_of(world.bench, DLQ), strict=True):
        assert (copy.key, copy.value) == (b"k%d" % (offset % 10), b"%d" % (offset % 10))
        assert copy.headers == (
            ("h", b"x"),
            ("ringlog.dlq.topic", TOPIC.encode()),
            ("ringlog.dlq.partition", b"0"),
            ("ringlog.dlq.offset", b"%d" % offset),
            ("ringlog.dlq.timestamp_ms", b"-1"),
            ("ringlog.dlq.group", GROUP.encode()),
            ("ringlog.dlq.member", b"m"),
            ("ringlog.dlq.attempts", b"1"),
            ("ringlog.dlq.reason", b"bad %d" % offset),
            ("ringlog.dlq.parked_ms", b"%d" % copy.timestamp),
        )


def test_records_that_keep_failing_share_their_writes():
    world = World()
    writes = []
    world.tamper[m.ProduceRequest] = lambda _body, forward, _answer: writes.append(forward)
    world.reject([0])
    world.reject([2])
    world.tamper.clear()
    writes[0]()
    for offset in range(4, 30, 2):
        world.reject([offset])
    world.bench.advance(LINGER_MS)
    assert [header.record_count for header in world.writes] == [1, 14]
    assert world.copied() == list(range(0, 30, 2))


def test_all_partitions_wait_for_one_request_to_create_their_topic():
    bench, client, topic_uuid = group_broker(8)
    for partition in range(8):
        fill(bench, 1, partition)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    held = []
    send = client.request

    def request(route, body, *arguments, **options):
        if isinstance(body, g.PrepareGroupRequest):
            held.append(lambda: send(route, body, *arguments, **options))
        else:
            send(route, body, *arguments, **options)

    client.request = request
    for partition in range(8):
        failed = [g.Failure(0, 1, g.REJECT, -1, "bad", 1)]
        assert user.settle(topic_uuid, [], failed, partition=partition).error is None
    (prepare,) = held
    prepare()
    bench.advance(MAX_BACKOFF_MS)
    assert [len(records_of(bench, DLQ, partition)) for partition in range(8)] == [1] * 8


def test_no_batch_gets_the_epoch_of_a_one_group_redrive():
    copier = _Copier(SimpleNamespace(runtime=None, rng=Random(0)), None, (GROUP, b"", 0))
    assert max(copier._new_numbers().producer_epoch for _ in range(2**15)) < ONE_GROUP_EPOCH


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("crashes", [True, False])
@pytest.mark.parametrize("log_start", [0, 10])
def test_interrupted_batch_is_stored_once(is_stored, crashes, log_start):
    world = World()
    world.time_out_writes(is_stored=is_stored)
    world.reject([5, 15, 25])
    world.reject([12])  # must not join the batch that may be stored
    world.bench.delete_records(log_start, topic=TOPIC)
    if crashes:
        world.bench = restart_after_crash(world.bench, world.client)
    world.recover()
    assert world.copied() == ([5, 15, 25, 12] if is_stored or not log_start else [15, 25, 12])
    assert world.counts()[::2] == (3 if log_start else 4, 0)


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("is_lost", [True, False])
def test_retry_that_needs_several_reads_and_meets_a_gap(is_stored, is_lost):
    def read_one_batch(body, forward, answer):
        if body.partitions[0].offset in range(10, 20):
            gap = gap_batch(10, 20, 0, lost=is_lost)
            answer(Response(body=m.FetchResponse([m.FetchResult(30, 0, 0)]), frames=[gap]))
        else:
            forward(replace(body, max_bytes=1))

    world = World()
    world.time_out_writes(is_stored=is_stored)
    world.reject([5, 15, 16, 25])
    world.tamper = {m.FetchRequest: read_one_batch}
    world.bench.advance(MAX_BACKOFF_MS)
    assert world.copied() == ([5, 15, 16, 25] if is_stored else [5, 25])
    assert world.counts() == (2, 2 * is_lost, 0)


def test_batches_fit_the_size_limit_even_if_it_is_lowered_meanwhile():
    world = World()
    world.reject([0])
    world.bench.alter(DLQ, max_message_bytes="2000")
    world.reject(range(1, 20))
    assert len(world.writes) > 3
    assert max(header.size_bytes for header in world.writes) <= 2000
    world.time_out_writes(is_stored=False)
    world.reject(range(20, 30))
    world.bench.alter(DLQ, max_message_bytes="1024")
    world.recover()
    assert world.copied() == list(range(30))


def test_rejected_sequence_of_an_older_release_is_replaced():
    world = World()
    world.answer(m.FetchRequest, Response(error=DiskFull("no room")))
    world.reject([5])
    context = world.bench.core._groups.coordinator(g.coordinator_partition(GROUP)).context
    context.change(GROUP, [CopyNumbered(world.topic_uuid, 0, 5, 77 << 20, 0, 9)])

    def reject_once(_body, _forward, answer):
        world.tamper.clear()
        answer(Response(error=OutOfOrderSequence("8 is next")))

    world.tamper = {m.ProduceRequest: reject_once}
    world.bench.advance(MAX_BACKOFF_MS)
    assert [header.base_sequence for header in world.writes] == [9, 0]
    assert world.copied() == [5]


def test_nothing_is_written_before_its_sequence_has_committed():
    world = World()
    world.reject([0])
    world.bench.hold_flushes = True
    world.user.send_settle(world.topic_uuid, [], [g.Failure(1, 3, g.REJECT, -1, "", 1)])
    world.bench.settle()
    assert len(world.writes) == 1
    world.bench.hold_flushes = False
    world.bench.settle()
    assert world.copied() == [0, 1, 2]


def test_failed_step_is_retried_with_backoff():
    world = World()
    world.answer(m.ProduceRequest, Response(error=NotLeader("elsewhere")))
    world.reject([5])
    for attempts in range(1, 8):
        world.bench.advance(min(INITIAL_BACKOFF_MS << (attempts - 1), MAX_BACKOFF_MS) - 1)
        assert len(world.writes) == attempts
        world.bench.advance(1)
    world.recover()
    assert (world.copied(), described(world.bench).health) == ([5], "ok")


@pytest.mark.parametrize(
    ("kind", "who"), [(m.FetchRequest, "leader of orders-0"), (g.PrepareGroupRequest, "controller")]
)
def test_slow_response_is_reported_before_the_request_times_out(kind, who):
    world = World()
    world.tamper[kind] = lambda *_: None
    world.reject([5])
    world.bench.advance(SLOW_RESPONSE_MS - 1)
    assert described(world.bench).health == "ok"
    assert f"the {who} has not responded for 3 s" in world.why()


@pytest.mark.parametrize(
    ("frame", "error"),
    [
        (b"", None),
        (encode_batch([b"x"], base_offset=5)[:-1] + b"!", None),
        (encode_batch([b"x"], base_offset=3), None),
        (gap_batch(6, 9, 0), None),
        (b"", OffsetOutOfRange("beyond the end").info()),
    ],
    ids=["empty", "corrupt", "earlier", "later gap", "out of range"],
)
def test_response_without_the_record_is_a_failure_and_finishes_nothing(frame, error):
    world = World()
    body = m.FetchResponse([m.FetchResult(30, 0, 0, error)])
    world.answer(m.FetchRequest, Response(body=body, frames=[frame]))
    world.reject([5])
    assert "cannot be dead-lettered" in world.why()
    assert (world.writes, world.counts()) == ([], (0, 0, 1))
    world.recover()
    assert world.copied() == [5]


def test_copy_has_no_timestamp_if_the_leader_clock_is_far_behind():
    world = World()
    world.answer(m.ProduceRequest, Response(error=InvalidTimestamp("ahead")))
    world.reject([5])
    world.recover()
    assert [copy.timestamp for copy in records_of(world.bench, DLQ)] == [-1]


def test_record_with_too_many_headers_is_reported_as_a_failure(monkeypatch):
    world = World()
    monkeypatch.setattr("ringlog.storage.records.codec.MAX_HEADER_COUNT", 9)
    world.reject([9])
    assert "cannot be copied: more than 9 headers" in world.why()
