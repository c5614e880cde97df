"""The share consumers of Java and franz-go, and Kafka's share-group tool, work with ringlog."""

from contextlib import closing

import pytest

from ringlog.client import Admin
from ringlog.testing import LocalBroker
from ringlog.tools.launch import peer_servers
from tests.features.kafka import share
from tests.features.kafka.wire import Wire
from tests.fixtures.waiting import until
from tests.peers.test_kafka_clients import PROGRAMS, franz_go, output_of, tool

pytestmark = [pytest.mark.peers, pytest.mark.timeout(900)]


@pytest.fixture
def broker():
    with LocalBroker() as running:
        running.create_topic("t", 1)
        yield running


@pytest.fixture
def wire(broker):
    with closing(Wire(broker.kafka_address)) as connection:
        yield connection


def java():
    return [
        *peer_servers.QUICK_JAVA,
        "-cp",
        peer_servers.kafka_class_path(),
        PROGRAMS / "Share.java",
    ]


def franz():
    return franz_go(None, "franz_share")


@pytest.mark.parametrize("prepare", [java, franz])
def test_accept_renew_release_reject_and_close(broker, wire, prepare):
    share.fill(wire, 3, value_bytes=10_000)  # so that the retry is cut out of its batch
    share.configure(wire, lock_ms=4_000)
    assert output_of(*prepare(), broker.kafka_address).split() == ["0:1", "1:1", "2:1", "1:2"]
    until(lambda: share.start_offset(wire) == 3)
    with Admin(broker.address) as admin:
        assert [one.offset for one in admin.list_dead_letters("t", "g")] == [2]
        assert not admin.describe_group("g").members


def test_the_tool_lists_describes_resets_and_deletes(broker, wire):
    def run(arguments):
        return " ".join(tool(broker, "consumer.group.ShareGroupCommand", arguments).split())

    member = share.leave_one_unfinished(wire)
    assert member.member_id in run("--describe --group g --members")
    member.close_session()
    member.leave()
    assert run("--list") == "g"
    assert run("--describe --group g").endswith("START-OFFSET LAG g t 0 1 1")
    output = run("--reset-offsets --group g --topic t --to-latest --execute")
    assert share.start_offset(wire) == 3, output
    run("--delete-offsets --group g --topic t")
    assert share.start_offset(wire) is None
    run("--delete --group g")
    with Admin(broker.address) as admin:
        assert not admin.list_groups()
