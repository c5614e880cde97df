"""Planned and forced promotions, the clients that follow them, and failback."""

import threading

import pytest

from ringlog.client import BatchProducer, errors
from ringlog.services.mirror.sites import MirrorRefused
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.cutting_proxy import TO_CLIENT, CuttingProxy
from tests.fixtures.mirror import Pair, Site, mirroring
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def pair(tmp_path, either_registry):
    with Pair(tmp_path, either_registry) as sites:
        yield sites


def send(address, topic, *values, **settings):
    with BatchProducer(address, **settings) as producer:
        return [producer.send(topic, value, partition=0).result().offset for value in values]


def test_a_planned_switch_needs_no_running_mirror_and_loses_nothing(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 10, 2)
    pair.copy("orders")
    fill(first.address, "orders", 1000, 2)
    make_topic(first.address, "new", 3)
    with consumer_of(first.address, "new", group_id="billing") as consumer:
        consumer.commit(read(consumer, 3))

    assert pair.promote(second).is_drained
    for topic in ("orders", "new"):
        assert second.records(topic) == first.records(topic)
    assert second.committed("billing") == {("new", 0): 3}
    assert send(second.address, "new", b"next") == [3]
    with pytest.raises(errors.ReadOnly):
        send(first.address, "new", b"refused")
    with pytest.raises(errors.ReadOnly):
        first.admin.reset_group("billing", "new", to="earliest")
    assert pair.promote(second) is None


def test_clients_follow_planned_switches_there_and_back(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders")
    follow = {"standby_servers": second.address}
    stopped, deliveries, seen = threading.Event(), [], []

    def produce():
        while not stopped.wait(0.002):
            deliveries.append(producer.send("orders", b"%d" % len(deliveries)))

    def has_consumed(count):
        seen.extend(int(record.value) for record in group.poll(0.05))
        return len(set(seen)) >= count

    with (
        pair.mirror(),
        BatchProducer(first.address, **follow) as producer,
        consumer_of(first.address, "orders", group_id="billing", **follow) as group,
    ):
        pair.wait_for_copy("orders")
        thread = threading.Thread(target=produce)
        thread.start()
        try:
            for site in (second, first):
                until(lambda: has_consumed(len(set(seen)) + 1))
                assert pair.promote(site).is_drained
                count = len(deliveries) + 20
                until(lambda count=count: has_consumed(count))
        finally:
            stopped.set()
            thread.join()
        offsets = [one.result(WAIT_TIMEOUT_S).offset for one in deliveries]
        until(lambda: has_consumed(len(offsets)))
        pair.wait_for_copy("orders")
    assert offsets == list(range(len(offsets)))
    assert first.values("orders") == second.values("orders") == [b"%d" % n for n in offsets]
    assert first.admin.list_topics() == second.admin.list_topics() == ["orders"]


def test_promotion_without_the_source_needs_force(pair):
    make_topic(pair.first.address, "orders", 5)
    pair.copy("orders")
    pair.first.stop()
    with pytest.raises(errors.RinglogError, match=r"the source cannot be reached.*--force"):
        pair.promote(pair.second, contact_ms=100)
    assert pair.second.record.role == "standby"


def test_a_failed_drain_leaves_the_source_writable(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 5)
    pair.copy("orders")
    make_topic(first.address, "taken", 1)
    make_topic(second.address, "taken", 1)
    with pytest.raises(MirrorRefused, match="'taken' on the target already holds other records"):
        pair.promote(second)
    assert send(first.address, "orders", b"x") == [5]
    assert second.record.role == "standby"


def test_clients_continue_on_a_site_that_missed_their_last_records(pair, clients):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders")
    follow = {"standby_servers": second.address}
    with (
        clients.producer(first.address, **follow) as producer,
        clients.consumer(first.address, "orders", auto_offset_reset="earliest", **follow) as alone,
        clients.consumer(first.address, "orders", group_id="billing", **follow) as group,
    ):
        producer.send("orders", b"copied").result()
        group.commit(read(group, 1))
        with pair.mirror():
            until(lambda: second.committed("billing") == {("orders", 0): 1})
        for value in (b"lost 1", b"lost 2"):
            producer.send("orders", value).result()
        read(alone, 3)
        read(group, 2)
        first.stop()

        waiting = [producer.send("orders", b"new %d" % number) for number in range(4)]
        with pytest.raises(errors.DeadlineExceeded):
            waiting[0].result(1)  # long enough for a probe of the standby
        pair.lose_first()
        start = second.gap_end("orders")
        assert [one.result(WAIT_TIMEOUT_S).offset - start for one in waiting] == [0, 1, 2, 3]
        expected = [b"new %d" % number for number in range(4)]
        for consumer in (alone, group):
            assert [record.value for record in read(consumer, 4)] == expected
    assert send(first.address, "orders", b"late", **follow) == [start + 4]


def test_a_producer_creates_the_topics_and_partitions_that_were_not_copied(pair, clients):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders")
    pair.copy("orders")
    first.admin.add_partitions("orders", 4)
    for name in ("new", "idle"):
        make_topic(first.address, name, 0, 3)
    with clients.producer(first.address, standby_servers=second.address) as producer:

        def send_keys(*topics):
            return [producer.send(one, b"x", key=b"%d" % key) for one in topics for key in range(9)]

        def partitions(deliveries):
            return [one.result(WAIT_TIMEOUT_S).partition for one in deliveries]

        before = partitions(send_keys("orders", "new", "idle"))
        first.stop()
        waiting = send_keys("orders", "new")
        pair.lose_first()
        after = partitions(waiting)
        assert second.admin.list_topics() == ["new", "orders"]
        assert after + partitions(send_keys("idle")) == before

        second.admin.delete_topic("new")
        with pytest.raises(errors.UnknownTopic):
            producer.send("new", b"x").result(WAIT_TIMEOUT_S)


def test_a_batch_that_was_copied_but_not_acknowledged_is_stored_once(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders")
    with (
        CuttingProxy(first.address) as proxy,
        BatchProducer(proxy.address, standby_servers=second.address) as producer,
    ):
        producer.send("orders", b"first").result()
        proxy.pause(TO_CLIENT)
        in_doubt = producer.send("orders", b"in doubt")
        with pair.mirror():
            until(lambda: second.ends("orders") == [2])
        pair.lose_first()
        assert in_doubt.result(WAIT_TIMEOUT_S).offset == 1
    assert second.values("orders") == [b"first", b"in doubt"]


def test_a_new_producer_is_not_mistaken_for_one_of_the_old_primary(pair):
    make_topic(pair.first.address, "orders")
    # Each call has its own producer id and begins at sequence number 0.
    assert [send(pair.first.address, "orders", b"old") for _ in range(3)] == [[0], [1], [2]]
    pair.copy("orders")
    pair.lose_first()
    start = pair.second.gap_end("orders")
    assert [send(pair.second.address, "orders", b"new")[0] - start for _ in range(3)] == [0, 1, 2]


def test_clients_ignore_the_promoted_site_of_another_pair(pair, tmp_path):
    make_topic(pair.first.address, "orders")
    pair.copy("orders")
    pair.promote(pair.second)
    with Site(tmp_path / "third") as third:
        make_topic(third.address, "orders")
        with BatchProducer(third.address, standby_servers=pair.second.address) as producer:
            producer.send("orders", b"first").result()
            third.stop()
            with pytest.raises(errors.DeadlineExceeded):
                producer.send("orders", b"second").result(1.5)
            third.start()
    assert pair.second.values("orders") == []


def test_failback_saves_the_records_that_were_not_copied(pair, caplog):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 4, 2)
    make_topic(first.address, "quiet", 3)
    pair.copy("orders", "quiet")
    quiet = first.admin.describe_topic("quiet").topic_uuid
    send(first.address, "orders", b"lost 1", b"lost 2")
    lost = [row for row in first.records("orders") if row[3].startswith(b"lost")]
    assert not pair.lose_first().is_drained
    start = second.gap_end("orders")
    assert send(second.address, "orders", b"new 1", b"new 2") == [start, start + 1]
    send(second.address, "quiet", b"new")

    with pair.mirror(), mirroring(second.address, first.address):
        first.start()
        pair.wait_for_copy("quiet")
        until(lambda: "orders.unmirrored.2" in first.admin.list_topics())
        send(second.address, "orders", b"new 3")
        pair.wait_for_copy("orders")
    assert first.records("orders") == second.records("orders")
    assert first.records("orders.unmirrored.2") == lost
    assert "orders-0: offsets 2 to 3 had not been copied" in caplog.text
    assert first.admin.describe_topic("quiet").topic_uuid == quiet  # it was not copied anew
    assert first.record.role == "standby"

    assert pair.promote(first).is_drained
    assert send(first.address, "orders", b"back") == [start + 3]
    assert second.admin.list_topics() == ["orders", "quiet"]


def test_a_primary_can_replace_a_standby_that_is_gone(pair, tmp_path):
    make_topic(pair.first.address, "orders", 3)
    pair.copy("orders")
    pair.second.stop()
    pair.promote(pair.first, force=True)
    with Site(tmp_path / "third") as third, mirroring(pair.first.address, third.address):
        until(lambda: third.ends("orders") == [3])
