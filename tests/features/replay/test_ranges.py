"""Exact time ranges, and copies that were redriven."""

import asyncio
import random
from datetime import UTC, datetime, timedelta

import pytest

from ringlog.client import AsyncConsumer, TopicPartition
from ringlog.client.consumer import record_decoder
from ringlog.client.errors import InvalidArgument, OffsetOutOfRange
from ringlog.client.protocol import messages as m
from ringlog.storage.log import late_records
from ringlog.storage.records.codec import encode_batch
from tests.faults.journal.benches import journaling
from tests.unit.broker.core_bench import NOW_MS, Bench, ok

START = datetime.fromtimestamp(NOW_MS / 1000, UTC)


def at(seconds):
    return START + timedelta(seconds=seconds)


def send_seconds(site, *seconds):
    site.send(seconds, [NOW_MS + 1000 * one for one in seconds])


def values(records):
    return [int(one.value) for one in records]


def test_a_range_is_exact_unless_it_asks_for_positions(site):
    send_seconds(site, 1, 9, 4, 2, 8, 3, 5)
    consumer = site.consumer()
    assert values(consumer.replay("t", at(3), at(5))) == [4, 3]
    assert len(values(consumer.replay("t", START.min, START.max))) == 7
    assert values(consumer.replay("t", end=at(5), exact=False)) == [1]
    assert values(consumer.replay("t", start=at(8), exact=False)) == [9, 4, 2, 8, 3, 5]

    bounds = ("--since", at(3).isoformat(), "--until", at(5).isoformat())
    assert site.run("consume", "t", *bounds) == "4\n3\n"
    assert site.run("consume", "t", "--last=2", *bounds[2:]) == "2\n3\n"
    assert site.run("consume", "t", "--no-exact", *bounds) == ""


def test_earliest_and_latest_name_the_ends_of_what_the_topic_holds(site):
    send_seconds(site, 1, 2, 3)
    site.admin.delete_records("t", 0, 1)
    consumer = site.consumer()
    assert values(consumer.replay("t", "earliest", "latest")) == [2, 3]
    assert values(consumer.replay("t", "earliest", at(3))) == [2]
    assert consumer.replay_arrow("t", "earliest", "latest").read_all().num_rows == 2
    with pytest.raises(OffsetOutOfRange):
        list(consumer.replay("t", "earliest", require_complete=True))

    both = ("--since", "earliest", "--until", "latest")
    assert site.run("consume", "t", *both) == "2\n3\n"
    assert site.run("consume", "t", *both[:2], "--max-records=1") == "2\n"
    assert site.run("consume", "t", "--since", at(3).isoformat(), *both[2:]) == "3\n"
    assert len(site.run("export", "t", "-", "--raw", *both).splitlines()) == 2
    for words in (("consume", "t"), ("export", "t", "-")):
        site.run(*words, *both, "--require-complete", code=3)
        assert "incomplete" in site.err


def test_a_name_at_the_wrong_end_of_a_range_is_refused(site):
    send_seconds(site, 1)
    with pytest.raises(InvalidArgument, match='pass "earliest"'):
        site.consumer().replay("t", "latest")
    with pytest.raises(InvalidArgument, match='pass "latest"'):
        site.consumer().replay("t", end="earliest")
    for words in (("consume", "t"), ("export", "t", "-"), ("dlq", "show", "g")):
        site.run(*words, "--since", "latest", code=2)
        assert "give earliest or a time" in site.err
        site.run(*words, "--until", "earliest", code=2)
        assert "give latest or a time" in site.err


def test_an_export_of_an_empty_range_names_the_records_times(site):
    site.admin.create_topic("t", 3)
    july = ("--since", "2024-07-01", "--until", "2024-08-01")
    site.export("a.csv", *july)
    assert "t has no records" in site.err
    site.send([{"at": "2024-07-04"}] * 2, [1_700_000_005_000, 1_700_000_001_000], partition=0)
    site.send([{"at": "2024-07-05"}], [1_700_000_000_000], partition=2)
    site.export("b.csv", *july)
    assert "select by each record's own timestamp" in site.err
    assert (
        "The first record of t has the timestamp 2023-11-14T22:13:20.000Z, "
        "and the newest has 2023-11-14T22:13:25.000Z. exported 0 records"
    ) in site.err
    site.export("c.csv", "--since", "2023-11-01")
    assert "note" not in site.err.replace(str(site.folder), "")


def test_an_exact_range_finds_late_records_after_many_rounds_of_search(site, monkeypatch):
    monkeypatch.setattr("ringlog.client.consumer.replays.time_range.SEARCH_BYTES", 1)
    monkeypatch.setattr("ringlog.client.consumer.replays.time_range.SEARCHED_TOGETHER", 1)
    site.admin.create_topic("t", 2)
    for partition in range(2):
        for second in (1, 9, 9, 9, 9, 2, 9):
            value = (b"%d" % second).ljust(100_000)
            site.send([value], [NOW_MS + 1000 * second], partition=partition)
    assert sorted(values(site.consumer().replay("t", end=at(5), exact=True))) == [1, 1, 2, 2]


def test_a_value_outside_the_range_is_not_deserialized(site):
    site.send([1, b"bad", 2, b"bad"], [NOW_MS, NOW_MS + 5000, NOW_MS, NOW_MS + 5000])

    async def replay():
        async with AsyncConsumer(bootstrap_servers=site.address, value_deserializer="json") as one:
            return [record.value async for record in one.replay("t", end=at(1), exact=True)]

    assert asyncio.run(replay()) == [1, 2]


def count_calls(monkeypatch, module, name):
    calls = []
    function = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *a, **k: calls.append(1) or function(*a, **k))
    return calls


def test_ordered_data_is_searched_once_and_only_the_range_is_read(site, monkeypatch):
    site.send([bytes(600_000)] * 30, range(NOW_MS, NOW_MS + 30_000, 1000))
    consumer = site.consumer()
    decoded = count_calls(monkeypatch, record_decoder, "check_batch")
    assert [one.offset for one in consumer.replay("t", at(3), at(5), exact=True)] == [3, 4]
    assert len(decoded) <= 3
    searched = count_calls(monkeypatch, late_records, "oldest_of_all")
    assert [one.offset for one in consumer.replay("t", at(6), at(8), exact=True)] == [6, 7]
    assert len(searched) <= 3


def test_a_leader_that_cannot_search_is_read_to_its_end(site, monkeypatch):
    ordinary_result = m.ListOffsetsResult(1, NOW_MS + 9000)
    monkeypatch.setattr(
        "ringlog.broker.handlers.fetching.offsets._find_late", lambda *_: ordinary_result
    )
    send_seconds(site, 1, 9, 2)
    assert values(site.consumer().replay("t", end=at(5), exact=True)) == [1, 2]


@pytest.mark.parametrize("is_journaled", [False, True])
def test_the_leader_finds_the_last_late_record_of_a_growing_log(is_journaled, monkeypatch):
    monkeypatch.setattr(late_records, "SPAN_BYTES", 300)
    rng = random.Random(1)
    bench = journaling() if is_journaled else Bench()
    bench.create("late")
    times = []
    for _ in range(150):
        new = [NOW_MS + len(times) - rng.choice([0] * 30 + [100]) for _ in range(3)]
        times += new
        bench.produce(encode_batch([b"v"] * 3, timestamps=new), topic="late")
        if not is_journaled and rng.random() < 0.05:
            bench.partition("late").log.roll(NOW_MS)
        first = rng.randrange(len(times))
        row = m.ListOffsetsPartition("late", b"", 0, NOW_MS + first - rng.randrange(60))
        offset, end = first, -1
        while offset < len(times):
            request = m.ListOffsetsRequest([row], late_from=offset, late_max_bytes=9_000)
            found = ok(
                bench.request(m.ApiKey.LIST_OFFSETS, request, m.ListOffsetsResponse).results[0]
            )
            assert found.searched_to > offset
            offset, end = found.searched_to, max(end, found.offset)
        late = [n for n in range(first, len(times)) if times[n] < row.timestamp_ms]
        assert late[-1] < end <= late[-1] + 12 if late else end == -1


@pytest.mark.parametrize("late", [None, 101, 1234, 2999])
def test_batches_of_one_record_are_searched_in_runs(late, monkeypatch):
    bench = Bench()
    bench.create("late")
    for offset in range(3000):
        time = NOW_MS if offset == late else NOW_MS + offset
        bench.produce(encode_batch([bytes(100)], timestamps=[time]), topic="late")
    steps = count_calls(monkeypatch, late_records, "oldest_of_all")
    row = m.ListOffsetsPartition("late", b"", 0, NOW_MS + 100)
    request = m.ListOffsetsRequest([row], late_from=100, late_max_bytes=1 << 20)
    found = ok(bench.request(m.ApiKey.LIST_OFFSETS, request, m.ListOffsetsResponse).results[0])
    assert found.searched_to == 3000
    assert found.offset == -1 if late is None else late < found.offset < late + 800
    assert len(steps) < 20


def test_lookups_and_seeks_take_a_datetime(site):
    send_seconds(site, 1, 2, 3)
    consumer = site.consumer("t")
    where = TopicPartition("t", 0)
    local = at(2).astimezone().replace(tzinfo=None)
    for time, offset in ((at(2), 1), (local, 1), (local.min, 0), (local.max, None)):
        assert consumer.offsets_for_times({where: time}) == {where: offset}
    consumer.seek_to_timestamp(at(3))
    assert consumer.position(where) == 2


def test_copies_for_one_group_are_left_out_unless_asked_for(site):
    site.send([1, 2])
    member = site.consumer("t", group_id="g")
    member.run(lambda record: record.offset or member.reject(record), until_end=True)
    site.admin.redrive("t", "g", only_this_group=True)
    for options, flags, count in (
        ({}, [], 2),
        ({"include_redriven": True}, ["--include-redriven"], 3),
    ):
        assert values(member.replay("t", **options)) == [1, 2, 1][:count]
        assert member.replay_arrow("t", **options).read_all().num_rows == count
        assert site.export(f"{count}.jsonl", *flags).read_text().count("\n") == count
        out = site.run("consume", "t", "--exact", "--from-beginning", "--until-end", *flags)
        assert out.count("\n") == count


def test_consume_reads_every_partition_that_it_is_given(site):
    site.admin.create_topic("t", 3)
    for number in range(3):
        site.send([number], partition=number)
    out = site.run("consume", "t", "--partition=0", "--partition=2", "--offset=0", "--until-end")
    assert sorted(out.split()) == ["0", "2"]
