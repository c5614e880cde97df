"""Redriving to one group, the largest records, monitors, and the names that `dlq list` prints."""

import json
import random

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import UnknownTopic
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.cli import main
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.waiting import until


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as made:
        yield made


def reject(broker, admin, count, topic="t", group_id="g"):
    with consumer_of(broker.address, topic, group_id=group_id) as consumer:
        for record in read(consumer, count):
            consumer.reject(record, reason="no")
    until(lambda: admin.count_dead_letters(topic, group_id, pending=True) == count)


@pytest.mark.parametrize("group_mode", ["ordered", "shared"])
def test_other_groups_ack_records_redriven_for_one_group(broker, admin, clients, group_mode):
    make_topic(broker.address, "t", 2)
    reject(broker, admin, 2)
    assert main(["dlq", "redrive", "t", "g", "--only-this-group", "-b", broker.address]) == 0
    with clients.consumer(broker.address, "t", group_id="g") as own:
        again = read(own, 2)
    assert [one.value for one in again] == [b"0", b"1"]
    with BatchProducer(broker.address) as producer:
        producer.send("t", b"2", headers=again[0].headers)  # copied headers hide nothing
    strict = {"value_deserializer": "json", "deserialization_errors": "dead-letter"}
    with clients.consumer(broker.address, "t", group_id="h", group_mode=group_mode, **strict) as h:
        records = read(h, 3)
        h.commit(records)
    assert sorted(one.offset for one in records) == [0, 1, 4]
    (progress,) = admin.describe_group("h").partitions
    assert (progress.committed, progress.parked) == (5, 0)


@pytest.mark.parametrize("compression", [None, "zstd"])
def test_largest_record_is_redriven(broker, admin, compression):
    value = bytes(random.Random(1).choices(b"ab", k=300_000))  # compresses badly with lz4
    largest = len(encode_batch([value], compression=compression))
    admin.create_topic("t", config={"max.message.bytes": largest})
    with BatchProducer(broker.address, compression=compression, raise_on_failure=True) as producer:
        producer.send("t", value)
    reject(broker, admin, 1)
    assert admin.redrive("t", "g").redriven == 1
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert [one.value for one in consumer.replay("t", include_redriven=True)] == [value, value]


def test_monitor_subscribes_before_the_first_dead_letter(broker, admin, clients):
    make_topic(broker.address, "a.b")
    consumer_of(broker.address, "a.b", group_id="c.d").close()
    for typo in ("a.b.c.e.dlq", "a.x.c.d.dlq", "a..dlq"):
        with pytest.raises(UnknownTopic):
            consumer_of(broker.address, typo)
    settings = {"group_id": "monitor", "dead_letter_topic": None}
    with clients.consumer(broker.address, "a.b.c.d.dlq", **settings) as monitor:
        fill(broker.address, "a.b", 1)
        reject(broker, admin, 1, "a.b", "c.d")
        assert read(monitor, 1)[0].value == b"0"
    assert admin.list_topics() == ["a.b", "a.b.c.d.dlq"]


@pytest.mark.parametrize("options", [(), ("--group", "monitor")])
def test_consume_reads_a_dead_letter_topic_before_its_first_record(broker, admin, options):
    make_topic(broker.address, "t")
    consumer_of(broker.address, "t", group_id="g").close()
    assert main(["consume", "t.g.dlq", "--until-end", *options, "-b", broker.address]) == 0
    assert "t.g.dlq" in admin.list_topics()


def test_create_uses_the_name_that_the_group_has_chosen(broker, capsys):
    make_topic(broker.address, "t")
    consumer_of(broker.address, "t", group_id="named", dead_letter_topic="letters").close()
    consumer_of(broker.address, "t", group_id="off", dead_letter_topic=None).close()
    for group_id, code in (("named", 0), ("named", 0), ("future", 0), ("off", 2)):
        assert main(["dlq", "create", "t", group_id, "-b", broker.address]) == code
    out, err = capsys.readouterr()
    assert out.split() == ["letters", "letters", "t.future.dlq"]
    assert "dead letters disabled" in err


def test_commands_accept_the_name_that_list_prints(broker, admin, capsys):
    def dlq(*words):
        assert main(["dlq", *words, "-b", broker.address]) == 0
        return [json.loads(line) for line in capsys.readouterr().out.splitlines()]

    make_topic(broker.address, "t", 2)
    reject(broker, admin, 2)
    admin.redrive("t", "g", match=lambda letter: letter.offset == 0)
    [[row]] = dlq("list", "--json")
    assert (row["letters"], row["pending"]) == (2, 1)
    assert [one["offset"] for one in dlq("show", row["topic"], "--pending", "--json")] == [1]
    dlq("redrive", row["topic"])
    assert admin.count_dead_letters("t", "g", pending=True) == 0
    admin.delete_topic("t")
    assert len(dlq("show", row["topic"], "--json")) == 2
    dlq("purge", row["topic"], "--yes")
    assert dlq("show", row["topic"], "g", "--json") == []
    make_topic(broker.address, "u")
    assert main(["dlq", "show", "u", "-b", broker.address]) == 2
    assert "GROUP_ID is required" in capsys.readouterr().err
