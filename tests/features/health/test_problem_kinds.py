"""Each kind of problem in `KINDS` appears in the status, and clears when its cause is gone.

A scenario is a generator with three steps. It yields a system without the problem, causes the
problem and yields again, and then removes the cause. Most scenarios run on simulated time.
"""

import dataclasses
import socket
import threading
from contextlib import ExitStack
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from ringlog.broker.config.topic import SETTINGS
from ringlog.broker.groups.retention_holds import RetentionHolds
from ringlog.broker.health import monitor
from ringlog.broker.replicas.damage import LOST_RETRY_MS
from ringlog.broker.replicas.reconfiguration import STALL_MS
from ringlog.broker.scheduled.index import Index
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.cluster_info import ClusterStatus
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.backup import BackupRequest, BackupStatus
from ringlog.client.protocol.groups import PrepareGroupRequest
from ringlog.client.protocol.health import KINDS, STUCK, WARNING
from ringlog.client.protocol.mirror import AlterSiteRequest, ReportDifferencesRequest, Site
from ringlog.registry.backup_record import BackupRecord
from ringlog.registry.errors import RegistryError
from ringlog.registry.interface import NO_BROKER
from ringlog.registry.standalone import StandaloneRegistry
from ringlog.tools.cli import main
from tests.faults.brokers import FIRST, Brokers
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.certificates import make_certificate
from tests.fixtures.clients import make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, batch
from tests.unit.broker.handlers.admin.test_cluster import describe
from tests.unit.broker.plans_bench import apply, four_brokers, plan
from tests.unit.broker.replicated import Replicated

SCENARIOS = {}


def scenario(*kinds):
    def register(function):
        SCENARIOS.update(dict.fromkeys(kinds, function))
        return function

    return register


class Stage(ExitStack):
    """Starts a real broker for the scenarios that need clients or files."""

    def __init__(self, folder, monkeypatch):
        super().__init__()
        self.folder = folder
        self.patch = monkeypatch.setattr

    def start(self, *, stuck_ms=100, **settings):
        """Start a broker with one record in the topic `t`, and return an admin client."""
        self.patch(monitor, "INTERVAL_MS", 50)
        self.patch(monitor, "STUCK_MS", stuck_ms)
        self.address = self.enter_context(InProcessBroker(self.folder, **settings)).address
        make_topic(self.address, "t", 1)
        return self.enter_context(Admin(self.address))


def status_of(system):
    if isinstance(system, Admin):
        return system.cluster_status()
    # Broker 2 neither leads nor is the controller, so it must learn of their problems by gossip.
    bench = system.brokers[2] if isinstance(system, ClusterBench) else system
    return ClusterStatus.of(describe(bench))


def kinds_in(status):
    return {one.kind for one in status.problems}


def wait_for(system, condition):
    """Return the first status whose kinds of problems meet the condition."""

    def matching():
        status = status_of(system)
        return status if condition(kinds_in(status)) else None

    if isinstance(system, Admin):
        return until(matching, lambda: status_of(system).problems)
    for _ in range(40):
        system.settle()
        if status := matching():
            return status
        system.advance(500)
    raise AssertionError(f"the problems after 20 simulated seconds: {status_of(system).problems}")


@pytest.mark.parametrize("kind", KINDS)
def test_a_problem_appears_and_clears(kind, tmp_path, monkeypatch):
    assert kind in SCENARIOS, f"add a scenario for {kind!r} to this file"
    with Stage(tmp_path, monkeypatch) as stage:
        steps = SCENARIOS[kind](stage)
        system = next(steps)
        assert kind not in kinds_in(status_of(system))

        next(steps)
        status = wait_for(system, lambda kinds: kind in kinds)
        assert status.is_stuck or KINDS[kind] != STUCK
        assert not status.is_healthy or KINDS[kind] == WARNING

        assert list(steps) == []
        assert wait_for(system, lambda kinds: not kinds).is_healthy


# -- brokers and the registry


def notify(cluster):
    for client in cluster.registries.values():
        client.catch_up()


def register(cluster, broker):
    cluster.shared.register(broker)
    notify(cluster)


@scenario("registry")
def lose_zookeeper(_):
    yield (cluster := Replicated())
    cluster.registries[2].is_disconnected = True
    notify(cluster)
    yield
    cluster.registries[2].is_disconnected = False
    notify(cluster)


@scenario("controller")
def lose_the_controller(_):
    yield (cluster := Replicated())
    cluster.elect(NO_BROKER)
    yield
    cluster.elect(3)


@scenario("second_cluster")
def refuse_a_broker_of_another_cluster(stage):
    yield (cluster := Replicated())
    registry = cluster.registries[2]
    members = registry.membership()
    stage.patch(registry, "membership", lambda: replace(members, second_cluster="broker 9 at ..."))
    yield
    stage.patch(registry, "membership", lambda: members)


@scenario("broker_down", "under_replicated")
def kill_a_follower(_):
    yield (cluster := Replicated())
    cluster.kill(3)
    yield
    cluster.start(3)


@scenario("broker_unregistered")
def expire_a_session(_):
    yield (cluster := Replicated())
    broker = cluster.shared.brokers[3]
    cluster.expire(3)
    yield
    register(cluster, broker)


@scenario("link")
def cut_a_link(_):
    yield (cluster := Replicated())
    cluster.cut_link(1, 3)
    yield
    cluster.restore_link(1, 3)


@scenario("shared_address")
def advertise_the_address_of_another_broker(_):
    yield (cluster := Replicated())
    broker = cluster.shared.brokers[3]
    register(cluster, replace(broker, endpoint=cluster.shared.brokers[1].endpoint))
    yield
    register(cluster, broker)


@scenario("shared_host")
def move_a_broker_to_the_host_of_another(_):
    yield (cluster := Replicated())
    broker = cluster.shared.brokers[3]
    register(cluster, replace(broker, peer_endpoint="b1:5566"))
    yield
    register(cluster, broker)


@scenario("listener")
def give_one_broker_a_kafka_listener(_):
    yield (cluster := Replicated())
    broker = cluster.shared.brokers[3]
    register(cluster, replace(broker, kafka_endpoint="b3:9092"))
    yield
    register(cluster, broker)


@scenario("certificate")
def install_a_certificate_that_expires_soon(stage):
    certificate, key = make_certificate(stage.folder, days=30)
    yield stage.start(
        kafka_listen="127.0.0.1:0",
        kafka_tls_certificate=certificate,
        kafka_tls_key=key,
        heartbeat_interval_ms=200,
    )
    make_certificate(stage.folder, days=3)
    yield
    make_certificate(stage.folder, days=30)


# -- partitions and replicas


@scenario("partition")
def kill_the_only_replica(_):
    yield (cluster := Replicated(1, spare=1))
    cluster.kill(1)
    yield
    cluster.start(1)


@scenario("other")
def have_more_problems_than_a_response_holds(stage):
    stage.patch("ringlog.broker.handlers.admin.cluster.MAX_PROBLEMS", 0)
    yield from kill_the_only_replica(stage)


@scenario("commits_stalled")
def stall_the_disks_of_both_followers(_):
    yield (cluster := Replicated())
    cluster.bench(2).hold_flushes = cluster.bench(3).hold_flushes = True
    cluster.bench(1).send_produce(batch(), timeout_ms=60_000)
    yield
    cluster.bench(2).hold_flushes = cluster.bench(3).hold_flushes = False


@scenario("replica_lagging")
def stall_the_disk_of_one_follower(_):
    yield (cluster := Replicated())
    cluster.bench(3).hold_flushes = True
    cluster.produce(b"one")
    yield
    cluster.bench(3).hold_flushes = False


def replace_disk(cluster, number):
    cluster.kill(number)
    cluster.wipe(number)
    cluster.start(number)


@scenario("replica_failed")
def lose_the_raft_state(_):
    yield (cluster := Replicated())
    cluster.bench(3).disk.directory().subdirectory("t-0").unlink("raft-state")
    cluster.kill(3)
    cluster.start(3)
    yield
    replace_disk(cluster, 3)


@scenario("replica_rebuilding")
def fill_a_new_disk_slowly(_):
    yield (cluster := Replicated())
    replace_disk(cluster, 3)
    cluster.bench(3).hold_flushes = True
    yield
    cluster.bench(3).hold_flushes = False


@scenario("too_few_replicas")
def outgrow_the_groups_topic(_):
    cluster = ClusterBench(3, zookeeper="127.0.0.1:1")  # never dialled: the registry is a model
    cluster.kill(1)
    cluster.kill(3)
    cluster.settle()
    cluster.controller.send(m.ApiKey.PREPARE_GROUP, PrepareGroupRequest("g", [], "", 10_000))
    cluster.advance(1_000)
    yield cluster
    cluster.start(1)
    cluster.start(3)
    yield
    request = c.MakePlanRequest("replication", -1, -1, 0, 10_000, "__groups", 3)
    made = cluster.controller.request(m.ApiKey.MAKE_PLAN, request, c.PlanDescription)
    apply(cluster, made.plan_id)


@scenario("moves_blocked")
def move_a_replica_to_a_stalled_disk(_):
    yield (cluster := four_brokers())
    cluster.bench(4).hold_flushes = True
    apply(cluster, plan(cluster, "replace", 3, by=4))
    cluster.advance(STALL_MS)
    yield
    cluster.bench(4).hold_flushes = False


@scenario("disk_full")
def fill_a_disk(_):
    yield (cluster := Replicated())
    cluster.bench(3).core._space.reserve_bytes = 1 << 60
    yield
    cluster.bench(3).core._space.reserve_bytes = 0


@scenario("overloaded")
def overload_a_broker(_):
    yield (cluster := Replicated())
    cluster.bench(3).is_behind = True
    yield
    cluster.bench(3).is_behind = False


@scenario("disk_stalled")
def stall_a_disk(_):
    yield (cluster := Replicated())
    cluster.bench(3).disk_wait_ms = 10_000
    yield
    cluster.bench(3).disk_wait_ms = 0


@scenario("damage")
def damage_a_batch_on_every_replica(_):
    yield (cluster := Brokers())
    for bench in cluster.brokers.values():
        bench.disk.damage(FIRST, 5_000, b"damage")
    cluster.bench(1).send_fetch()
    yield
    cluster.delete_records(2)
    cluster.advance(LOST_RETRY_MS)


# -- topics, groups and transactions


@scenario("durability")
def stop_flushing_a_topic(_):
    yield (bench := Bench())
    bench.create(flush_policy="os")
    yield
    bench.alter(flush_policy=None)


@scenario("missing_topic")
def keep_asking_for_a_missing_topic(_):
    yield (bench := Bench(auto_create_topics=False))
    for _ in range(5):
        bench.send(m.ApiKey.METADATA, m.MetadataRequest(["t"], purpose="write"))
        bench.advance(1_000)
    yield
    bench.create("t")


@scenario("group_stuck")
def take_the_name_of_the_dead_letter_topic(stage):
    yield (admin := stage.start())
    consumer = stage.enter_context(Consumer("t", group_id="g", bootstrap_servers=stage.address))
    (record,) = until(lambda: consumer.poll(timeout=1))
    admin.create_topic("t.g.dlq")
    consumer.reject(record)
    yield
    admin.delete_topic("t.g.dlq")


@scenario("scheduled_late")
def schedule_a_record_that_its_topic_then_refuses(stage):
    find_due = Index.due
    is_limited = threading.Event()

    def find_due_once_limited(*arguments):
        if records := find_due(*arguments):
            is_limited.wait(WAIT_TIMEOUT_S)
        return records

    stage.patch(Index, "due", find_due_once_limited)
    yield (admin := stage.start())
    with BatchProducer(stage.address) as producer:
        producer.schedule("t", bytes(10_000), delay_ms=0).result()
    admin.alter_topic("t", {"max.message.bytes": "2000"})
    is_limited.set()
    yield
    admin.alter_topic("t", {"max.message.bytes": None})


@scenario("scheduled_indexing")
def rebuild_the_index_of_scheduled_records_slowly(stage):
    apply = Index.apply
    may_go_on = threading.Event()

    def apply_when_allowed(*arguments):
        may_go_on.wait(WAIT_TIMEOUT_S)
        apply(*arguments)

    stage.patch(monitor, "INDEX_WAIT_MS", 100)
    stage.patch(Index, "apply", apply_when_allowed)
    stage.patch("ringlog.broker.scheduled.scheduler.MAX_RECENT_IDS", 0)
    yield stage.start()
    with BatchProducer(stage.address) as producer:
        producer.schedule("t", b"due", delay_ms=0).result()
    yield
    may_go_on.set()


@scenario("transaction_stuck")
def leave_a_transaction_open(stage, stuck_ms=100):
    stage.patch("ringlog.broker.transactions.leaders.OVERDUE_MS", 50)
    yield stage.start(stuck_ms=stuck_ms)
    producer = stage.enter_context(BatchProducer(stage.address, transactional_id="billing"))
    with producer.transaction() as transaction:
        transaction.send("t", b"x").result()
        yield


@scenario("transaction_open")
def leave_a_transaction_open_briefly(stage):
    yield from leave_a_transaction_open(stage, stuck_ms=3_600_000)


# -- backups and mirrors


@scenario("backup")
def unmount_the_backup_store(stage):
    store = stage.folder / "store"
    stage.patch("ringlog.broker.backup.agent.PAUSE_S", 0.02)
    admin = stage.start(object_store=store.as_uri())
    back_up = ["backup", "now", "-b", stage.address]
    assert main(back_up) == 0
    yield admin
    elsewhere = store.rename(stage.folder / "elsewhere")
    assert main(back_up) != 0
    yield
    elsewhere.rename(store)
    assert main(back_up) == 0


@scenario("tiering")
def let_segments_wait_for_their_upload(stage):
    stage.patch("ringlog.broker.tiering.service.OVERDUE_INTERVALS", 0)
    stage.patch("ringlog.broker.tiering.service.MIN_OVERDUE_MS", 0)
    store = (stage.folder / "store").as_uri()
    admin = stage.start(object_store=store, retention_check_interval_ms=50)
    back_up = ["backup", "now", "-b", stage.address]
    assert main(back_up) == 0
    yield admin
    tiered = {"remote.storage.enable": "true", "retention.ms": -1, "local.retention.bytes": 0}
    admin.create_topic("old", config=tiered)
    with BatchProducer(stage.address) as producer:
        producer.send("old", b"value").result()
    yield
    assert main(back_up) == 0


def abandon_a_group(stage, lacking_bytes=0):
    short = dataclasses.replace(SETTINGS["retention.ms"], default="1")
    stage.enter_context(patch.dict(SETTINGS, {"retention.ms": short}))
    stage.patch(RetentionHolds, "_lacking_bytes", lambda *_: lacking_bytes)
    admin = stage.start(retention_check_interval_ms=50, disk_check_interval_ms=50)
    admin.reset_group("g", "t", "latest", create=True)
    yield admin
    with BatchProducer(stage.address) as producer:
        producer.send("t", b"value")
    yield
    admin.reset_group("g", "t", "latest")


scenario("retention_held")(abandon_a_group)


@scenario("retention_overtook")
def abandon_a_group_on_a_filling_disk(stage):
    yield from abandon_a_group(stage, lacking_bytes=1)


@scenario("backup_ended")
def upgrade_after_the_backup_was_ended(stage):
    records = []  # the controller retries a read that has failed

    def read(_):
        if not records:
            raise RegistryError("not yet")
        return records[-1]

    stage.patch(StandaloneRegistry, "backup_record", read)
    stage.patch(StandaloneRegistry, "store_backup_record", lambda _, one: records.append(one))
    yield stage.start()
    records.append(BackupRecord(checkpoint=7, writers=("ab",)))  # as release 0.4.0 leaves it
    yield
    assert main(["backup", "off", "-b", stage.address]) == 0


@scenario("backup_shared")
def find_the_note_of_a_clone(stage):
    store = stage.folder / "store"
    admin = stage.start(object_store=store.as_uri())
    assert main(["backup", "now", "-b", stage.address]) == 0
    yield admin
    next(store.glob("*/probe")).with_name("shared").touch()
    assert main(["backup", "now", "-b", stage.address]) == 0
    yield
    assert main(["backup", "claim", "--yes", "-b", stage.address]) == 0


@scenario("restore_stopped")
def abandon_a_restore(stage):
    yield (admin := stage.start())
    admin.alter_topic("t", {"import.source": "backup 1"})
    yield
    admin.delete_topic("t")


@scenario("restore_running")
def finish_a_restore(_):
    yield (bench := Bench())
    bench.request(m.ApiKey.BACKUP, BackupRequest(is_restoring=True), BackupStatus)
    bench.create("closed")
    bench.alter("closed", import_source="backup 1")
    yield
    bench.alter("closed", import_source=None)


def alter_site(bench, site):
    bench.request(m.ApiKey.ALTER_SITE, AlterSiteRequest(site, 1_000), m.Done)


@scenario("mirror")
def let_the_standby_differ(_):
    bench = Bench()
    alter_site(bench, Site("pair", "standby", version=1))
    yield bench
    differs = ReportDifferencesRequest(1, 1, ["topic t has other records"])
    bench.request(m.ApiKey.REPORT_DIFFERENCES, differs, m.Done)
    yield
    bench.request(m.ApiKey.REPORT_DIFFERENCES, ReportDifferencesRequest(1, 0, []), m.Done)


@scenario("site_lease")
def need_a_lease_that_no_arbiter_grants(stage):
    silent = stage.enter_context(socket.create_server(("127.0.0.1", 0)))
    arbiter = f"127.0.0.1:{silent.getsockname()[1]}"
    yield (bench := Bench())
    stage.callback(bench.stop)
    alter_site(bench, Site("pair", "primary", version=1, arbiter=arbiter, needs_lease=True))
    yield
    alter_site(bench, Site("pair", "primary", version=2))
