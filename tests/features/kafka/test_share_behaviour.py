"""Share groups behave as on Kafka. Each use of `is_kafka` is a difference that the guide lists."""

import secrets
import time
from contextlib import closing
from typing import NamedTuple

import confluent_kafka as ck
import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages.share import (
    ShareFetchRequest,
    ShareGroupDescribeRequest,
)
from ringlog.client import Admin
from ringlog.tools.bench.peers.kafka_driver import KafkaDriver
from ringlog.tools.cli import main
from ringlog.tools.launch import peer_servers
from tests.features.kafka import share
from tests.features.kafka.clients import consume
from tests.features.kafka.members import await_coordinator
from tests.features.kafka.share import RECORD_LIMIT, REJECT, RELEASE, RENEW, ShareMember
from tests.features.kafka.test_authorization import ask, codes_in
from tests.features.kafka.wire import KafkaBroker, Wire
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.timeout(300)

QUICK_KAFKA = {
    "group.share.min.record.lock.duration.ms": 1_000,
    "group.share.min.heartbeat.interval.ms": 200,
    "group.share.heartbeat.interval.ms": 200,
}


class Server(NamedTuple):
    address: str
    is_kafka: bool


@pytest.fixture(
    scope="module",
    params=[
        "ringlog",
        pytest.param("apache", marks=pytest.mark.peers),
    ],
)
def server(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("share")
    if request.param == "ringlog":
        with KafkaBroker(folder) as broker:
            yield Server(broker.kafka, is_kafka=False)
    else:
        java = peer_servers.QUICK_JAVA
        with peer_servers.kafka(folder, QUICK_KAFKA, java=java) as kafka:
            yield Server(kafka.address, is_kafka=True)


@pytest.fixture
def wire(server):
    with closing(Wire(server.address)) as connection:
        yield connection


@pytest.fixture
def name(server, wire):
    """The name of a topic with three records, and of a group that starts at the first."""
    name = secrets.token_hex(4)
    with closing(KafkaDriver(server.address)) as driver:
        driver.create_topic(name, 1)
    share.fill(wire, 3, name)
    await_coordinator(wire, name)
    share.configure(wire, name)
    return name


@pytest.fixture
def member(wire, name):
    """A member that holds the three records."""
    member = ShareMember(wire, name, name)
    assert member.take(3) == [(0, 1), (1, 1), (2, 1)]
    return member


def test_accept_release_and_reject(server, wire, name):
    failures = {(1, 1): RELEASE, (2, 1): REJECT}
    seen = share.read(server.address, lambda seen: len(seen) >= 4, name, name, failures)
    assert seen == [(0, 1), (1, 1), (2, 1), (1, 2)]
    share.fill(wire, 1, name)
    assert ShareMember(wire, name, name).take(1) == [(3, 1)]
    dead_letters = f"{name}.{name}.dlq"
    if server.is_kafka:
        assert wire.fetch(topic=dead_letters).error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
    else:
        until(lambda: share.start_offset(wire, name) == 3)
        assert [one.value() for one in consume(server.address, 1, dead_letters)] == [b"2"]


def test_a_group_starts_at_the_end_by_default(wire, name):
    member = ShareMember(wire, f"new-{name}", name)

    def fetch_a_new_record():
        share.fill(wire, 1, name)
        return member.fetch()

    assert until(fetch_a_new_record)[0][0] >= 3


def test_a_released_record_waits_for_the_backoff(server, member):
    began_s = time.monotonic()
    assert not member.ack(0, kind=RELEASE)
    if server.is_kafka:
        assert member.fetch() == [(0, 2)]
    else:
        assert member.take(1) == [(0, 2)]
        assert time.monotonic() - began_s > 0.35


def test_an_expired_lock_counts_a_delivery_and_its_ack_is_refused(wire, name):
    share.configure(wire, name, start="latest")  # so that the next change can be awaited
    share.configure(wire, name, lock_ms=1_000)
    slow = ShareMember(wire, name, name)
    slow.take(3)
    assert ShareMember(wire, name, name).take(3) == [(0, 2), (1, 2), (2, 2)]
    assert slow.ack(0) == {Code.INVALID_RECORD_STATE}


def test_bad_sessions_and_acks_lose_nothing(wire, name, member):
    other = ShareMember(wire, name, name)
    assert other.ack(0) == {Code.INVALID_SHARE_SESSION_EPOCH}
    other.epoch = 1
    assert other.ack(0) == {Code.SHARE_SESSION_NOT_FOUND}
    member.epoch += 5
    assert member.ack(0) == {Code.INVALID_SHARE_SESSION_EPOCH}
    member.epoch -= 5
    assert member.ack(0, kind=9) == {Code.INVALID_REQUEST}
    assert not member.ack(1)
    assert member.ack(1) == {Code.INVALID_RECORD_STATE}
    assert not member.ack(0, kind=RELEASE)
    assert member.take(1) == [(0, 2)]


def test_acks_outside_the_unfinished_records(server, member):
    beyond = Code.INVALID_REQUEST if server.is_kafka else Code.INVALID_RECORD_STATE
    assert member.ack(0, 3) == {beyond}
    assert not member.ack(0)
    assert member.ack(0) == (set() if server.is_kafka else {Code.INVALID_RECORD_STATE})


def test_closing_a_session_counts_a_delivery(wire, name, member):
    member.close_session()
    assert ShareMember(wire, name, name).take(3) == [(0, 2), (1, 2), (2, 2)]


@pytest.mark.parametrize("request_name", ["acknowledge", "fetch"])
def test_only_a_renewed_lock_outlasts_its_duration(wire, name, request_name):
    share.configure(wire, name, start="latest")  # so that the next change can be awaited
    share.configure(wire, name, lock_ms=2_000)
    other = ShareMember(wire, name, name)
    slow = ShareMember(wire, name, name)
    slow.take(3)

    def renew_and_look():
        if request_name == "fetch":
            slow.start_fetch(0, 0, accept=[1], kind=RENEW, max_bytes=0, is_renew_ack=True)
            assert slow.finish_fetch() == []
            assert not slow.response.responses[0].partitions[0].acknowledge_error_code
        else:
            assert not slow.ack(1, kind=RENEW)
        assert slow.response.acquisition_lock_timeout_ms == 2_000
        expired.extend(other.fetch())
        return len(expired) >= 2

    expired = []
    until(renew_and_look)
    assert sorted(expired) == [(0, 2), (2, 2)]
    assert slow.ack(0, kind=RENEW) == {Code.INVALID_RECORD_STATE}
    assert not other.ack(0) | other.ack(2)
    assert other.take(1) == [(1, 2)]  # once the renewals stop


def test_a_renewal_must_be_announced_and_cannot_fetch(wire, name, member):
    assert member.ack(0, kind=RENEW, renews=False) == {Code.INVALID_REQUEST}
    fetch = ShareFetchRequest(name, member.member_id, member.epoch, is_renew_ack=True)
    assert codes_in(ask(wire, fetch)) == {Code.INVALID_REQUEST}
    assert not member.ack(0, 2)


def test_the_lag_leaves_out_finished_records(wire, name, member):
    assert not member.ack(1)
    until(lambda: share.lag(wire, name) == 2)
    share.fill(wire, 4, name)
    until(lambda: share.lag(wire, name) == 6)
    member.close_session()
    member.leave()
    share.fill(wire, 1, name)
    until(lambda: share.lag(wire, name) == 7)


@pytest.mark.parametrize(("max_bytes", "most"), [(1_000, 1), (100_000, 1), (130_000, 2)])
def test_only_a_first_batch_exceeds_max_bytes(wire, name, member, max_bytes, most):
    assert not member.ack(0, 2)
    for _ in range(4):
        share.fill(wire, 1, name, value_bytes=60_000)
    seen = []
    while len(seen) < 4:
        acquired = until(lambda: member.fetch(max_bytes=max_bytes))
        assert len(acquired) <= most
        seen += acquired
    assert sorted(seen) == [(3, 1), (4, 1), (5, 1), (6, 1)]


def test_acks_count_after_the_member_has_left(server, wire, name, member):
    def members():
        return len(ask(wire, ShareGroupDescribeRequest([name])).groups[0].members)

    member.leave()
    assert members() == (0 if server.is_kafka else 1)
    assert not member.ack(0, 2)
    assert members() == 0
    share.fill(wire, 1, name)
    assert ShareMember(wire, name, name).take(1) == [(3, 1)]


def test_a_lost_connection(server, wire, name):
    with closing(Wire(server.address)) as lost:
        ShareMember(lost, name, name).take(3)
    other = ShareMember(wire, name, name)
    if server.is_kafka:
        assert len(until(other.fetch, timeout_s=20)) == 3
    else:
        assert other.fetch() == []


@pytest.mark.parametrize("has_acked", [False, True])
def test_an_imported_group_continues(server, wire, name, member, tmp_path, has_acked):
    if has_acked:
        # Kafka stores a new start offset only with the next ack.
        assert not member.ack(0) | member.ack(1, kind=RELEASE)
    with KafkaBroker(tmp_path) as target, target.wire() as moved, Admin(target.address) as admin:
        sites = ["--source", server.address, "--target", target.address]
        assert main(["import", "kafka", *sites, "--topics", name, "--groups", name]) == 0
        settings = admin.describe_group(name).settings
        assert (settings["group_mode"], settings["ack_timeout_ms"]) == ("shared", 60_000)
        assert share.offset_reset(moved, name) == "earliest"
        assert ShareMember(moved, name, name).take(2) == [(0, 1), (1, 1), (2, 1)][has_acked:]


def test_max_records_can_split_a_batch(server, wire, name):
    member = ShareMember(wire, name, name)
    assert len(until(lambda: member.fetch(max_records=1))) == (3 if server.is_kafka else 1)


def test_record_limit_mode_splits_a_batch(wire, name):
    member = ShareMember(wire, name, name)
    assert until(lambda: member.fetch(2, share_acquire_mode=RECORD_LIMIT)) == [(0, 1), (1, 1)]


@pytest.mark.parametrize("commits", [False, True])
def test_an_open_transaction(server, wire, name, member, commits):
    assert not member.ack(0, 2)
    producer = ck.Producer({"bootstrap.servers": server.address, "transactional.id": name})
    producer.init_transactions(WAIT_TIMEOUT_S)
    producer.list_topics(name, WAIT_TIMEOUT_S)
    producer.begin_transaction()
    producer.produce(name, b"inside")
    assert producer.flush(WAIT_TIMEOUT_S) == 0
    share.fill(wire, 1, name)
    if server.is_kafka:
        assert member.take(2) == [(3, 1), (4, 1)]
        return
    assert member.fetch() == member.fetch() == []
    (producer.commit_transaction if commits else producer.abort_transaction)(WAIT_TIMEOUT_S)
    seen = share.drain(server.address, wire, 6, name, topic=name)
    assert seen == ([(3, 1), (4, 1)] if commits else [(4, 1)])


@pytest.mark.parametrize(
    "values",
    [
        {share.OFFSET_RESET: "by_duration:PT1H"},
        {"share.isolation.level": "read_uncommitted"},
        {"share.session.timeout.ms": "50000"},
        {"share.renew.acknowledge.enable": "false"},
        {"share.partition.max.record.locks": "500"},
    ],
)
def test_settings_that_only_kafka_has(server, wire, values):
    assert share.alter(wire, "g", values) == (set() if server.is_kafka else {Code.INVALID_CONFIG})


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("share.isolation.level", "read_committed"),
        ("share.renew.acknowledge.enable", "True"),
        ("share.session.timeout.ms", "45000"),
        ("share.assignment.interval.ms", "0"),
        ("share.delivery.count.limit", "7"),
    ],
)
def test_settings_that_both_have(wire, setting, value):
    assert not share.alter(wire, "both", {setting: value})
    until(lambda: share.setting(wire, "both", setting).lower() == value.lower())
