"""Consumers that name their rack read from its broker, in a cluster with keys."""

from contextlib import suppress

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, Quota
from ringlog.client.errors import NotAuthorized
from ringlog.client.protocol import messages as m
from ringlog.client.runtime.credentials import Credentials
from ringlog.tools.cli.security.keys import create_keys
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.features.metrics.scraping import Scrape, metrics_address
from tests.fixtures.clusters import LONG_SESSION
from tests.fixtures.replicated_cluster import flip_a_byte, segment_bytes
from tests.fixtures.secured import add_user
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient
from tests.fixtures.zookeeper import ZooKeeperProcess


@pytest.fixture(scope="module")
def racks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("racks")
    broker_key, admin_key = create_keys(folder / "keys")
    options = ("--broker-key", str(broker_key), "--metrics-listen", "127.0.0.1:0")
    with ZooKeeperProcess(folder / "zookeeper") as zookeeper:
        cluster = LocalCluster(folder, zookeeper.address, options=options)
        for broker in cluster.brokers:
            broker.settings = {**LONG_SESSION, "RINGLOG_RACK": f"r{broker.place.broker_id}"}
        with cluster:
            yield cluster, {"bootstrap_servers": cluster.addresses, "credentials": admin_key}


class Topic:
    """One partition with three replicas, and the settings of a reader beside a follower."""

    def __init__(self, cluster, login, admin, name):
        self.cluster, self.login, self.admin, self.name = cluster, login, admin, name
        until(lambda: sum(one.connected for one in admin.cluster_status().brokers) == 3)
        admin.create_topic(name, 1, 3)
        self.send(b"first")
        self.follower = admin.describe_topic(name).partitions[0].leader % 3 + 1
        self.beside = {**login, "client_rack": f"r{self.follower}"}

    def send(self, value):
        with BatchProducer(**self.login) as producer:
            producer.send_and_wait(self.name, value, timeout=60)

    def bytes_out(self):
        return {
            one.place.broker_id: Scrape(metrics_address(one))("bytes_out_total", topic=self.name)
            for one in self.cluster.brokers
        }

    def until_only_the_follower_serves(self, read):
        """A follower rightly refuses just after an election, or after a stall of the machine."""

        def attempt():
            before = self.bytes_out()
            read()
            return {n for n, size in self.bytes_out().items() if size != before[n]}

        until(lambda: attempt() == {self.follower})

    def fetch_as(self, key_file):
        credentials = Credentials.load(key_file)
        options = dict(credentials.client_options(credentials.broker_keys[0]))
        row = m.FetchPartition(self.name, b"", 0, 0, 1 << 20, allows_follower=True)
        with WireClient(self.cluster.broker(self.follower).address, options) as client:
            return client.call(
                m.ApiKey.FETCH, m.FetchRequest(0, 1, 1 << 20, [row]), m.FetchResponse
            )

    def add_user(self, name, topic):
        key = add_user(self.admin, self.login["credentials"], name, "read", topic=topic)
        with Admin(self.cluster.broker(self.follower).address, credentials=key) as admin:
            admin.describe_cluster()  # waits until the follower knows the key
        return key


@pytest.fixture
def topic(racks, tmp_path):
    cluster, login = racks
    with Admin(**login) as admin:
        yield Topic(cluster, login, admin, tmp_path.name)


def test_replay_stays_in_the_rack_and_omits_aborted_records(topic, monkeypatch):
    monkeypatch.setenv("RINGLOG_CLIENT_RACK", topic.beside["client_rack"])
    with BatchProducer(transactional_id="tx", **topic.login) as producer:
        with suppress(KeyError), producer.transaction() as transaction:
            transaction.send(topic.name, b"aborted").result()
            raise KeyError
        with producer.transaction() as transaction:
            transaction.send(topic.name, b"committed")

    def replay():
        with Consumer(**topic.login) as consumer:
            assert [one.value for one in consumer.replay(topic.name)] == [b"first", b"committed"]

    topic.until_only_the_follower_serves(replay)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_group_gets_new_records_in_its_rack(topic, mode):
    with Consumer(topic.name, group_id=topic.name, group_mode=mode, **topic.beside) as member:
        member.ack(*until(lambda: member.poll(0.1)))

        def follow():
            topic.send(b"next")
            (record,) = until(lambda: member.poll(0.1))
            assert record.value == b"next"
            member.ack(record)

        topic.until_only_the_follower_serves(follow)


def test_follower_applies_acls_and_quotas(topic):
    response, frames = topic.fetch_as(topic.add_user("stranger", "other"))
    assert (response.results[0].error.code, frames) == (NotAuthorized.error_code, [])
    reader = topic.add_user("reader", topic.name)
    until(lambda: topic.fetch_as(reader)[1])
    topic.admin.alter_user("reader", quota=Quota(bytes_out_per_second=1))
    until(lambda: topic.fetch_as(reader)[0].held_by_quota)


@pytest.mark.long
def test_damaged_follower_is_passed_over_until_it_is_repaired(topic):
    values = [b"first", *(bytes([number]) * 500_000 for number in range(6))]
    for value in values[1:]:
        topic.send(value)

    def stored():
        with suppress(FileNotFoundError):  # a repair replaces the file
            return segment_bytes(topic.cluster, topic.follower, topic.name, 0)
        return b""

    def replay():
        lost = []
        with Consumer(on_lost=lost.append, **topic.beside) as consumer:
            assert [one.value for one in consumer.replay(topic.name)] == values
        assert not lost

    def is_repaired():
        replay()
        return stored() == intact

    until(lambda: values[-1] in stored())
    intact = stored()
    flip_a_byte(topic.cluster.broker(topic.follower).data / f"{topic.name}-0")
    until(is_repaired)
    topic.until_only_the_follower_serves(replay)


def test_frozen_follower_does_not_stop_its_readers(topic):
    with Consumer(topic.name, **topic.beside) as consumer:

        def follow():
            topic.send(b"next")
            assert [one.value for one in until(lambda: consumer.poll(0.1))] == [b"next"]

        topic.until_only_the_follower_serves(follow)
        topic.cluster.pause_broker(topic.follower)
        try:
            follow()
        finally:
            topic.cluster.resume_broker(topic.follower)
        until(lambda: consumer.health().state == "ok")
