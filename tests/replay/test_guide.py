"""The examples in the guide to replay do what it says."""

import json
import re
from datetime import UTC, datetime

from ringlog.client import BatchProducer
from tests.repo.source_tree import ROOT


def test_the_examples_run(site, monkeypatch):
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", site.address)
    site.admin.create_topic("payments")
    with BatchProducer() as producer:
        for day in (3, 5, 4):
            time_ms = int(datetime(2024, 7, day, tzinfo=UTC).timestamp()) * 1000
            value = json.dumps({"account": "a", "amount": day})
            producer.send("payments", value, timestamp_ms=time_ms)
    guide = (ROOT / "docs/guides/replay.md").read_text(encoding="utf-8")
    names = {}
    for code in re.findall(r"```python\n(.*?)```", guide, re.DOTALL):
        exec(code, names)
    assert (names["balances"], names["resume_at"]) == ({"a": 12}, {0: 3})
    assert [one.offset for one in names["records"]] == [2]
    assert [one.offset for one in names["repaired"]] == [1, 2]
    assert list(names["in_pandas"]["amount"]) == list(names["in_polars"]["amount"]) == [3, 5, 4]
    assert names["total"] == [(12,)]


def test_a_rewind_repeats_dead_lettered_records_and_keeps_their_dead_letters(site):
    def run(*failing):
        def handle(record):
            if record.offset in failing:
                consumer.reject(record)

        with site.consumer("t", group_id="g") as consumer:
            consumer.run(handle, until_end=True)

    site.send([0, 1])
    run(0, 1)
    site.admin.reset_group("g", "t", "earliest")
    run(1)
    assert [int(one.value) for one in site.consumer().replay("t.g.dlq")] == [0, 1, 1]
