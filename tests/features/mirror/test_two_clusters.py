"""Two three-broker sites under load, with the default failover time. Run with `-s` for figures."""

import os
import re
import signal
import threading
import time
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, errors
from ringlog.client.network.requests import AtAddress
from ringlog.client.protocol.messages import ProducePartition, ProduceRequest
from ringlog.registry.zookeeper.arbiter import Arbiter
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.checker import Final, History
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.mirror import mirroring, site_client
from tests.fixtures.processes import running
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.zookeeper import ZooKeeperProcess

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(600)]

TOPIC, PARTITIONS = "orders", 6
RECORDS_PER_S = 2_000
KILLS = 5
STEPS = re.compile(r"detect (\d+) ms, elect (\d+) ms, catch up (\d+) ms, become writable (\d+) ms")


class ClusterSite(ExitStack):
    """Three brokers with a ZooKeeper of their own, which are started by `start`."""

    def __init__(self, folder):
        super().__init__()
        self.zookeeper = ZooKeeperProcess(folder / "zookeeper")
        settings = {"RINGLOG_ZOOKEEPER_SESSION_TIMEOUT_MS": "4000"}
        self.cluster = LocalCluster(folder, self.zookeeper.address, settings=settings)
        self.address = self.cluster.bootstrap_servers
        self.client = self.enter_context(site_client(self.address))
        self.callback(self.kill)

    def start(self):
        self.zookeeper.start()
        self.cluster.start()

    def kill(self):
        self.signal(signal.SIGKILL)
        self.cluster.kill()
        self.zookeeper.kill()

    def signal(self, number):
        for broker in self.cluster.brokers:
            if broker.is_running:
                os.kill(broker.pid, number)

    def may_take_over(self):
        time.sleep(0.2)
        with suppress(errors.RinglogError):
            return self.client.survey().record.may_take_over
        return False

    def records(self, topic=TOPIC):
        with Consumer(bootstrap_servers=self.address) as consumer:
            return list(consumer.replay(topic))

    def gaps(self):
        with Admin(self.address) as admin:
            return [row.gaps for row in admin.describe_topic(TOPIC).partitions]

    def saved_values(self):
        with Admin(self.address) as admin:
            names = [name for name in admin.list_topics() if ".unmirrored." in name]
        return {record.value for name in names for record in self.records(name)}


@pytest.fixture
def sites(tmp_path):
    with ClusterSite(tmp_path / "first") as first, ClusterSite(tmp_path / "second") as second:
        yield first, second


def start(sites):
    for site in sites:
        site.start()
    with Admin(sites[0].address) as admin:
        admin.create_topic(TOPIC, PARTITIONS, replication_factor=3)


class Threads(ExitStack):
    """Runs functions in a loop, each on its own thread, until the block ends."""

    def repeat(self, step):
        stopped = threading.Event()

        def loop():
            while not stopped.is_set():
                step()

        thread = threading.Thread(target=loop)
        thread.start()
        self.callback(thread.join)
        self.callback(stopped.set)


class Load:
    """A producer and a group that follow failovers, with the times at which records passed."""

    def __init__(self, producer, group):
        self.producer, self.group = producer, group
        self.deliveries, self.acked_s, self.received_s, self.received = [], {}, {}, []
        self._began_s = time.monotonic()

    def produce(self):
        time.sleep(0.005)
        while (number := len(self.deliveries)) < (time.monotonic() - self._began_s) * RECORDS_PER_S:
            delivery = self.producer.send(TOPIC, b"%100d" % number, partition=number % PARTITIONS)
            delivery.add_done_callback(partial(self._on_done, number))
            self.deliveries.append(delivery)

    def consume(self):
        for record in self.group.poll(0.05, 5_000):
            self.received.append((record.partition, record.offset, record.value))
            self.received_s.setdefault(int(record.value), time.monotonic())
            self.group.ack(record)

    def wait_until_received(self, first, end):
        until(lambda: all(number in self.received_s for number in range(end - 1, first - 1, -1)))

    def _on_done(self, number, _delivery):
        self.acked_s[number] = time.monotonic()


def test_killing_a_whole_site_loses_under_5_s_and_recovers_within_30_s(sites, zookeeper):
    start(sites)
    first, second = sites
    follow = {"bootstrap_servers": first.address, "standby_servers": second.address}
    lines, runs = [], []
    with (
        running(
            *("mirror", "run", "--source", first.address, "--target", second.address),
            *("--arbiter", zookeeper.hosts),
        ) as mirror,
        BatchProducer(**follow) as producer,
        Consumer([TOPIC], group_id="billing", **follow) as group,
        Threads() as threads,
    ):
        threads.repeat(lambda: lines.append((mirror.stderr.readline().decode(), time.monotonic())))
        threads.callback(mirror.kill)
        load = Load(producer, group)
        threads.repeat(load.consume)
        with Threads() as producing:
            producing.repeat(load.produce)
            for number in range(KILLS):
                primary, standby = sites[number % 2], sites[1 - number % 2]
                until(standby.may_take_over, lambda: lines)
                load.wait_until_received(len(load.deliveries), len(load.deliveries) + 4_000)
                runs.append(kill_and_time(primary, load, lines))
                primary.start()
            until(primary.may_take_over, lambda: lines)
        producer.flush(WAIT_TIMEOUT_S)
        final, gaps = standby.records(), standby.gaps()
        until(lambda: all(int(record.value) in load.received_s for record in final))
        until(lambda: len(primary.records()) == len(final))
        copy = primary.records()

    def contents(records):
        return {(record.partition, record.offset): record.value for record in records}

    assert contents(copy) == contents(final)
    lost = set(range(len(load.deliveries))) - {int(record.value) for record in final}
    assert {b"%100d" % number for number in lost} <= first.saved_values() | second.saved_values()
    assert anomalies(load, final, lost, gaps) == []
    repeated = len(load.received) - len(load.received_s)
    print(f"the group received {repeated} records again")  # noqa: T201 for the docs
    assert repeated < KILLS * 2 * RECORDS_PER_S, "a group's progress is copied at least every 2 s"
    for killed_s, steps in runs:
        gone = {number for number in lost if load.acked_s[number] < killed_s + 5}
        times, lost = [load.acked_s[number] for number in gone], lost - gone
        rpo_s = max(killed_s - min([killed_s, *times]), len(times) / RECORDS_PER_S)
        rto_s = sum(steps.values())
        listed = ", ".join(f"{name} {seconds:.2f}" for name, seconds in steps.items())
        figures = f"RPO {rpo_s:.2f} s ({len(times)} records), RTO {rto_s:.1f} s: {listed}"
        print(figures)  # noqa: T201 for the docs
        assert rpo_s < 5
        assert rto_s < 30
    assert not lost


def kill_and_time(primary, load, lines):
    """Kill a site. Return when that was, and the seconds that each step of the failover took."""
    seen, killed_s = len(lines), time.monotonic()
    primary.kill()
    first_after = len(load.deliveries)
    line, writable_s = until(
        lambda: next((one for one in lines[seen:] if STEPS.search(one[0])), None), lambda: lines
    )
    _, elect_s, *catch_up = (int(one) / 1000 for one in STEPS.search(line).groups())
    backlog_end = len(load.deliveries)
    load.wait_until_received(first_after, backlog_end)
    redirected_s = min(load.acked_s.get(n, float("inf")) for n in range(first_after, backlog_end))
    resumed_s = max(load.received_s[number] for number in range(first_after, backlog_end))
    return killed_s, {
        "detect": writable_s - sum(catch_up) - elect_s - killed_s,
        "elect": elect_s,
        "catch up": sum(catch_up),
        "redirect": redirected_s - writable_s,
        "resume": resumed_s - redirected_s,
    }


def anomalies(load, final, lost, gaps):
    """Check everything except the records that a failback saved."""
    history = History()
    history.expect_group()
    for number, delivery in enumerate(load.deliveries):
        if number not in lost:
            value = b"%100d" % number
            history.invoke(value, "producer", number, TopicPartition(TOPIC, number % PARTITIONS))
            history.stored(value, delivery.result().offset)
    for partition, offset, value in load.received:
        # A record whose acknowledgement was lost with its site is sent again, to a new offset.
        if int(value) not in lost and load.deliveries[int(value)].result().offset == offset:
            history.delivered("member", TopicPartition(TOPIC, partition), offset, value)
    logs = {TopicPartition(TOPIC, number): {} for number in range(PARTITIONS)}
    for record in final:
        logs[TOPIC, record.partition][record.offset] = record.value
    return history.check(
        {key: Final(0, max(log) + 1, log, gaps[key.partition]) for key, log in logs.items()}
    )


def write_once(client, address, numbers, acked):
    """Try to write to every partition at one broker, and note when each write was acknowledged."""
    values = [b"%d" % next(numbers) for _ in range(PARTITIONS)]
    rows = [ProducePartition(TOPIC, b"", number) for number in range(PARTITIONS)]
    batches = [encode_batch([value]) for value in values]
    request = ProduceRequest(-1, 30_000, rows)
    response = client.call(AtAddress(address), request, batches, timeout_ms=30_000, retry=False)
    for value, row in zip(values, response.body.results if response.body else (), strict=False):
        if row.error is None:
            acked[value] = time.monotonic()
    time.sleep(0.05)


def test_a_network_cut_never_leaves_two_writable_primaries(sites, zookeeper, monkeypatch):
    first, second = sites
    acked, numbers = ({}, {}), count()
    with ExitStack() as stack:
        # The first site is reached, and reaches the arbiter, only through proxies. The mirror,
        # which belongs to the second site, has its own way to the arbiter.
        links = [stack.enter_context(CuttingProxy(one)) for one in first.cluster.addresses]
        for broker, link in zip(first.cluster.brokers, links, strict=True):
            broker.settings = {**broker.settings, "RINGLOG_ADVERTISE": link.address}
        to_arbiter = stack.enter_context(CuttingProxy(zookeeper.server.address))
        monkeypatch.setattr(
            "ringlog.services.mirror.failover.Arbiter",
            lambda _hosts, *rest, **named: Arbiter(
                ZooKeeperSettings(zookeeper.hosts), *rest, **named
            ),
        )
        start(sites)
        hosts = zookeeper.hosts.replace(zookeeper.server.address, to_arbiter.address)
        source = ",".join(link.address for link in links)
        stack.enter_context(mirroring(source, second.address, arbiter=hosts))
        until(second.may_take_over)
        threads = stack.enter_context(Threads())
        for site, times in zip(sites, acked, strict=True):
            for address in site.cluster.addresses:
                threads.repeat(partial(write_once, site.client.client, address, numbers, times))

        for link in links:
            link.pause()
        cut_s = time.monotonic()
        until(lambda: max(acked[0].copy().values(), default=0) > cut_s + 20, "20 s of writes")
        assert not acked[1], "the primary still has the arbiter"
        to_arbiter.pause()
        until(lambda: acked[1], "the standby takes over")
        for link in (*links, to_arbiter):
            link.restore()
        until(first.may_take_over, "the failback")
        threads.close()

        pause_s = min(acked[1].values()) - max(acked[0].values())
        print(f"neither site acknowledged writes for {pause_s:.1f} s")  # noqa: T201 for the docs
        assert pause_s > 0
        kept = {record.value for record in second.records()} | first.saved_values()
        assert acked[0].keys() | acked[1].keys() <= kept


def test_a_paused_primary_acknowledges_nothing_after_the_takeover(sites, zookeeper):
    start(sites)
    first, second = sites
    acked, numbers = {}, count()
    with Threads() as threads, ExitStack() as stack:
        stack.enter_context(mirroring(first.address, second.address, arbiter=zookeeper.hosts))
        until(second.may_take_over)
        for address in first.cluster.addresses:
            threads.repeat(partial(write_once, first.client.client, address, numbers, acked))
        until(lambda: acked)
        first.signal(signal.SIGSTOP)
        until(lambda: second.client.survey().record.role == "primary")
        stack.close()  # so that only the lease can stop the old primary
        promoted_s, tried = time.monotonic(), next(numbers)
        first.signal(signal.SIGCONT)
        until(lambda: first.client.survey(30_000).is_settled)
        until(lambda: time.monotonic() > promoted_s + 5)
    assert next(numbers) > tried + 100
    assert max(acked.values()) < promoted_s
