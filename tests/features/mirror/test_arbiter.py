"""Automatic failover between two standalone sites, with a real ZooKeeper as the arbiter."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, Producer

from ringlog.client import BatchProducer, errors
from ringlog.client.protocol.mirror import LINEAGE_SETTING, Lineage, SiteTopic, as_setting
from ringlog.registry.zookeeper.arbiter import Arbiter, Primary
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings
from ringlog.services.mirror.promotion import Promoter
from ringlog.services.mirror.topics import change
from ringlog.storage.log.write_job import WriteBatches
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.clients import make_topic
from tests.fixtures.clusters import cluster_of, create_topic, end_session_of
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.mirror import Pair, Site, mirroring
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.cluster

FAILOVER_MS = 3_000


@pytest.fixture
def pair(tmp_path):
    with Pair(tmp_path, kafka_listen="127.0.0.1:0") as sites:
        yield sites


@pytest.fixture
def armed(pair, zookeeper):
    """A pair whose standby may take over. `arbiter` is the proxy through which all reach it."""
    make_topic(pair.first.address, "orders", 1)
    with CuttingProxy(zookeeper.server.address) as arbiter, ExitStack() as running:
        hosts = zookeeper.hosts.replace(zookeeper.server.address, arbiter.address)
        mirror = running.enter_context(pair.mirror(arbiter=hosts, failover_ms=FAILOVER_MS))
        until(lambda: (site := pair.second.record) and site.may_take_over)
        yield SimpleNamespace(arbiter=arbiter, mirror=mirror, stop_mirror=running.close)


def accepts_writes(site):
    with site.broker.client() as client:
        try:
            client.produce("orders", encode_batch([b"probe"]))
        except errors.ReadOnly, errors.Busy:
            return False
        except errors.RequestTimedOut as error:
            # The lease can end between the append and the response.
            if "has no lease" not in str(error):
                raise
            return False
    return True


def kafka_write_error(site):
    errors_seen = []
    producer = Producer({"bootstrap.servers": str(site.broker.server.kafka_endpoint), "retries": 0})
    producer.produce("orders", b"probe", on_delivery=lambda error, _: errors_seen.append(error))
    producer.flush(WAIT_TIMEOUT_S)
    (error,) = errors_seen
    return error and error.code()


def test_the_standby_does_not_take_over_while_a_copy_is_being_rebuilt(pair, armed):
    site, topic = pair.second.client, SiteTopic("t.stale.1", b"", 1, -1, {})
    config = {LINEAGE_SETTING: as_setting(Lineage("old", state="saved"))}
    site.change_topic(change(pair.second.record, topic, config))
    until(lambda: not pair.second.record.may_take_over)
    pair.second.admin.delete_topic(topic.name)
    until(lambda: pair.second.record.may_take_over)


def test_the_standby_takes_over_and_the_old_primary_returns_read_only(pair, armed):
    first, second = pair.first, pair.second
    with BatchProducer(first.address, standby_servers=second.address) as producer:
        producer.send("orders", b"before").result()
        pair.wait_for_copy("orders")
        first.stop()
        offset = producer.send("orders", b"after").result(WAIT_TIMEOUT_S).offset
        assert offset == second.gap_end("orders")
    (takeover,) = until(lambda: armed.mirror.watch.takeovers)
    assert takeover.detected_ms - takeover.last_heartbeat_ms >= FAILOVER_MS
    armed.stop_mirror()

    first.start()
    assert first.record.role == "primary"
    assert not accepts_writes(first)
    with pair.mirror():
        until(lambda: first.record.may_take_over)
    assert first.values("orders") == [b"0", b"before", b"after"]


def test_a_mirror_that_starts_after_the_failure_takes_over(pair, armed):
    armed.stop_mirror()
    assert accepts_writes(pair.first)
    pair.first.stop()
    with pair.mirror():
        until(lambda: pair.second.record.role == "primary")


def test_losing_only_the_arbiter_suspends_automatic_failover(pair, armed):
    armed.arbiter.pause()
    until(lambda: not pair.first.record.needs_lease)
    assert not pair.second.record.may_take_over
    until(lambda: not pair.first.client.survey().brokers[0].has_lease)
    assert accepts_writes(pair.first)
    armed.arbiter.restore()
    until(lambda: pair.second.record.may_take_over)
    assert (pair.first.record.role, pair.first.record.needs_lease) == ("primary", True)


def test_a_primary_without_arbiter_and_mirror_stops_until_it_is_released(pair, armed):
    armed.stop_mirror()
    armed.arbiter.pause()
    until(lambda: not accepts_writes(pair.first))
    assert kafka_write_error(pair.first) == KafkaError.NOT_ENOUGH_REPLICAS
    pair.promote(pair.first, force=True)
    assert accepts_writes(pair.first)
    assert kafka_write_error(pair.first) is None


def test_a_released_primary_tells_the_arbiter_when_it_returns(pair, armed, mirror_command):
    first, second = pair.first, pair.second

    def has_lease():
        shown = mirror_command("status", "--target", first.address, "--json")[1]
        return json.loads(shown)["has_lease"]

    armed.stop_mirror()
    armed.arbiter.pause()
    second.stop()
    said = mirror_command("promote", "--target", first.address, "--force")[2]
    assert "Keep every ringlog mirror run stopped" in said
    assert not has_lease()
    armed.arbiter.restore()
    until(has_lease)
    second.start()
    site = second.record
    with closing(
        Arbiter(ZooKeeperSettings(site.arbiter), site.pair, timeout_ms=FAILOVER_MS)
    ) as arbiter:
        assert arbiter.read().primary == Primary(site.peer, site.epoch + 1)


def test_a_released_primary_gives_way_if_the_standby_reached_the_arbiter_first(pair, armed):
    first, second = pair.first, pair.second
    armed.stop_mirror()
    armed.arbiter.pause()
    Promoter(None, first.client, force=True).promote()
    assert accepts_writes(first)
    first.stop()
    # A request that is in flight would still tell the arbiter.
    until(lambda: "ringlog-arbiter" not in [thread.name for thread in threading.enumerate()])
    armed.arbiter.restore()
    with pair.mirror():
        until(lambda: second.record.role == "primary")
    first.start()
    assert first.record.epoch == second.record.epoch
    until(lambda: not accepts_writes(first))
    until(lambda: second.client.survey().brokers[0].has_lease)
    with pair.mirror():
        until(lambda: "orders.unmirrored.3" in first.admin.list_topics())
    assert (first.record.role, second.record.role) == ("standby", "primary")


def test_a_broker_that_may_have_missed_a_change_needs_a_lease(tmp_path, zookeeper):
    server = zookeeper.server.address
    with CuttingProxy(server) as registry, CuttingProxy(server) as arbiter, ExitStack() as stack:
        member = {"broker_id": 1, "zookeeper": zookeeper.hosts.replace(server, registry.address)}
        first = stack.enter_context(Site(tmp_path / "first", peer_listen="127.0.0.1:0", **member))
        second = stack.enter_context(Site(tmp_path / "second"))
        make_topic(first.address, "orders", 1)
        hosts = zookeeper.hosts.replace(server, arbiter.address)
        with mirroring(first.address, second.address, arbiter=hosts, failover_ms=FAILOVER_MS):
            until(lambda: (site := second.record) and site.may_take_over)
            arbiter.pause()
            until(lambda: not first.record.needs_lease)
        until(lambda: not first.client.survey().brokers[0].has_lease)
        assert accepts_writes(first)
        registry.refuse()
        registry.cut()
        until(lambda: not accepts_writes(first))
        arbiter.restore()
        until(lambda: accepts_writes(first))
        registry.restore()


def test_a_forced_promotion_waits_for_the_leases_of_a_running_primary(pair, armed):
    armed.stop_mirror()
    Promoter(None, pair.second.client, force=True).promote()
    assert not pair.first.client.survey().brokers[0].has_lease
    assert (accepts_writes(pair.first), accepts_writes(pair.second)) == (False, True)


def test_a_write_that_outlasts_the_lease_is_not_acknowledged(pair, armed, monkeypatch):
    is_writing, is_promoted, write = threading.Event(), threading.Event(), WriteBatches.run

    def write_slowly(step, disk):
        if b"outlasts" in b"".join(step.buffers):
            is_writing.set()
            is_promoted.wait(WAIT_TIMEOUT_S)
        write(step, disk)

    monkeypatch.setattr(WriteBatches, "run", write_slowly)
    armed.stop_mirror()
    with pair.first.broker.client() as client, ThreadPoolExecutor() as pool:
        sent = pool.submit(client.produce, "orders", encode_batch([b"outlasts"]))
        assert is_writing.wait(WAIT_TIMEOUT_S)
        Promoter(None, pair.second.client, force=True).promote()
        is_promoted.set()
        with pytest.raises(errors.RequestTimedOut, match="the outcome is unknown"):
            sent.result()


def test_a_planned_switch_and_turning_the_arbiter_off(pair, armed):
    assert pair.promote(pair.second).is_drained
    until(lambda: pair.first.record.may_take_over)
    armed.stop_mirror()
    with pair.mirror(arbiter=""):
        until(lambda: not pair.second.record.arbiter)
    assert not pair.second.record.needs_lease
    assert not pair.first.record.may_take_over


def test_a_primary_keeps_its_lease_only_while_it_has_a_quorum(tmp_path, zookeeper):
    with cluster_of(tmp_path / "east", zookeeper.hosts, 3) as east, Site(tmp_path) as west:
        create_topic(east, "orders", 1, 3)
        servers = east.bootstrap_servers
        with (
            mirroring(servers, west.address, arbiter=zookeeper.hosts, failover_ms=FAILOVER_MS),
            BatchProducer(servers, standby_servers=west.address) as producer,
        ):
            until(lambda: (site := west.record) and site.may_take_over)
            east.stop_broker(1)
            time.sleep(1.5 * FAILOVER_MS / 1000)
            producer.send("orders", b"two brokers").result()
            until(lambda: west.ends("orders") == [1] and west.record.may_take_over)
            assert west.record.role == "standby"

            east.kill_broker(2)
            end_session_of(east.broker(2))
            producer.send("orders", b"one broker").result(WAIT_TIMEOUT_S)
            assert west.record.role == "primary"
            assert west.values("orders") == [b"two brokers", b"one broker"]
