"""A deletion removes all that was asked for, and nothing else."""

import shutil
import threading

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, ConfigResource

from ringlog.archive.archive import Archive
from ringlog.archive.expiry import expire
from ringlog.broker.replicas.partition import Partition
from ringlog.client import Admin
from ringlog.client.errors import InvalidRequest
from tests.features.backup.conftest import contents, flip
from tests.features.backup.workloads import ask
from tests.features.tiering.conftest import (
    TIERED,
    alter,
    create,
    fill,
    offload,
    packs,
    problems,
    rounds_until,
    start,
    value_of,
)
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until


def test_a_topic_that_is_deleted_during_an_expiry_leaves_the_store(site, monkeypatch):
    has_begun, may_go_on = threading.Event(), threading.Event()

    def slow_expire(*arguments):
        has_begun.set()
        may_go_on.wait(120)
        return expire(*arguments)

    with start(site, backup_retention_ms=1000) as broker, Admin(broker.address) as admin:
        create(broker)
        fill(broker, range(100))
        offload(broker)
        monkeypatch.setattr("ringlog.broker.backup.agent.expire", slow_expire)
        rounds_until(broker, has_begun.is_set)
        admin.delete_topic("t")
        rounds_until(broker, lambda: any(site.store.glob("*/history/retired/*")))
        may_go_on.set()
        rounds_until(broker, lambda: not any(site.store.glob("*/history/retired/*")))
        assert not packs(site)


def test_a_retirement_note_that_the_store_drops_is_written_again(site, monkeypatch):
    dropped, store = [], Archive.create

    def dropping(archive, key, data):
        if "/retired/" in key and not dropped:
            dropped.append(key)
        else:
            store(archive, key, data)

    monkeypatch.setattr(Archive, "create", dropping)
    with start(site) as broker, Admin(broker.address) as admin:
        create(broker)
        admin.delete_topic("t")
        rounds_until(broker, lambda: dropped)
        site.now(broker)
        assert any(site.store.glob("*/history/retired/*"))


def test_a_deletion_does_not_apply_to_later_records_that_reuse_its_offsets(site):
    data, snapshot = site.folder / "source" / "data", site.folder / "snapshot"
    with start(site) as broker:
        create(broker, partitions=1)
        fill(broker, range(100), [0])
        offload(broker)
    shutil.copytree(data, snapshot)
    # Without a store, neither these records nor their deletion reach a catalogue.
    with InProcessBroker(site.folder / "source") as broker, Admin(broker.address) as admin:
        fill(broker, range(100, 200), [0], b"old")
        assert admin.delete_records("t", 0, 200) == 200
    shutil.copy(data / "registry.json", snapshot)
    shutil.rmtree(data)
    snapshot.rename(data)
    with InProcessBroker(site.folder / "source") as broker:
        fill(broker, range(100, 300), [0], b"new")
    with start(site) as broker:
        _, text = site.run("backup", "accept-loss", "t", "--yes", "-b", broker.address)
        offload(broker)
        assert sum(b"<new" in one[4] for one in contents(broker)[0]) == 200
        assert "to 199, lost or replaced in the log" in text


def test_the_history_outlasts_the_repair_of_a_damaged_segment(site):
    data = site.folder / "source" / "data"
    with start(site) as broker:
        create(broker, partitions=1)
        fill(broker, range(200), [0])
        offload(broker)
        alter(broker, {"local.retention.bytes": "-2"})
        fill(broker, range(200, 400), [0])
        before = contents(broker)
        site.now(broker)
    (segment,) = (one for one in data.rglob("*.log") if value_of(0, 250) in one.read_bytes())
    flip(segment, value_of(0, 250))
    with start(site) as broker:
        alter(broker, TIERED)
        until(lambda: "t-0 is damaged" in problems(broker))
    advice = site.run("log", "verify", data, "--repair", "--truncate", "--dry-run")[1]
    assert "also the partition's whole history" in " ".join(advice.split())
    code, text = site.run("log", "verify", data, "--repair")
    assert code == 0, text
    with start(site) as broker:
        offload(broker)
        assert contents(broker) == before


def test_the_histories_of_a_cluster_that_answers_are_not_deleted(site):
    with start(site) as broker:
        create(broker)
        fill(broker, range(100))
        offload(broker)
        where = ("--from", site.url, "--cluster", ask(broker.address).cluster_id)
        options = ("--histories", "--force", "--yes", "-b", broker.address)
        assert "is running" in site.run("backup", "delete", *where, *options)[1]
        assert len(contents(broker)[0]) == 200


@pytest.mark.filterwarnings("ignore:alter_configs has been deprecated")
def test_replacing_all_settings_does_not_turn_tiering_off(site):
    with start(site, kafka_listen="127.0.0.1:0") as broker:
        create(broker, remote_log_delete_on_disable="true")
        admin = AdminClient({"bootstrap.servers": str(broker.server.kafka_endpoint)})
        resource = ConfigResource("topic", "t", set_config={"segment.bytes": "32768"})
        with pytest.raises(KafkaException, match="only in the object store"):
            admin.alter_configs([resource])[resource].result(60)


def test_local_retention_does_not_finish_an_interrupted_deletion(site, monkeypatch):
    monkeypatch.setattr("ringlog.broker.tiering.service.OVERDUE_INTERVALS", 0)
    monkeypatch.setattr("ringlog.broker.tiering.service.MIN_OVERDUE_MS", 0)

    def interrupted(*_):
        raise InvalidRequest("interrupted")

    with start(site) as broker, Admin(broker.address) as admin:
        create(broker, partitions=1)
        site.now(broker)
        fill(broker, range(200), [0])
        with monkeypatch.context() as patch:
            patch.setattr(Partition, "delete_records", interrupted)
            with pytest.raises(InvalidRequest):
                admin.delete_records("t", 0, 100)
        rounds_until(broker, lambda: "below offset 100 was interrupted" in problems(broker))
        site.now(broker)
        assert len(contents(broker)[0]) == 200
        admin.delete_records("t", 0, 100)
        offload(broker)
        assert len(contents(broker)[0]) == 100
