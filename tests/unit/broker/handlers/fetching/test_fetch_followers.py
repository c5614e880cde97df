"""A follower serves committed records to readers that allow it, or sends them to the leader."""

import pytest

from ringlog.client.errors import ErrorCode
from ringlog.client.protocol import messages as m
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.gaps import gap_batch
from tests.unit.broker.core_bench import batch, fetched
from tests.unit.broker.replicated import Replicated


@pytest.fixture
def cluster():
    """Broker 1 leads, and has offsets 0 and 1. The group sleeps."""
    made = Replicated()
    made.produce(b"a", b"b")
    made.until(lambda: made.partition_on(3).group.is_asleep)
    return made


def fetch(cluster, offset, wait_ms=0, *, epoch=-1, allows=True, **options):
    rows = [m.FetchPartition("t", b"", 0, offset, 1 << 20, epoch, allows_follower=allows)]
    if options.get("session_epoch"):
        rows = []
    body = m.FetchRequest(wait_ms, 1, 1 << 20, rows, reads_gaps=True, **options)
    reply = cluster.bench(3).send(m.ApiKey.FETCH, body)
    cluster.settle()
    return reply


def is_refusal(reply):
    """A refusal has no offsets, from which a client could draw conclusions."""
    return [
        (row.error and row.error.code, row.high_watermark, row.log_start, row.frame)
        for row in reply.result(m.FetchResponse).results
    ] == [(ErrorCode.NOT_LEADER, -1, -1, -1)]


def test_follower_answers_only_if_allowed(cluster):
    cluster.advance(10_000)
    assert fetched(fetch(cluster, 0)) == [0, 1]
    assert is_refusal(fetch(cluster, 0, allows=False))


def test_stored_record_is_withheld_until_it_commits():
    cluster = Replicated(5)
    for number in (2, 4, 5):
        cluster.bench(number).hold_flushes = True
    cluster.bench(1).send_produce(batch(b"a"))
    cluster.advance(500)
    assert cluster.partition_on(3).log.written.offset == 1
    reply = fetch(cluster, 0, 20_000)
    assert not reply.done
    cluster.bench(2).hold_flushes = False
    cluster.until(lambda: reply.done, 1_000)
    assert fetched(reply) == [0]


def test_local_write_wakes_a_fetch_of_a_committed_record(cluster):
    cluster.bench(3).hold_flushes = True
    reply = fetch(cluster, 2, 20_000)
    cluster.produce(b"c")
    cluster.advance(500)
    assert not reply.done
    cluster.bench(3).hold_flushes = False
    cluster.settle()
    assert fetched(reply) == [2]


def test_only_the_leader_reports_a_wrong_position(cluster):
    assert is_refusal(fetch(cluster, 3))
    assert is_refusal(fetch(cluster, 2, epoch=0))
    cluster.bench(1).send(m.ApiKey.DELETE_RECORDS, m.DeleteRecordsRequest("t", b"", 0, 1, 10_000))
    cluster.advance(1_000)
    assert is_refusal(fetch(cluster, 0))
    assert fetched(fetch(cluster, 1)) == [1]


def test_only_the_leader_reports_lost_records(cluster):
    lost = gap_batch(2, 5, 1, lost=True)
    cluster.partition_on(1).append_copy(lost, read_header(lost), cluster.bench(1).wall_ms)
    cluster.partition_on(1).pump()
    cluster.until(lambda: cluster.partition_on(3).readable_end == 5)
    assert is_refusal(fetch(cluster, 2))


def stall_disk(cluster):
    cluster.bench(3).hold_flushes = True
    cluster.produce(b"c")


def remove(cluster):
    group = cluster.partition_on(1).group
    group.change(lambda members: members.without(cluster.directory_id(3)))


@pytest.mark.parametrize("fault", [stall_disk, lambda one: one.cut_link(1, 3), remove])
def test_waiting_session_is_sent_to_the_leader(cluster, fault):
    assert not fetch(cluster, 2, session_id=1).result(m.FetchResponse).results
    fault(cluster)
    cluster.advance(3_000)
    assert is_refusal(fetch(cluster, 2, session_id=1, session_epoch=1))
    assert is_refusal(fetch(cluster, 0))


def test_follower_serves_again_once_it_has_caught_up(cluster):
    stall_disk(cluster)
    cluster.advance(3_000)
    cluster.bench(3).hold_flushes = False
    cluster.advance(1_000)
    assert fetched(fetch(cluster, 2)) == [2]
