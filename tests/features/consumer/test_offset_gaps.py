"""Consumers, groups and redrives read topics in which some offsets have no record."""

import asyncio
import contextlib
import json
import random
import time

import pytest

import ringlog
from ringlog import queue
from ringlog.client import Admin, BatchProducer, OffsetOutOfRange, TopicPartition
from ringlog.client.fetch.gaps import Lost, accept_gaps
from ringlog.services.console.browse import Filter, read_page
from ringlog.tools.cli import main
from tests.fixtures import gaps
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import consumer_of, read
from tests.fixtures.gaps import DAMAGED, END, KEPT, UNDAMAGED
from tests.fixtures.processes import run_program
from tests.fixtures.software import COMPILER, needs
from tests.fixtures.waiting import until

T0 = TopicPartition("t", 0)
MODES = ["ordered", "exclusive", "shared"]
ORDERS = [("ordered", "continue"), ("ordered", "key"), ("ordered", "block"), ("shared", "continue")]
LOST = [Lost(T0, DAMAGED.start, DAMAGED.stop)]
GAP_END = END + 2


@pytest.fixture
def compacted(broker):
    gaps.create(broker.address)
    gaps.compact(broker.address)
    return broker.address


@pytest.fixture
def repaired(tmp_path):
    with gaps.repaired(tmp_path) as broker:
        yield broker.address


@pytest.fixture
def ends_in_a_gap(tmp_path):
    """The compacted topic, followed by offsets up to `GAP_END` that a repair has removed."""
    with gaps.ending_in_a_gap(tmp_path) as broker:
        yield broker.address


def offsets(records):
    return [record.offset for record in records]


def member(address, **settings):
    """A member of group `g`. The test fails if it is told of a loss."""
    return consumer_of(address, "t", **{"group_id": "g", "on_lost": pytest.fail, **settings})


def finish(consumer, **options):
    """Ack everything up to the end of the topic, and return the offsets."""
    seen = []
    consumer.run(lambda record: seen.append(record.offset), until_end=True, **options)
    return seen


# -- Without a group

READER = """
import sys
from ringlog import speedups
from ringlog.client import Consumer

print(speedups.describe())
with Consumer(bootstrap_servers=sys.argv[1]) as consumer:
    for record in consumer.replay("t"):
        print(record.offset, record.key.decode())
"""


def test_seek_to_any_offset_continues_at_the_next_record(compacted, clients):
    consumer = clients.consumer(compacted, "t", on_lost=pytest.fail)
    with contextlib.closing(consumer):
        for start in range(END):
            consumer.seek("t", 0, start)
            expected = [offset for offset in KEPT if offset >= start]
            assert offsets(read(consumer, len(expected))) == expected


@pytest.mark.parametrize(
    "decoder", [pytest.param("compiled", marks=needs(*COMPILER)), "pure Python"]
)
def test_both_decoders_read_thinned_and_empty_batches(compacted, monkeypatch, decoder):
    monkeypatch.setenv("RINGLOG_PURE_PYTHON", "1" if decoder == "pure Python" else "")
    output = run_program(READER, compacted).stdout.splitlines()
    assert output[0].startswith(decoder)
    assert output[1:] == [f"{offset} {key}" for offset, key in zip(KEPT, "abcdex", strict=True)]


def test_replay_of_any_range_ends(compacted):
    end = gaps.end_in_a_tombstone(compacted) - 1
    with consumer_of(compacted, on_lost=pytest.fail) as consumer:
        for low, high in [(0, end), (2, 9), (2, 10), (5, 7), (10, 15), (17, end), (18, end)]:
            expected = [offset for offset in KEPT if low <= offset < high]
            assert offsets(consumer.replay("t", {0: low}, {0: high})) == expected


def test_time_lookup_finds_the_next_record_that_is_left(broker):
    keys = "".join(gaps.BATCHES)
    gaps.create(broker.address, [])
    first_ms = int(time.time() * 1000) - 1000
    with BatchProducer(broker.address, batch_size=3, linger_ms=1000) as producer:
        for offset, key in enumerate(keys):
            producer.send("t", b"v", key=key.encode(), timestamp_ms=first_ms + offset)
            if offset == 7:  # close a segment
                producer.flush()
                gaps.compact(broker.address)
    gaps.compact(broker.address)
    with consumer_of(broker.address, "t") as consumer:
        for start in range(END):
            consumer.seek_to_timestamp(first_ms + start, T0)
            assert consumer.position(T0) == next(offset for offset in KEPT if offset >= start)


def test_position_and_lag_pass_a_gap_at_the_end(ends_in_a_gap):
    with consumer_of(
        ends_in_a_gap, "t", auto_offset_reset="earliest", on_lost=accept_gaps
    ) as consumer:
        assert offsets(read(consumer, len(KEPT))) == KEPT
        until(lambda: consumer.poll(0.01) == [] and consumer.position(T0) == GAP_END)
        assert consumer.lag() == {T0: 0}
        assert consumer.metrics().records_fetched == len(KEPT)


def test_loss_is_reported_between_the_records_around_it(repaired):
    events = []
    with consumer_of(
        repaired, "t", auto_offset_reset="earliest", on_lost=events.append
    ) as consumer:
        until(lambda: events.extend(offsets(consumer.poll(0.1))) or END - 1 in events)
        assert events == [*UNDAMAGED[:4], *LOST, *UNDAMAGED[4:]]
        events.clear()
        consumer.seek("t", 0, 5)
        assert offsets(read(consumer, 1)) == [6]
        assert events == [Lost(T0, 5, 6)]
        events.clear()
        assert offsets(consumer.replay("t")) == UNDAMAGED
        assert events == LOST
        assert consumer.replay_arrow("t").read_all()["offset"].to_pylist() == list(UNDAMAGED)
        assert events == LOST * 2


def test_an_export_has_the_remaining_records_and_fails_for_the_lost(repaired, tmp_path, capfd):
    path = tmp_path / "t.jsonl"
    assert main(["export", "t", str(path), "--raw", "-b", repaired]) == 6
    assert len(path.read_bytes().splitlines()) == len(UNDAMAGED)
    assert f"offsets {DAMAGED.start} to {DAMAGED.stop}" in capfd.readouterr().err


# -- Groups


@pytest.mark.parametrize("mode", MODES)
def test_group_reaches_the_end_of_a_compacted_topic(compacted, mode):
    end = gaps.end_in_a_tombstone(compacted)
    with member(compacted, group_mode=mode) as consumer:
        assert finish(consumer) == [*KEPT, end - 1]
        assert consumer.metrics().records_acked == len(KEPT) + 1
    progress = gaps.finished(compacted, end=end)
    assert (progress.lag, progress.lost) == (0, 0)


@pytest.mark.parametrize("mode", MODES)
def test_group_passes_a_gap_at_the_end(ends_in_a_gap, mode):
    with member(ends_in_a_gap, group_mode=mode, on_lost=accept_gaps) as consumer:
        assert finish(consumer) == KEPT
    progress = gaps.finished(ends_in_a_gap, end=GAP_END)
    assert (progress.lag, progress.lost) == (0, 2)


@pytest.mark.parametrize("mode", MODES)
def test_group_is_told_of_a_loss_once_and_counts_it(repaired, mode):
    lost = []
    with member(repaired, group_mode=mode, on_lost=lost.append) as consumer:
        assert finish(consumer) == UNDAMAGED
    assert [at for one in lost for at in range(one.from_offset, one.to_offset)] == list(DAMAGED)
    assert gaps.finished(repaired).lost == len(DAMAGED)


@pytest.mark.parametrize(("mode", "order"), ORDERS)
@pytest.mark.parametrize("new_member", [False, True])
def test_retry_that_was_compacted_away_blocks_nothing(broker, mode, order, new_member):
    gaps.create(broker.address, ["xa"])
    settings = {"group_mode": mode, "retry_order": order, "retry_backoff_ms": 1}
    with contextlib.ExitStack() as stack:
        consumer = stack.enter_context(member(broker.address, **settings))
        (failed,) = read(consumer, 1)
        consumer.pause(T0)
        consumer.nack(failed)
        if new_member:
            consumer.close()
        gaps.write(broker.address, ["xb"])
        gaps.compact(broker.address)
        if new_member:
            consumer = stack.enter_context(member(broker.address, **settings))
        else:
            consumer.resume(T0)
        # A member that had buffered the old record may still deliver it.
        assert sorted(at for at in finish(consumer) if at or new_member) == [1, 2, 3]
    progress = gaps.finished(broker.address, end=4)
    assert (progress.lost, progress.retrying) == (0, 0)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_rejected_record_that_was_compacted_away_needs_no_dead_letter(broker, mode):
    gaps.create(broker.address, ["xa", "x"])
    with member(broker.address, group_mode=mode) as consumer:
        old, kept, new = read(consumer, 3)
        gaps.compact(broker.address)
        consumer.reject(old)
        consumer.reject(kept)
        consumer.ack(new)
        progress = gaps.finished(broker.address, end=3)
    assert (progress.lost, progress.parked) == (0, 1)
    with Admin(broker.address) as admin:
        assert [letter.offset for letter in admin.list_dead_letters("t", "g")] == [1]


def test_retry_that_was_lost_to_damage_is_reported(tmp_path):
    with InProcessBroker(tmp_path) as broker:
        gaps.create(broker.address, ["a", "?", "b"])
        with member(broker.address) as consumer:
            before, failed, after = read(consumer, 3)
            consumer.ack(before)
            consumer.ack(after)
            consumer.pause(T0)
            consumer.nack(failed, delay_ms=0)
    gaps.damage_and_repair(tmp_path, b"[?]")
    lost = []
    with InProcessBroker(tmp_path) as broker:
        with member(broker.address, on_lost=lost.append) as consumer:
            assert finish(consumer) == []
        assert lost == [Lost(T0, 1, 2)]
        assert gaps.finished(broker.address, end=3).lost == 1


def test_committing_the_offset_after_the_last_record_does_not_move_back(ends_in_a_gap):
    with member(ends_in_a_gap, ack_policy="commit", on_lost=accept_gaps) as consumer:
        for expected in KEPT:
            (record,) = read(consumer, 1)
            assert record.offset == expected
            consumer.commit({T0: record.offset + 1})
        until(lambda: consumer.poll(0.01) == [] and consumer.committed(T0) == GAP_END)
        consumer.commit({T0: KEPT[-1] + 1})
        assert consumer.committed(T0) == GAP_END


def test_unacked_records_between_gaps_do_not_fill_the_ledger(broker):
    count = 10_500
    gaps.create(broker.address, [[key for n in range(count) for key in ("x", str(n))]])
    gaps.compact(broker.address)
    with member(broker.address, ack_policy="commit") as consumer:
        records = read(consumer, count + 1)
        assert len(records) == count + 1
        consumer.commit(records)
    assert gaps.finished(broker.address, end=2 * count).lag == 0


@pytest.mark.parametrize(("mode", "order"), ORDERS)
def test_failures_and_compaction_at_random_leave_the_latest_values_handled(broker, mode, order):
    rng, handled = random.Random(order), set()
    batches = [rng.choices("abcdefghijklmnopqrstuvwxyz", k=rng.randint(1, 9)) for _ in range(60)]
    keys = [key for batch in batches for key in batch]
    gaps.create(broker.address, batches)
    settings = {"group_mode": mode, "retry_order": order, "retry_backoff_ms": 1}

    def handle(record):
        if record.attempt == 1 and rng.random() < 0.2:
            raise ValueError
        handled.add(record.offset)

    with member(broker.address, **settings) as consumer:
        for record in read(consumer, 40):
            if rng.random() < 0.5:
                consumer.nack(record, delay_ms=0)
            elif rng.random() < 0.8 and consumer.ack(record):
                handled.add(record.offset)
    gaps.compact(broker.address)
    with member(broker.address, **settings) as consumer:
        consumer.run(handle, concurrency=3, until_end=True)
    assert handled >= set({key: offset for offset, key in enumerate(keys)}.values())
    assert gaps.finished(broker.address, end=len(keys)).lost == 0


CRASHING_WORKER = """
import os, sys
from ringlog.client import Consumer

settings = {"group_mode": sys.argv[2], "session_timeout_ms": 1000, "max_attempts": 3}
with Consumer("t", bootstrap_servers=sys.argv[1], group_id="g", **settings) as consumer:
    consumer.run(lambda record: record.key == b"!" and os._exit(9), until_end=True)
"""


@pytest.mark.long
@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_poison_search_continues_when_suspects_are_compacted_away(broker, mode, is_replaced):
    def work():
        return run_program(CRASHING_WORKER, broker.address, mode).returncode

    gaps.create(broker.address, ["xxaxx", "x" * 40, "xb!xc", "xx"])
    assert [work(), work()] == [9, 9]
    if is_replaced:
        gaps.write(broker.address, ["!"])
    gaps.compact(broker.address)
    assert 0 in (work() for _ in range(8))
    assert gaps.finished(broker.address, end=52 + is_replaced).lost == 0
    with Admin(broker.address) as admin:
        letters = admin.list_dead_letters("t", "g")
    assert [letter.offset for letter in letters] == [52 if is_replaced else 47]


# -- Redrive


def test_redrive_into_a_compacted_topic_does_not_replace_newer_values(broker):
    gaps.create(broker.address, ["xa"])
    with member(broker.address) as consumer:
        for record in read(consumer, 2):
            consumer.reject(record)
        gaps.finished(broker.address, end=2)
    gaps.write(broker.address, ["x"])
    with Admin(broker.address) as admin, consumer_of(broker.address) as consumer:
        result = admin.redrive("t", "g")
        assert (result.redriven, result.refused) == (1, 1)
        assert "no longer the latest of its key" in result.why
        copies = consumer.replay("t", {0: 3}, include_redriven=True)
        assert [record.key for record in copies] == [b"a"]


def test_redrive_passes_a_dead_letter_that_was_lost_to_damage(tmp_path):
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("t")
        gaps.write(broker.address, ["a?b"])
        with member(broker.address) as consumer:
            for record in read(consumer, 3):
                consumer.reject(record)
                gaps.finished(broker.address, end=record.offset + 1)  # each gets its own batch
        dead_letters = admin.list_dead_letters("t", "g")[0].record.topic
    gaps.damage_and_repair(tmp_path, b"[?]", dead_letters)
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        assert [letter.offset for letter in admin.list_dead_letters("t", "g")] == [0, 2]
        assert admin.redrive("t", "g").redriven == 2
        assert admin.count_dead_letters("t", "g", pending=True) == 0


# -- Tools


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--from-beginning"], "abcdex"),
        (["--last", "4"], "cdex"),
        (["--last", "99"], "abcdex"),
        (["--partition", "0", "--offset", "3"], "bcdex"),
        (["--group", "g"], "abcdex"),
    ],
)
def test_consume_command_reads_to_the_end(ends_in_a_gap, capfd, options, expected):
    capfd.readouterr()
    assert (
        main(["consume", "t", "-b", ends_in_a_gap, "--until-end", "--allow-incomplete", *options])
        == 0
    )
    assert capfd.readouterr().out.split() == [f"[{key}]" for key in expected]


def test_dump_shows_which_offsets_were_lost(repaired, tmp_path, capfd):
    capfd.readouterr()

    def dump(*options):
        assert main(["log", "dump", str(tmp_path / "data" / "t-0"), *options]) == 0
        return capfd.readouterr().out.splitlines()

    assert [line.split()[:2] for line in dump() if "lost to damage" in line] == [["4", "6"]]
    assert [row["base_offset"] for row in map(json.loads, dump("--json")) if row["lost"]] == [4]
    assert [json.loads(line)["offset"] for line in dump("--records", "--json")] == UNDAMAGED


@pytest.mark.parametrize("backwards", [False, True])
def test_console_pages_through_a_sparse_log(broker, backwards):
    dense = [f"k{number}" for number in range(120)]
    gaps.create(broker.address, [["a"], ["x"] * 30_000, dense, ["x"] * 30_000, ["b"]])
    gaps.compact(broker.address)
    with Admin(broker.address) as admin, consumer_of(broker.address) as consumer:
        partitions, keys = admin.describe_topic("t").partitions, []
        cursor = {0: partitions[0].high_watermark if backwards else 0}
        while cursor is not None:
            page = read_page(
                consumer,
                "t",
                partitions,
                cursor,
                wanted=Filter(),
                backwards=backwards,
                readable=lambda one: one,
            )
            keys, cursor = keys + [one.key for one in page.records], page.cursor
    assert keys[:: -1 if backwards else 1] == ["a", *dense, "x", "b"]


def test_queue_reader_passes_a_loss(tmp_path):
    async def with_queue(use):
        with InProcessBroker(tmp_path) as broker:
            await ringlog.init(broker.address)
            try:
                return await use()
            finally:
                await ringlog.shutdown()

    async def put():
        writer = await queue.write("t", num_buckets=1)
        for name in ("first", "damaged", "last"):
            await writer.put({"id": name})

    async def get():
        reader = await queue.read("t")
        return [row["id"] for row in await reader.get()]

    asyncio.run(with_queue(put))
    gaps.damage_and_repair(tmp_path, b"damaged")
    assert asyncio.run(with_queue(get)) == ["first", "last"]


def test_records_lost_to_damage_fail_a_replay_and_the_consume_command(ends_in_a_gap, capfd):
    with consumer_of(ends_in_a_gap, "t") as consumer:
        assert offsets(consumer.replay("t", end={0: END})) == KEPT
        with pytest.raises(OffsetOutOfRange, match="require_complete=False"):
            list(consumer.replay("t"))
    assert main(["consume", "t", "-b", ends_in_a_gap, "--until-end"]) == 3
    assert "--allow-incomplete" in capfd.readouterr().err
