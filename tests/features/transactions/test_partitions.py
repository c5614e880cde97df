"""The committed view of a partition, with retention, compaction and damage."""

import random

import pytest

from ringlog.client import Admin, Consumer
from ringlog.client.protocol import messages as m
from ringlog.storage.log.committed_view import committed_view
from ringlog.storage.log.producer_replay import PRODUCER_CACHES, producers_at
from ringlog.storage.log.read import ReadResult
from ringlog.storage.records.batch import assign, iter_batches, read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.records.markers import marker_batch
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.transaction_state import Outcomes, TransactionState
from tests.features.transactions.raw import RawProducer, read, transactional_batch, values
from tests.fixtures import gaps
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.compaction import KeyedLog
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import records_in


@pytest.fixture
def client(broker):
    with broker.client() as client:
        client.create_topic("t", config=gaps.COMPACT | {"delete.retention.ms": "0"})
        yield client


def plain(value):
    return encode_batch([value], keys=[value], timestamps=1)


@pytest.mark.parametrize("seed", range(3))
def test_every_range_of_a_log_has_exactly_its_committed_records(seed):
    """There are enough aborted transactions to fill several chunks of the index."""
    rng, state, log, pending, kept = random.Random(seed), TransactionState(), [], {}, set()
    while len(log) < 1_500 or pending:
        producer, offset = rng.choices(range(4), [1, 20, 20, 20])[0], len(log)
        if producer in pending and (rng.random() < 0.7 or offset >= 1_500):
            commits, offsets = rng.random() < 0.3, pending.pop(producer)
            kept.update(offsets if commits else ())
            batch = marker_batch(commits=commits, producer_id=producer, producer_epoch=0)
        elif offset < 1_500:
            pending.setdefault(producer, []).append(offset)
            batch = transactional_batch([b"x"], (producer, 0))
        else:
            continue
        log.append(assign(offset, 1, len(batch)) + batch[16:])
        state = state.after(read_header(log[-1]), offset)
    assert len(state.aborted) > 2
    for begin in range(0, len(log), 37):
        end = min(len(log), begin + rng.randint(1, 200))
        stored = ReadResult(b"".join(log[begin:end]), end)
        view = committed_view(stored, begin, state.trimmed(begin)).data
        assert [one.offset for one in records_in(view)] == sorted(kept & {*range(begin, end)})
        headers = [header for _, header in iter_batches(view)]
        assert [begin] + [h.next_offset for h in headers] == [h.base_offset for h in headers] + [
            end
        ]
        assert not any(header.attributes for header in headers)


def test_readers_stop_at_an_open_transaction(client):
    producer = RawProducer(client)
    client.produce("t", plain(b"before"))
    producer.send(b"open")
    client.produce("t", plain(b"behind"))
    assert (values(client), client.list_offset("t", m.LATEST)) == ([b"before"], 1)
    assert values(client, uncommitted=True) == [b"before", b"open", b"behind"]
    assert client.delete_records("t", 1) == 1
    producer.end(True)
    assert values(client, offset=1) == [b"open", b"behind"]


def test_an_aborted_transaction_stays_hidden_when_its_first_segment_is_deleted(tmp_path):
    with InProcessBroker(tmp_path) as broker, broker.client() as client:
        client.create_topic("t", config={"segment.bytes": "16384"})
        producer = RawProducer(client)
        for _ in range(3):
            producer.send(bytes(10_000))
        producer.end(False)
        client.produce("t", plain(b"kept"))
    for start in (1, 2):
        with InProcessBroker(tmp_path) as broker, broker.client() as client:
            assert client.delete_records("t", start) == start
            assert values(client, offset=start) == [b"kept"]
        assert not (tmp_path / "data/t-0" / segment_name(start - 1)).exists()
        for name in PRODUCER_CACHES:
            (tmp_path / "data/t-0" / name).unlink(missing_ok=True)


def test_a_marker_wakes_a_fetch_that_waits_for_more_bytes_than_it_has(broker, client):
    producer = RawProducer(client)
    producer.send(b"x" * 5_000)
    with broker.client() as reader:
        target = m.FetchPartition("t", b"", 0, 0, 1 << 20)
        reader.send(m.ApiKey.FETCH, m.FetchRequest(30_000, 1_000, 1 << 20, [target], True))
        assert reader.is_silent(50)
        producer.end(True)
        assert not reader.is_silent(20_000)
        assert len(records_in(reader.receive()[1][0])) == 1


def test_compaction_keeps_the_last_committed_value_and_then_removes_the_markers(broker, client):
    producer = RawProducer(client)
    producer.run(b"old", b"kept")
    producer.run(b"aborted", commit=False)
    producer.run(None, commit=False)
    with Admin(broker.address) as admin:
        admin.compact_topic("t")
        producer.send(b"open")
        client.produce("t", plain(b"behind"))
        admin.compact_topic("t")
        assert values(client) == [b"kept"]
        producer.end(False)
        client.produce("t", plain(b"last"))
        stored = [b"kept", b"behind", b"last"]
        until(lambda: admin.compact_topic("t") and values(client, uncommitted=True) == stored)
    assert values(client) == stored


def test_a_partition_without_a_transactional_batch_keeps_its_format(tmp_path, client):
    client.create_topic("other")
    client.produce("other", plain(b"x"))
    RawProducer(client).run(b"x")
    assert b'"format":3' in (tmp_path / "data/t-0/start-state").read_bytes()
    assert b'"format":1' in (tmp_path / "data/other-0/start-state").read_bytes()


@pytest.mark.parametrize("commit", [False, True])
def test_a_transaction_whose_marker_was_lost_is_hidden_and_reported(tmp_path, commit):
    with InProcessBroker(tmp_path) as broker, broker.client() as client:
        client.create_topic("t")
        producer = RawProducer(client)
        producer.run(b"first")
        producer.run(b"unknown", commit=commit)
        marker = read(client, uncommitted=True, offset=3)[1]
        producer.run(b"last")
    gaps.damage_and_repair(tmp_path, marker[:30])
    (tmp_path / "data/t-0/producer-snapshot").unlink()  # it knows the outcome
    with InProcessBroker(tmp_path) as broker, broker.client() as client:
        headers = [header for _, header in iter_batches(read(client)[1])]
        assert [header.base_offset for header in headers if header.is_lost] == [2, 3]
        with Consumer(bootstrap_servers=broker.address) as consumer:
            rest = consumer.replay("t", require_complete=False)
            assert [record.value for record in rest] == [b"first", b"last"]


def test_damage_that_cannot_be_repaired_exposes_no_aborted_record():
    keyed, headers = KeyedLog(), []
    log = keyed.log
    for producer, commits in enumerate([False, False, True, False, True]):
        for batch in (
            transactional_batch([b"x" * 200], (producer, 0)),
            marker_batch(commits=commits, producer_id=producer, producer_epoch=0),
        ):
            offset = log.append(batch, read_header(batch), leader_epoch=1, now_ms=1_000)
            headers.append(read_header(assign(offset, 1, len(batch)) + batch[16:]))
            if offset % 2 == 0:  # each marker begins a segment
                log.roll(1_000)
            keyed.flush()
    directory = log.files.directory
    for name in filter(directory.exists, PRODUCER_CACHES):
        directory.unlink(name)
    directory.open(segment_name(3)).pwrite([b"damage"], 30)
    state = producers_at(
        10, log.files, log.start_state, log.segments(), log.raft_log.epoch_at, is_past_damage=True
    ).transactions
    outcomes = [Outcomes(state, 0, 10).of(header) for header in headers[::2]]
    assert outcomes == ["aborted", "lost", "lost", "aborted", "committed"]
