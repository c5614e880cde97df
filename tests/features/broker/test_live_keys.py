"""Compaction never hides a live key from a reader, and tombstones are visible to operators."""

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.tools.cli import main
from tests.fixtures import gaps
from tests.fixtures.clients import consumer_of

VALUE = bytes(100_000)
KEYS = [b"%d" % number for number in range(150)]


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as made:
        yield made


def drain(broker, group_id, handler=lambda record: None, **options):
    """Run a group to the end of topic `t`, and return the records that it was given."""
    seen = []

    def handle(record):
        seen.append(record)
        handler(record)

    options |= {"max_attempts": 1, "pause_on_outage": False}
    with consumer_of(broker.address, "t", group_id=group_id, **options) as consumer:
        consumer.run(handle, until_end=True)
    return seen


def test_one_group_redrive_leaves_the_originals_to_other_groups(broker, admin):
    def fail_on_a(record):
        assert record.key != b"a"

    gaps.create(broker.address, ["ab"])
    drain(broker, "g", fail_on_a)
    drain(broker, "h", fail_on_a)
    for group_id, offset in [("g", 2), ("h", 3), ("g", 4)]:
        assert admin.redrive("t", group_id, only_this_group=True).redriven == 1
        admin.compact_topic("t")
        assert [one.offset for one in drain(broker, group_id, fail_on_a)] == [offset]
    assert [one.offset for one in drain(broker, "new")] == [0, 1]
    gaps.write(broker.address, ["a"])
    admin.compact_topic("t")
    assert admin.redrive("t", "g", only_this_group=True).refused == 1
    with consumer_of(broker.address) as consumer:
        assert [one.offset for one in consumer.replay("t", include_redriven=True)] == [1, 5]


def test_dead_letter_of_a_deleted_topic_does_not_replace_a_value_in_the_new_one(broker, admin):
    gaps.create(broker.address, ["a"])
    drain(broker, "g", lambda _record: 1 / 0)
    admin.delete_topic("t")
    gaps.create(broker.address, ["a"])
    result = admin.redrive("t", "g")
    assert (result.redriven, result.refused) == (0, 1)


@pytest.mark.parametrize("reader", ["replay", "bounded replay", "group"])
def test_reading_to_the_end_during_a_compaction_misses_no_key(broker, admin, reader):
    def write(keys):
        with BatchProducer(broker.address) as producer:
            for key in keys:
                producer.send("t", VALUE, key=key)

    def on_record(record):
        if not seen:
            write(KEYS[-10:])
            admin.compact_topic("t")
        seen.append(record)

    admin.create_topic("t", partitions=1, config=gaps.COMPACT)
    write(KEYS)
    seen, small = [], {"buffer_memory": 4 << 20}
    if reader == "group":
        drain(broker, "g", on_record, **small)
    else:
        with consumer_of(broker.address, **small) as consumer:
            for record in consumer.replay("t", end=None if reader == "replay" else {0: len(KEYS)}):
                on_record(record)
    assert [one.key for one in seen] == (KEYS[:-10] if reader == "bounded replay" else KEYS)


def test_commands_warn_about_tombstones_and_show_them(broker, admin, capfd, tmp_path):
    def ringlog(*words):
        assert main([*words, "-b", broker.address]) == 0
        return capfd.readouterr()

    (tmp_path / "in").write_text("a:NULL\na:\n")
    marked = "--key-separator", ":", "--null-marker", "NULL"
    produce = "produce", "t", "--file", str(tmp_path / "in"), *marked
    admin.create_topic("t", partitions=1, config=gaps.COMPACT)
    assert "warning" not in ringlog(*produce).err
    shown = ringlog("consume", "t", "--from-beginning", "--until-end", "--print-key", *marked)
    assert shown.out == "a:NULL\na:\n"
    ringlog("topic", "add-partitions", "t", "2", "--force")
    assert "--partitioner murmur2" in ringlog(*produce).err
    assert "warning" not in ringlog(*produce, "--partitioner", "crc32").err
