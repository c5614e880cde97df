"""Every way to replay a time range equals a plain filter over what a consumer reads."""

import json
import random
from contextlib import suppress

from pyarrow import parquet

from ringlog.client import BatchProducer, TopicPartition
from tests.fixtures.seeds import seeds

BASE_MS = 1_700_000_000_000
PARTITIONS = [TopicPartition("t", number) for number in range(2)]


def write_history(site, rng):
    """Send batches of every kind, and return the time at which the last was sent."""
    site.admin.create_topic("t", len(PARTITIONS), config={"cleanup.policy": "compact"})
    late_share = rng.choice([0.002, 0.02, 0.9])
    now_ms = BASE_MS

    def send_some(send):
        nonlocal now_ms
        for _ in range(rng.choice([1, 20, 400])):
            now_ms += rng.randrange(3)
            shift_ms = rng.randint(-1_000, 200) if rng.random() < late_share else 0
            delivery = send(
                "t",
                None if rng.random() < 0.05 else json.dumps({"n": rng.randrange(10**6)}),
                key=f"key {rng.randrange(600)}",
                headers=rng.choice([[], [("é", b"x"), ("é", None)]]),
                timestamp_ms=now_ms + shift_ms,
            )
        return delivery

    steps = ["plain"] * 5 + ["commit", "abort", "compact"] * 2
    for step in rng.sample(steps, len(steps)):
        if step == "compact":
            site.admin.compact_topic("t")
            continue
        with BatchProducer(
            site.address,
            compression=rng.choice([None, None, "gzip", "lz4", "zstd"]),
            batch_size=rng.choice([1, 3, 1024]),
            transactional_id=None if step == "plain" else "writer",
        ) as producer:
            if step == "plain":
                send_some(producer.send).result()
                continue
            with suppress(InterruptedError), producer.transaction() as transaction:
                send_some(transaction.send).result()
                if step == "abort":
                    raise InterruptedError
    site.admin.alter_topic("t", {"min.compaction.lag.ms": str(10**14)})  # the log stays as it is
    return now_ms


def read_log(site):
    consumer = site.consumer("t", auto_offset_reset="earliest")
    ends = consumer.end_offsets(PARTITIONS, past_transactions=True)
    records = []
    while any(consumer.position(one) < end for one, end in ends.items()):
        records += consumer.poll(0.05)
    return of_records(records)


def of_records(records):
    return sorted((r.partition, r.offset, r.timestamp, r.key, r.headers, r.value) for r in records)


def of_table(table):
    table.validate(full=True)
    columns = table.to_pydict()
    columns["timestamp"] = table["timestamp"].cast("int64").to_pylist()
    columns["headers"] = [tuple(tuple(h.values()) for h in row) for row in columns["headers"]]
    return sorted(zip(*columns.values(), strict=True))


@seeds(0, 1, 2)
def test_all_ways_to_replay_equal_a_filter_over_the_log(site, seed, monkeypatch):
    monkeypatch.setattr("ringlog.storage.log.late_records.SPAN_BYTES", 4_000)
    monkeypatch.setattr("ringlog.client.consumer.replays.time_range.SEARCH_BYTES", 10_000)
    rng = random.Random(seed)
    last_ms = write_history(site, rng)
    log = read_log(site)
    assert log
    consumer = site.consumer()
    for number in range(5):
        start, end = sorted(rng.randint(BASE_MS - 50, last_ms + 50) for _ in range(2))
        start = None if number == 0 else start
        end = None if number == 1 else end
        expected = [row for row in log if (start or 0) <= row[2] < (end or 2**48)]
        bounds = [f"--{name}={at}" for name, at in (("since", start), ("until", end)) if at]

        assert of_records(consumer.replay("t", start, end, exact=True)) == expected
        assert of_table(consumer.replay_arrow("t", start, end).read_all()) == expected
        path = site.export(f"{number}.parquet", "--raw", *bounds)
        assert of_table(parquet.read_table(path)) == expected

        fields = [(*row[:2], row[5] and json.loads(row[5])["n"]) for row in expected]
        lines = site.export(f"{number}.jsonl", "--metadata", *bounds).read_bytes().splitlines()
        table = consumer.replay_arrow("t", start, end, fields=True).read_all()
        for rows in (map(json.loads, lines), table.to_pylist()):
            assert sorted((r["_partition"], r["_offset"], r.get("n")) for r in rows) == fields

        out = site.run("consume", "t", "--exact", "--until-end", "--format=json", *bounds)
        places = sorted((r["partition"], r["offset"]) for r in map(json.loads, out.splitlines()))
        assert places == [row[:2] for row in expected]
