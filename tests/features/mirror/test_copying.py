"""A mirror copies topics, groups and dead letters, and the standby protects the copies."""

import shutil
from contextlib import ExitStack

import pytest
from msgspec import structs

from ringlog.client import BatchProducer, Consumer, errors
from ringlog.client.network.requests import AtBroker
from ringlog.client.protocol.mirror import (
    MIRROR_SETTINGS,
    SITE_TOPIC,
    LocalSource,
    MirrorAppendRequest,
    MirrorPartition,
    lineage_of,
)
from ringlog.client.protocol.mirror import Site as SiteRecord
from ringlog.services.mirror.groups import GroupCopier
from ringlog.services.mirror.pairing import Options
from ringlog.services.mirror.run import Mirror
from ringlog.services.mirror.sites import MirrorRefused
from ringlog.services.mirror.status import topic_statuses
from ringlog.services.mirror.topics import sync_topics
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.mirror import Site, site_client
from tests.fixtures.waiting import until


def statuses(site):
    return {one.topic: one for one in topic_statuses(site.client.survey(), with_lag=True)}


def test_records_settings_and_new_partitions_are_copied(pair):
    first, second = pair.first, pair.second
    first.admin.create_topic("orders", 2, config={"retention.ms": "90000000", "segment.ms": "9000"})
    with BatchProducer(first.address, compression="gzip") as producer:
        for number in range(500):
            producer.send("orders", b"%d" % number, key=b"k%d" % number)
    with pair.mirror():
        pair.wait_for_copy("orders")
        first.admin.alter_topic("orders", {"retention.ms": None, "retention.bytes": "99999999"})
        first.admin.add_partitions("orders", 3)
        fill(first.address, "orders", 30, 3)
        make_topic(first.address, "later", 5)
        pair.wait_for_copy("orders")
        pair.wait_for_copy("later")
    assert len(second.records("orders")) == 530
    assert second.records("orders") == first.records("orders")
    copy, original = second.admin.describe_topic("orders"), first.admin.describe_topic("orders")
    assert (copy.config, copy.overrides) == (original.config, original.overrides)
    assert second.admin.list_topics() == ["later", "orders"]


def test_only_matching_topics_are_copied_and_read_only(pair):
    first, second = pair.first, pair.second
    for name in ("orders", "orders-test"):
        make_topic(first.address, name, 3)
    make_topic(second.address, "local", 1)
    pair.copy("orders", topics="orders|payments")
    assert second.admin.list_topics() == ["local", "orders"]
    with BatchProducer(second.address) as producer:
        refused, stored = producer.send("orders", b"x"), producer.send("local", b"x")
        with pytest.raises(errors.ReadOnly, match=f"standby of {first.address}.*mirror promote"):
            refused.result()
        assert stored.result().offset == 1
    for change in (
        lambda: second.admin.alter_topic("orders", {"retention.ms": "1"}),
        lambda: second.admin.add_partitions("orders", 2),
        lambda: second.admin.delete_records("orders", 0, 1),
    ):
        with pytest.raises(errors.ReadOnly):
            change()
    second.stop()
    second.start()
    with BatchProducer(second.address) as producer, pytest.raises(errors.ReadOnly):
        producer.send("orders", b"x").result()


def test_two_mirrors_and_restarts_leave_no_gap_or_duplicate(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 100, 2)
    with pair.mirror(), pair.mirror():
        for site in (second, first, second):
            fill(first.address, "orders", 2000, 2)
            site.stop()
            site.start()
        for _ in range(10):
            fill(first.address, "orders", 10, 2)
        pair.wait_for_copy("orders")
    assert second.records("orders") == first.records("orders")


def test_partitions_that_a_second_mirror_has_just_added_are_no_problem(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 10, 1)
    with pair.mirror():
        pair.wait_for_copy("orders")
    first.admin.add_partitions("orders", 2)
    here, there = first.client.survey(), second.client.survey()
    for _mirror in range(2):
        assert not sync_topics(first.client, second.client, here, there).problems
    assert len(second.admin.describe_topic("orders").partitions) == 2


@pytest.mark.parametrize("mirrors", [1, 2])
@pytest.mark.parametrize("most_batches", [4_000, 4])
def test_a_backlog_of_many_fetches_is_copied_whole(pair, monkeypatch, mirrors, most_batches):
    monkeypatch.setattr("ringlog.services.mirror.records.MAX_FETCH_BYTES", 3_000)
    monkeypatch.setattr(
        "ringlog.broker.handlers.mirroring.mirror_append.MAX_APPEND_BATCHES", most_batches
    )
    make_topic(pair.first.address, "orders", 0, 5)
    with BatchProducer(pair.first.address, batch_size=5) as producer:
        for number in range(1500):
            producer.send("orders", b"%20d" % number, partition=number % 7 % 5)
    with ExitStack() as stack:
        for _ in range(mirrors):
            stack.enter_context(pair.mirror())
        pair.wait_for_copy("orders")
    assert pair.second.records("orders") == pair.first.records("orders")


def test_a_target_topic_with_other_records_is_refused(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 5)
    make_topic(second.address, "orders", 1)
    with pytest.raises(MirrorRefused, match="'orders' on the target already holds other records"):
        Mirror(first.client, second.client, Options()).run()
    assert (first.record, second.record) == (None, None)
    make_topic(first.address, "empty", 2)
    make_topic(second.address, "empty")
    pair.copy("empty", topics="empty")
    with pair.mirror(topics=".*") as mirror:
        until(lambda: "other records" in mirror.problems.current.get("orders", ""))
    assert second.values("orders") == [b"0"]


def test_only_a_mirror_sets_its_settings(pair):
    make_topic(pair.first.address, "orders", 1)
    pair.copy("orders")
    for name in MIRROR_SETTINGS:
        with pytest.raises(errors.InvalidConfig):
            pair.first.admin.create_topic("forged", config={name: "{}"})
        with pytest.raises(errors.InvalidConfig):
            pair.first.admin.alter_topic("orders", {name: None})
    with pytest.raises(errors.RinglogError, match=r"internal|reserved"):
        pair.second.admin.delete_topic(SITE_TOPIC)


def test_a_site_belongs_to_one_pair(pair, tmp_path):
    make_topic(pair.first.address, "orders", 1)
    pair.copy("orders")
    with Site(tmp_path / "third") as third:
        for source, target, why in (
            (pair.first, pair.first, "the same cluster"),
            (pair.first, third, "the source is the primary of"),
            (pair.second, third, "the source is the standby of"),
            (third, pair.second, "already paired"),
        ):
            with pytest.raises(MirrorRefused, match=why):
                Mirror(source.client, target.client, Options()).run()
        assert third.record is None


def test_a_deletion_is_reported_and_not_copied_with_keep_deleted(pair, caplog):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 5)
    with pair.mirror(copies_deletions=False) as mirror:
        pair.wait_for_copy("orders")
        first.admin.delete_topic("orders")
        until(lambda: statuses(second)["orders"].state == "deleted")
        make_topic(first.address, "orders", 9)
        until(lambda: "a copy of another topic" in mirror.problems.current.get("orders", ""))
        assert len(second.records("orders")) == 5
        second.admin.delete_topic("orders")
        pair.wait_for_copy("orders")
    assert "topic 'orders' was deleted on the source" in caplog.text


def test_offsets_are_kept_when_the_source_has_deleted_records(pair, caplog):
    first, second = pair.first, pair.second
    for name, start in (("orders", 40), ("emptied", 100)):
        make_topic(first.address, name, 100)
        first.admin.delete_records(name, 0, start)
    pair.copy("orders", "emptied", copies_deletions=False)
    assert second.records("orders") == first.records("orders")
    assert second.admin.describe_topic("emptied").partitions[0].log_start == 100
    fill(first.address, "orders", 50)
    first.admin.delete_records("orders", 0, 150)
    fill(first.address, "orders", 10)
    pair.copy("orders")
    lost = []
    offsets = [row[1] for row in second.records("orders", on_lost=lost.append)]
    assert offsets == [*range(40, 100), *range(150, 160)]
    assert [(one.from_offset, one.to_offset) for one in lost] == [(100, 150)]
    with Consumer(bootstrap_servers=second.address) as consumer:
        with pytest.raises(errors.OffsetOutOfRange, match=r"100 to 150.*require_complete=False"):
            list(consumer.replay("orders"))
        assert [one.offset for one in consumer.replay("orders", require_complete=False)] == offsets
    assert "offsets 100 to 150 (exclusive) were deleted or lost" in caplog.text
    assert "orders-0: the source deleted offsets 100 to 149 before they were copied" in caplog.text


def test_a_source_that_lost_copied_records_is_not_continued(pair, tmp_path):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 5)
    pair.copy("orders")
    first.stop()
    shutil.copytree(tmp_path / "first", tmp_path / "backup")
    first.start()
    fill(first.address, "orders", 5)
    pair.copy("orders")
    copied = second.records("orders")
    first.stop()
    shutil.rmtree(tmp_path / "first")
    shutil.move(tmp_path / "backup", tmp_path / "first")
    first.start()
    for _ in range(2):
        fill(first.address, "orders", 5)
    with pair.mirror() as mirror:
        until(lambda: "the source does not have" in mirror.problems.current.get(("orders", 0), ""))
    assert second.records("orders") == copied


def test_the_standby_checks_every_append(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders")
    make_topic(second.address, "local")
    pair.copy("orders")
    topics = second.client.survey().topics
    origin = lineage_of(topics["orders"].config).origin
    row = MirrorPartition("orders", topics["orders"].topic_uuid, 0, origin, 0, -1, 1, 0)
    batch = encode_batch([b"value"], timestamps=1)

    def append(site=second, epoch=1, data=batch, **changes):
        request = MirrorAppendRequest(epoch, [structs.replace(row, **changes)])
        response = site.client.call_once(AtBroker(0), request, [data])
        if response.error is not None:
            return response.error.code
        (result,) = response.body.results
        return errors.error_from(result.error).code if result.error else result.end

    assert append(site=first) == "MIRROR_CONFLICT"
    assert append(epoch=2) == "MIRROR_CONFLICT"
    assert append(origin="00" * 16) == "MIRROR_CONFLICT"
    assert append(topic="local", topic_uuid=topics["local"].topic_uuid) == "MIRROR_CONFLICT"
    other = structs.replace(row, frame=-1, local=LocalSource("local", b"", 1))
    refusal = second.client.call_once(AtBroker(0), MirrorAppendRequest(1, [other])).error
    assert "'local' is not a copy of that topic" in str(refusal)
    assert append(frame=1) == "INVALID_REQUEST"
    assert append(data=bytes(batch)[:-2] + b"xx") == "CORRUPT_BATCH"
    assert append(expected_offset=7) == 0
    assert [append(), append()] == [1, 1]
    assert append(expected_offset=1) == "MIRROR_CONFLICT"
    pair.lose_first()
    assert append(expected_offset=1) == "MIRROR_CONFLICT"
    assert second.values("orders") == [b"value"]


@pytest.mark.parametrize(
    "changes",
    [
        {"arbiter": "no port"},
        {"needs_lease": True},
        {"failover_ms": 0},
        {"topics": "("},
        {"peer_servers": "x" * 100_000},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_an_unusable_site_record_is_refused(broker, changes):
    with site_client(broker.address) as site:
        with pytest.raises(errors.InvalidRequest, match="the site record is invalid"):
            site.alter(SiteRecord("pair", "standby"), **changes)
        assert site.survey().site is None


def test_the_lag_grows_while_no_mirror_runs(pair):
    make_topic(pair.first.address, "orders", 10, 2)
    with pair.mirror():
        pair.wait_for_copy("orders")
        until(lambda: statuses(pair.second)["orders"].lag_seconds is not None)
    before = statuses(pair.second)["orders"]
    assert (before.end_offsets, before.lag_records) == ([5, 5], 0)
    until(lambda: statuses(pair.second)["orders"].lag_seconds > before.lag_seconds + 0.5)


def test_an_operators_rate_outlasts_a_failover(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 1)
    settings = {"group_id": "billing", "rate": "20/s", "replace_group_settings": True}
    with pair.mirror(topics="orders"):
        with consumer_of(first.address, "orders", **settings) as consumer:
            consumer.commit(read(consumer, 1))
        until(lambda: second.committed("billing"))
        first.admin.alter_group("billing", rate="5/s")
        until(lambda: second.admin.describe_group("billing").settings["rate"] == "5/s")
    pair.lose_first()
    with consumer_of(second.address, "orders", **settings) as consumer:
        assert consumer.group_settings()["rate"] == "5/s"


def test_groups_keep_unfinished_records_and_their_dead_letters(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 6)
    settings = {"group_id": "billing", "ack_policy": "manual", "retry_backoff_ms": 30_000}
    with pair.mirror(topics="orders"):
        with consumer_of(first.address, "orders", **settings) as consumer:
            records = read(consumer, 6)
            consumer.reject(records[0], "malformed")
            consumer.nack(records[2])
            for number in (1, 3, 4):
                consumer.ack(records[number])
        until(lambda: second.committed("billing") == {("orders", 0): 2})
        assert second.values("orders.billing.dlq") == [b"0"]
    assert second.admin.describe_group("billing").settings["retry_backoff_ms"] == 30_000

    with pytest.raises(errors.ReadOnly, match="group 'billing'"):
        consumer_of(second.address, "orders", group_id="billing")
    with pytest.raises(errors.ReadOnly):
        second.admin.reset_group("billing", "orders", to="latest")
    with consumer_of(second.address, "orders", group_id="reports") as consumer:
        assert len(read(consumer, 6)) == 6

    pair.lose_first()
    with consumer_of(second.address, "orders", **settings) as consumer:
        assert [record.value for record in read(consumer, 2)] == [b"2", b"5"]
    (letter,) = second.admin.list_dead_letters("orders", "billing", pending=True)
    assert (letter.record.value, letter.reason) == (b"0", "malformed")
    second.admin.redrive("orders", "billing")
    assert second.values("orders")[6:] == [b"0"]


def test_group_progress_waits_for_the_records_and_dead_letters(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 4)
    pair.copy("orders")
    fill(first.address, "orders", 4)
    with consumer_of(first.address, "orders", group_id="ahead") as consumer:
        consumer.commit(read(consumer, 8))
    with consumer_of(first.address, "orders", group_id="picky", ack_policy="manual") as consumer:
        consumer.reject(read(consumer, 1)[0])
    until(lambda: first.committed("picky") == {("orders", 0): 1})

    groups = GroupCopier(first.client, second.client)
    for _ in range(4):  # everything that a mirror does, except that no records are copied
        groups.read()
        here, there = first.client.survey(), second.client.survey()
        groups.write(sync_topics(first.client, second.client, here, there).routes, here, there)
    assert second.committed("ahead") == {("orders", 0): 4}
    assert second.committed("picky") == {}
