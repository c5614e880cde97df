"""Restores, imports and mirrors of tiered topics, and deleting their backup."""

import shutil

import pytest

from ringlog.client import Admin
from ringlog.client.errors import InvalidConfig
from ringlog.services.mirror.pairing import Options
from ringlog.services.mirror.run import Mirror
from ringlog.services.mirror.sites import MirrorRefused
from tests.features.backup.conftest import contents
from tests.features.backup.workloads import ask
from tests.features.tiering.conftest import TIERED, create, fill, offload, rows, start
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import until


def tiered_target(site):
    return InProcessBroker(
        site.folder / "tiered", object_store=site.url, retention_check_interval_ms=50
    )


@pytest.mark.parametrize("command", ["restore", "import"])
def test_a_copy_is_tiered_if_it_can_be_and_otherwise_says_what_disk_it_needs(site, command):
    with start(site, kafka_listen="127.0.0.1:0") as broker, Admin(broker.address) as admin:
        create(broker)
        fill(broker)
        admin.delete_records("t", 1, 6)
        offload(broker)
        before = contents(broker)
        words = ("import", "kafka", "--source", broker.server.kafka_endpoint)
        if command == "restore":
            words = ("restore", "--from", site.url, "--offset-gap", 0)
        with site.target() as target:
            code, text = site.run(*words, "--target", target.address)
            assert code == 0
            assert "goes to disk: about 0.4 MB" in " ".join(text.split())
            assert contents(target) == before
        with tiered_target(site) as target:
            assert site.run(*words, "--target", target.address)[0] == 0
            offload(target)
            shutil.rmtree(site.store / admin.describe_cluster().cluster_id)
            assert contents(target) == before


def test_a_restore_waits_for_the_disks_even_if_they_are_limited_by_age(site, monkeypatch):
    monkeypatch.setattr("ringlog.archive.tiered_target.AHEAD_BYTES", 20_000)
    monkeypatch.setattr("ringlog.archive.tiered_target.POLL_S", 0.02)
    monkeypatch.setattr("ringlog.registry.history.IMPORTED_LOCAL_BYTES", 20_000)
    with start(site) as broker:
        create(broker, 1, local_retention_bytes=-2, local_retention_ms="1d", max_message_bytes=9000)
        fill(broker, partitions=[0])
        site.now(broker)
        before = contents(broker)
    with tiered_target(site) as target:
        site.restore(target)
        assert rows(target)[0].size_bytes < 80_000
        assert contents(target) == before


def test_every_kept_checkpoint_restores_while_history_expires(site):
    with start(site) as broker, Admin(broker.address) as admin:
        create(broker)
        fill(broker)
        offload(broker)
        before, at = contents(broker), site.now(broker)["time_ms"]
        for number in (0, 1):
            admin.delete_records("t", number, 300)
        site.now(broker)
    with start(site) as broker, site.target() as target:  # a start expires at once
        site.now(broker)
        site.restore(target, "--at", at)
        assert contents(target) == before
        assert len(contents(broker)[0]) == 200
        site.restore(target, "--suffix", ".new", "--dry-run")
        assert site.run("backup", "verify", "-b", broker.address)[0] == 0


def test_deleting_a_backup_keeps_the_histories_unless_they_are_named(site):
    with start(site) as broker:
        create(broker)
        fill(broker, range(100))
        offload(broker)
        delete = (
            "backup",
            "delete",
            "--yes",
            "--force",
            "--cluster",
            ask(broker.address).cluster_id,
        )
        assert site.run(*delete, "--histories", "-b", broker.address)[0] != 0
        assert "add --histories" in site.run(*delete, "--from", site.url)[1]
        assert len(contents(broker)[0]) == 200
    assert site.run(*delete, "--from", site.url, "--histories")[0] == 0
    assert not any(site.store.iterdir())


def test_a_tiered_topic_stops_a_first_start_and_a_planned_switch(site, tmp_path):
    with Pair(tmp_path, object_store=site.url) as pair:
        create(pair.first)
        make_topic(pair.first.address, "orders", 3)
        with pytest.raises(MirrorRefused, match="'t' is tiered"):
            Mirror(pair.first.client, pair.second.client, Options()).run()
        pair.copy("orders", topics="orders")
        with pytest.raises(InvalidConfig, match="cannot be mirrored"):
            pair.first.admin.alter_topic("orders", TIERED)
        with pair.mirror(topics=".*"):
            until(lambda: pair.second.record.topics == pair.first.record.topics == ".*")
        code, text = site.run("mirror", "status", "--target", pair.second.address)
        assert (code, "refused" in text) == (1, True)
        with pytest.raises(MirrorRefused, match="'t' is tiered"):
            pair.promote(pair.second)
        assert pair.first.record.role == "primary"
        promoted = pair.promote(pair.second, force=True)
        assert (promoted.is_drained, len(promoted.left_behind)) == (False, 1)


def test_a_tiered_topic_that_is_imported_into_a_mirrored_cluster_is_mirrored(site, tmp_path):
    with (
        start(site, kafka_listen="127.0.0.1:0") as broker,
        Pair(tmp_path, object_store=site.url) as pair,
    ):
        create(broker)
        fill(broker, range(8))
        make_topic(pair.first.address, "orders", 3)
        with pair.mirror():
            pair.wait_for_copy("orders")
            source = ("--source", broker.server.kafka_endpoint)
            code, text = site.run("import", "kafka", *source, "--target", pair.first.address)
            assert code == 0
            assert "the target is mirrored" in " ".join(text.split())
            pair.wait_for_copy("t")
        assert len(pair.second.records("t")) == 16


def test_a_history_has_the_offset_gap_of_its_restore(site):
    with start(site) as broker:
        create(broker)
        fill(broker)
        offload(broker)
        before, _ = contents(broker)
    with tiered_target(site) as target:
        site.restore(target, "--offset-gap", 10**10)
        fill(target)
        offload(target)
        after, _ = contents(target)
    assert [row for row in after if row[1] < 10**10] == before
    assert len(after) == 2 * len(before)
