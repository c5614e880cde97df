"""A time range fails exactly if a record of it has been deleted."""

import random

import pytest

from ringlog.client import OffsetOutOfRange
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from tests.faults.journal.benches import journaling
from tests.unit.broker.core_bench import NOW_MS, Bench


def offsets(records):
    return [one.offset for one in records]


def test_every_reader_fails_exactly_if_its_range_was_cut(site):
    site.admin.create_topic("t", partitions=2)
    site.send(range(4), [NOW_MS, NOW_MS + 5, NOW_MS + 1, NOW_MS + 6], partition=0)
    site.send([0], [NOW_MS], partition=1)
    site.admin.delete_records("t", 0, 2)
    site.admin.delete_records("t", 1, 1)
    consumer = site.consumer()
    assert offsets(consumer.replay("t", NOW_MS + 6)) == [3]
    assert offsets(consumer.replay("t", NOW_MS + 5, require_complete=False)) == [3]
    for call in (
        lambda: list(consumer.replay("t", NOW_MS + 5)),
        lambda: consumer.replay_arrow("t", NOW_MS + 5).read_all(),
        lambda: site.admin.reset_group("g", "t", NOW_MS + 5, create=True),
    ):
        with pytest.raises(OffsetOutOfRange, match=r"records of t-0 with times up to .*20\.005Z"):
            call()
    assert site.admin.list_groups() == []
    for words in (
        ["export", "t", "-", "--since"],
        ["consume", "t", "--until-end", "--since"],
        ["group", "reset", "g", "t", "--create", "--to"],
    ):
        whole = site.run(*words, NOW_MS + 6)
        assert not site.run(*words, NOW_MS + 5, code=3)
        assert "--allow-incomplete" in site.err
        assert site.run(*words, NOW_MS + 5, "--allow-incomplete").count("\n") == whole.count("\n")


@pytest.mark.parametrize("deleted", ["front", "segments", "all"])
def test_a_backfill_is_whole_until_deletions_come_near_it(site, deleted):
    drops_segments = deleted == "segments"
    july_ms, day_ms = 1_719_792_000_000, 86_400_000
    july = (july_ms, july_ms + 31 * day_ms)
    site.admin.create_topic("t", config={"segment.bytes": 1 << 20} if drops_segments else {})
    for _ in range(8):
        site.send([random.Random(1).randbytes(400_000)], [july_ms + 400 * day_ms])
    if deleted == "all":
        site.admin.delete_records("t", 0, 8)
    site.send(range(31), range(*july, day_ms))
    consumer = site.consumer()
    site.admin.delete_records("t", 0, 3 if drops_segments else 8)
    assert offsets(consumer.replay("t", *july)) == list(range(8, 39))
    words = ["consume", "t", "--since", july[0], "--until", july[1]]
    assert site.run(*words).count("\n") == 31
    for bounds in ((july_ms - 30 * day_ms, july_ms), (july[1], july[1] + day_ms), july[:1]):
        with pytest.raises(OffsetOutOfRange, match="incomplete"):
            list(consumer.replay("t", *bounds))
    site.admin.delete_records("t", 0, 9)
    with pytest.raises(OffsetOutOfRange, match="incomplete"):
        list(consumer.replay("t", *july))


def test_a_backfill_that_has_lost_whole_segments_is_incomplete(site):
    july_ms = 1_719_792_000_000
    site.admin.create_topic("t", config={"segment.bytes": 1 << 20})
    for time_ms in (july_ms + 10**10, *range(july_ms, july_ms + 4)):
        site.send([random.Random(1).randbytes(700_000)], [time_ms])
    site.admin.delete_records("t", 0, 2)
    with pytest.raises(OffsetOutOfRange, match="incomplete"):
        list(site.consumer().replay("t", july_ms, july_ms + 10))


def test_a_replay_without_a_start_reads_what_is_left_unless_it_asks_for_all(site):
    site.send(range(3))
    consumer = site.consumer()
    assert offsets(consumer.replay("t", require_complete=True)) == [0, 1, 2]
    site.admin.delete_records("t", 0, 1)
    assert offsets(consumer.replay("t")) == [1, 2]
    with pytest.raises(OffsetOutOfRange, match="incomplete"):
        list(consumer.replay("t", require_complete=True))
    site.export("all.jsonl", "--require-complete", code=3)


def test_a_replay_that_retention_overtakes_fails(site):
    site.send([bytes(600_000)] * 20, range(NOW_MS, NOW_MS + 20))
    records = site.consumer(buffer_memory=1 << 20).replay("t", NOW_MS)
    next(records)
    site.admin.delete_records("t", 0, 19)
    with pytest.raises(OffsetOutOfRange, match="before the replay reached them"):
        list(records)


def test_a_stored_offset_outside_the_log_raises_once(site):
    site.send(range(5))
    site.admin.delete_records("t", 0, 3)
    consumer = site.consumer("t")
    assert offsets(consumer.replay("t", {0: 5})) == []
    with pytest.raises(OffsetOutOfRange, match="beyond the end"):
        list(consumer.replay("t", {0: 6}))
    for stored, text, position in ((1, "offsets 1 to 3", 3), (9, "beyond the end", 5)):
        consumer.seek("t", 0, stored)
        with pytest.raises(OffsetOutOfRange, match=text):
            consumer.poll(10)
        assert consumer.position("t", 0) == position


@pytest.mark.parametrize("is_journaled", [False, True])
def test_the_deleted_time_is_exact_across_segments_and_crashes(is_journaled):
    rng = random.Random(2)
    bench = journaling() if is_journaled else Bench()
    bench.create("late")
    times = []
    start = 0
    for _ in range(120):
        new = [NOW_MS + len(times) - rng.randrange(50) for _ in range(rng.randint(1, 4))]
        times += new
        bench.produce(encode_batch([bytes(900)] * len(new), timestamps=new), topic="late")
        if rng.random() < 0.1:
            bench.partition("late").close_segment(NOW_MS)
        if rng.random() < 0.3:
            start = bench.delete_records(rng.randint(start, len(times)), topic="late")
        if rng.random() < 0.05:
            bench = bench.crashed()
        assert bench.offset_at(m.DELETED_TIME, topic="late") == max(times[:start], default=-1)
