"""A mirror copies topics in which some offsets have no record."""

from ringlog.client import BatchProducer, TopicPartition
from ringlog.client.fetch.gaps import Lost
from tests.fixtures import deleted_records, gaps
from tests.fixtures.clients import consumer_of
from tests.fixtures.largest_copy import offsets_for, redrive_largest_record
from tests.fixtures.waiting import until


def keys(site):
    return {offset: key.decode() for _, offset, key, *_ in site.records("t")}


def test_compacted_topic_is_copied_with_its_offsets_and_group(pair):
    first, second = pair.first, pair.second
    gaps.create(first.address)
    gaps.compact(first.address)
    with consumer_of(first.address, "t", group_id="g") as consumer:
        consumer.run(lambda _: None, until_end=True)
    with pair.mirror():
        pair.wait_for_copy("t")
        until(lambda: second.committed("g") == {("t", 0): gaps.END})
    assert list(keys(second)) == gaps.KEPT
    assert second.records("t") == first.records("t")
    assert second.admin.describe_topic("t").config["cleanup.policy"] == "compact"


def test_copying_continues_after_either_site_has_compacted(pair):
    first, second = pair.first, pair.second
    gaps.create(first.address, ["xa", "xx"])
    pair.copy("t")

    # The copy now ends inside an empty batch of the source.
    gaps.write(first.address, ["xx", "xb"])
    gaps.compact(first.address)
    pair.copy("t")
    assert keys(first) == {1: "a", 6: "x", 7: "b"}
    assert keys(second) == {0: "x", 1: "a", 2: "x", 3: "x", 6: "x", 7: "b"}

    gaps.write(first.address, ["aa"])
    pair.copy("t")
    gaps.compact(second.address)
    gaps.write(first.address, ["c"])
    pair.copy("t")
    assert keys(second) == {6: "x", 7: "b", 9: "a", 10: "c"}


def test_tombstone_deletes_a_key_on_the_promoted_standby(pair):
    first, second = pair.first, pair.second
    gaps.create(first.address, ["ab"])
    pair.copy("t")
    with BatchProducer(first.address) as producer:
        producer.send("t", None, key=b"a").result()
    gaps.compact(first.address)
    pair.copy("t")
    pair.lose_first()
    gaps.write(second.address, ["b"])
    gaps.compact(second.address)
    expected = [(2, b"a", None), (second.gap_end("t"), b"b", b"[b]")]
    assert [row[1:4] for row in second.records("t")] == expected


def test_range_lost_on_the_source_is_reported_on_the_standby(pair, tmp_path):
    first, lost = pair.first, []
    first.admin.create_topic("t", 1)
    gaps.write(first.address, ["a", "??", "b"])
    first.stop()
    gaps.damage_and_repair(tmp_path / "first", b"[?]")
    first.start()
    pair.copy("t")
    with consumer_of(pair.second.address, on_lost=lost.append) as consumer:
        assert [record.offset for record in consumer.replay("t")] == [0, 3]
    assert lost == [Lost(TopicPartition("t", 0), 1, 3)]


def redrive_for_one_group(site):
    """Write the key `a` to a compacted topic, and a copy of it for the group `g` alone."""
    gaps.create(site.address, ["a"])
    gaps.compact(site.address)  # the copy goes to a new segment
    with consumer_of(site.address, "t", group_id="g") as consumer:
        consumer.run(consumer.reject, until_end=True)
    assert site.admin.redrive("t", "g", only_this_group=True).redriven == 1


def group_reads(site):
    """Return the offsets that a new group receives."""
    seen = []
    with consumer_of(site.address, "t", group_id="other") as consumer:
        consumer.run(lambda record: seen.append(record.offset), until_end=True)
    return seen


def test_one_group_copy_hides_no_key_on_the_standby(pair):
    redrive_for_one_group(pair.first)
    pair.copy("t", copies_deletions=False)
    pair.lose_first()
    gaps.compact(pair.second.address)
    assert group_reads(pair.second) == [0]


def test_the_largest_record_counts_once_after_a_failover_and_a_rewind(pair):
    redrive_largest_record(pair.first.address)
    with pair.mirror():
        pair.wait_for_copy("t")
        until(lambda: pair.second.committed("g") == {("t", 0): 1})
    pair.lose_first()
    assert offsets_for(pair.second.address, "other") == [0]
    assert offsets_for(pair.second.address, "g") == [1]
    pair.second.admin.reset_group("g", "t", to="earliest")
    assert offsets_for(pair.second.address, "g") == [0]


def test_copying_continues_after_compaction_has_removed_a_producer_id(pair):
    first = pair.first
    redrive_for_one_group(first)
    pair.copy("t", copies_deletions=False)
    first.admin.delete_records("t", 0, 1)
    gaps.compact(first.address)
    assert group_reads(first) == [1]
    gaps.write(first.address, ["b"])
    pair.copy("t")
    assert keys(pair.second) == {0: "a", 1: "a", 2: "b"}


def test_the_standby_knows_the_time_of_records_that_were_deleted_before_the_copy(pair):
    deleted_records.create(pair.first.address)
    pair.copy("t")
    deleted_records.check(pair.second.address)
