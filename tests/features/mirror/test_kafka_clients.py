"""Kafka clients, which do not follow a switch, wait at the site that has become the standby."""

from contextlib import closing

import pytest
from confluent_kafka import Producer, TopicPartition

from tests.features.kafka import share
from tests.features.kafka.clients import consume, consumer_of
from tests.features.kafka.members import CLASSIC, KIP_848, Member, poll_until
from tests.features.kafka.wire import Wire
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def pair(tmp_path):
    with Pair(tmp_path, kafka_listen="127.0.0.1:0") as sites:
        make_topic(sites.first.address, "t", 1)
        sites.copy("t")
        yield sites


def address_of(site):
    return str(site.broker.server.kafka_endpoint)


def test_the_records_of_a_producer_wait_until_the_site_is_promoted(pair):
    settings = {"bootstrap.servers": address_of(pair.second), "enable.idempotence": True}
    producer, errors = Producer({**settings, "batch.num.messages": 2}), []
    producer.list_topics("t", WAIT_TIMEOUT_S)
    for number in range(1, 10):
        producer.produce("t", b"%d" % number, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(1) == 9
    pair.promote(pair.second)
    producer.flush(WAIT_TIMEOUT_S)
    assert errors == [None] * 9
    assert pair.second.values("t") == [b"%d" % number for number in range(10)]


@pytest.mark.parametrize(
    "protocol",
    [CLASSIC, pytest.param(KIP_848, marks=pytest.mark.long)],
    ids=["classic", "consumer"],
)
def test_a_member_gives_up_its_partitions_until_the_switch_back(pair, protocol):
    with Member(address_of(pair.first), protocol) as member:
        poll_until([member], lambda: member.values)
        pair.promote(pair.second)
        fill(pair.second.address, "t", 1)
        pair.copy("t")
        poll_until([member], lambda: not member.owned)
        for _ in range(25):
            member.poll()
        assert (member.owned, len(member.values)) == (set(), 1)
        pair.promote(pair.first)
        poll_until([member], lambda: len(member.values) == 2)


def test_a_demoted_site_withholds_records_until_members_have_heard_of_it(pair, monkeypatch):
    assert len(consume(address_of(pair.second), 1)) == 1
    pair.promote(pair.second)
    with consumer_of(address_of(pair.first), **{"fetch.error.backoff.ms": 20}) as consumer:
        consumer.list_topics("t", WAIT_TIMEOUT_S)
        consumer.assign([TopicPartition("t", 0, 0)])
        assert consumer.poll(1) is None
        monkeypatch.setattr("ringlog.broker.cluster.site.HANDOVER_MS", 0)
        assert consumer.poll(WAIT_TIMEOUT_S).value() == b"0"


def test_a_share_group_follows_a_switch_and_the_switch_back(pair):
    with (
        closing(Wire(address_of(pair.first))) as first,
        closing(Wire(address_of(pair.second))) as second,
    ):
        share.leave_one_unfinished(first, existing=1)
        with pair.mirror():
            until(lambda: pair.second.committed("g") == {("t", 0): 1})
        pair.promote(pair.second)
        assert share.offset_reset(second) == "earliest"
        assert share.drain(address_of(pair.second), second, 3) == [(1, 1)]
        with pair.mirror():
            until(lambda: pair.first.committed("g") == {("t", 0): 3})
            share.configure(second, start="latest")
            until(lambda: share.offset_reset(first) == "latest")
        pair.promote(pair.first)
        share.fill(first, 1)
        assert share.ShareMember(first).take(1) == [(3, 1)]
