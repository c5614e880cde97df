"""`consume --key`, and the selection of dead letters by the time of their failure."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from ringlog.client import Admin, BatchProducer, RejectRecord
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from tests.fixtures.clients import consumer_of, make_topic


@pytest.fixture
def run(broker, capfd):
    def run(*words, code=Exit.DONE):
        assert main([*words, "--bootstrap-servers", broker.address]) == code
        return capfd.readouterr()

    return run


def test_consume_finds_a_key_in_every_partition_and_counts_only_its_records(broker, run):
    with Admin(broker.address) as admin:
        admin.create_topic("t", 2)
    keys = {3: "é", 700: "é", 701: "é2", 900: "é", 901: "", 1400: "é"}
    with BatchProducer(broker.address) as producer:
        for n in range(1500):
            producer.send("t", str(n), keys.get(n), partition=n % 2, timestamp_ms=(1 << 40) + n)

    def found(*options):
        return sorted(map(int, run("consume", "t", *options).out.split()))

    assert found("--until-end", "--key", "é") == [3, 700, 900, 1400]
    assert found("--until-end", "--key", "é2", "--key", "") == [701, 901]
    assert found("--until-end", "--key", "none") == []
    assert found("--until-end", "--key", "é", "--last", "2") == [900, 1400]
    for start in ("--until-end", "--from-beginning"):
        assert found(start, "--key", "é", "--partition", "0", "--max-records", "2") == [700, 900]
    assert found("--until-end", "--key", "é2", "--group", "g", "--peek") == [701]
    assert "--peek" in run("consume", "t", "--key", "é", "--group", "g", code=Exit.USAGE).err


def test_dead_letters_are_selected_by_the_time_of_the_failure(broker, run):
    def reject(_record):
        raise RejectRecord("bad")

    make_topic(broker.address, "t")
    for value in ("early", "middle", "late"):
        with BatchProducer(broker.address) as producer:
            producer.send("t", value, timestamp_ms=1 << 40)  # long before any failure
        with consumer_of(broker.address, "t", group_id="g") as consumer:
            consumer.run(reject, until_end=True)

    def shown(*options):
        lines = run("dlq", "show", "t", "g", "--json", *options).out.splitlines()
        return {row["value"]: row["parked_ms"] for row in map(json.loads, lines)}

    _, middle, late = (
        (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=ms)).isoformat()
        for ms in shown().values()
    )
    assert list(shown("--since", "-1h")) == ["early", "middle", "late"]
    assert list(shown("--since", middle, "--until", late)) == ["middle"]
    assert not shown("--since", middle, "--match", "other")
    run("dlq", "redrive", "t", "g", "--since", late, "--until", middle, code=Exit.USAGE)
    run("dlq", "redrive", "t", "g", "--since", late)
    assert list(shown("--pending")) == ["early", "middle"]
    run("dlq", "discard", "t", "g", "--until", middle, "--yes")
    assert list(shown("--pending")) == ["middle"]
