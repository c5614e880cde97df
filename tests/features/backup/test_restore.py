"""What a backup holds, and what a restore does with it."""

import time

import pytest

from ringlog.broker.backup import uploader
from ringlog.client import Admin, BatchProducer
from ringlog.storage.types import Quota
from tests.features.backup.conftest import contents
from tests.fixtures import gaps
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.largest_copy import offsets_for, redrive_largest_record
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


def work(broker, count, bad=()):
    """Handle records in group `g`, of which some become dead letters. Return their values."""
    with consumer_of(broker.address, "t", group_id="g", max_attempts=1) as consumer:
        records = read(consumer, count)[:count]
        for one in records:
            (consumer.nack if one.value in bad else consumer.ack)(one)
        return [one.value for one in records]


def test_records_settings_groups_and_dead_letters_come_back(site):
    with site.source() as source, site.target() as target, Admin(source.address) as admin:
        make_topic(source.address, "t", 6, partitions=2)
        admin.alter_topic("t", {"retention.bytes": "123456789"})
        admin.create_topic("cache", 3, config={"storage": "memory"})
        fill(source.address, "cache", 3)
        work(source, 6, bad={b"1"})
        until(lambda: admin.list_dead_letters("t", "g"))
        site.now(source)
        admin.alter_group("g", rate="500/s")
        admin.delete_records("t", 0, 1)
        admin.add_partitions("t", 3)
        fill(source.address, "t", 3, partitions=3)
        assert site.now(source)["topics"] == 3
        assert site.run("backup", "status", "-b", source.address)[0] == 0
        assert site.run("backup", "verify", "-b", source.address)[0] == 0
        site.restore(target)
        site.restore(target)
        assert contents(target) == contents(source)
        assert contents(target, "cache") == ([], [(0, 0)] * 3)
        with Admin(target.address) as restored:
            assert restored.describe_topic("t").config["retention.bytes"] == "123456789"
            assert restored.describe_group("g").settings == admin.describe_group("g").settings
            assert restored.list_dead_letters("t", "g") == admin.list_dead_letters("t", "g")
            assert restored.redrive("t", "g").redriven == 1
        assert sorted(work(target, 4)) == [b"0", b"1", b"1", b"2"]


def test_an_operators_rate_outlasts_a_restore(site):
    settings = {"group_id": "g", "rate": "20/s", "replace_group_settings": True}
    with site.source() as source, site.target() as target, Admin(source.address) as admin:
        make_topic(source.address, "t", 1)
        with consumer_of(source.address, "t", **settings) as consumer:
            consumer.commit(read(consumer, 1))
        admin.alter_group("g", rate="5/s")
        site.now(source)
        site.restore(target)
        with consumer_of(target.address, "t", **settings) as consumer:
            assert consumer.group_settings()["rate"] == "5/s"


def test_a_deleted_topic_comes_back_and_no_other_records_are_touched(site):
    with site.source() as source, Admin(source.address) as admin:
        make_topic(source.address, "t", 2)
        make_topic(source.address, "other", 1)
        work(source, 2, bad={b"0"})
        gaps.write(source.address, ["x"])
        until(lambda: admin.list_dead_letters("t", "g"))
        before, first = contents(source), site.now(source)
        admin.delete_topic("t")
        site.now(source)
        assert "'other' on the target already holds other records" in site.restore(source, code=3)
        site.restore(source, "--topics", "t")
        assert contents(source) == before
        assert work(source, 1, bad={b"[x]"}) == [b"[x]"]
        until(lambda: len(admin.list_dead_letters("t", "g")) == 2)
        fill(source.address, "t", 1)
        at = ("--topics", "t", "--at", first["time_ms"])
        assert "written to since" in site.restore(source, *at, code=3)
        site.restore(source, *at, "--suffix", ".old", "--config", "retention.ms=-1")
        assert contents(source, "t.old") == before
        assert admin.describe_topic("t.old").config["retention.ms"] == "-1"
        assert "no checkpoint with a topic" in site.restore(source, "--topics", "x", code=3)
        assert "the oldest is from" in site.restore(source, "--at", "-1h", code=3)


def test_users_come_back_with_their_keys_rights_and_quotas(site):
    with site.source(SecuredBroker) as source, site.target(kind=SecuredBroker) as target:
        key = source.add_user("billing", "read", topic="t")
        with source.admin() as admin, target.admin() as restored:
            admin.create_topic("t")
            admin.deny("billing", "write", topic="t")
            admin.set_password("billing", "a long password")
            admin.alter_user("billing", quota=Quota(1_000_000))
            source.add_user("clash", topic="*")
            target.add_user("clash")
            admin.allow("billing", "describe", cluster=True)
            words = ("backup", "now", "-b", source.address, "--credentials", key)
            assert "alter" in site.run(*words)[1]
            site.now(source, "--credentials", source.admin_key)
            text = site.restore(target, "--credentials", target.admin_key, code=1)
            assert "user 'clash' differs" in text
            assert restored.list_users()[0] == admin.list_users()[0]
            assert restored.list_acls() == admin.list_acls("billing")


def test_a_key_whose_tombstone_expired_between_two_rounds_stays_deleted(site):
    with site.source() as source, site.target() as target:
        gaps.create(source.address, [*gaps.BATCHES, "y"])
        site.now(source)
        gaps.end_in_a_tombstone(source.address)
        site.now(source)
        site.restore(target)
        assert contents(target) == contents(source)
        assert b"y" not in [record[3] for record in contents(target)[0]]


def test_a_record_that_is_replaced_during_the_upload_is_not_lost(site, monkeypatch):
    fetch, late = uploader.Source.fetch, ["a"]

    def compact_first(*arguments):
        if late:
            gaps.write(source.address, [late.pop(), "c"])
            gaps.compact(source.address)
        return fetch(*arguments)

    monkeypatch.setattr(uploader.Source, "fetch", compact_first)
    monkeypatch.setattr(uploader, "FETCH_BYTES", 1)
    with site.source() as source, site.target() as target:
        site.now(source)
        gaps.create(source.address, ["a", "b"])
        site.now(source)
        site.restore(target)
        assert [record[3] for record in contents(target)[0]] == [b"b", b"a", b"c"]


def test_a_range_that_was_lost_to_damage_stays_a_gap(site):
    broker = gaps.repaired(site.folder / "source", kind=lambda _folder: site.source())
    with broker as source, site.target() as target:
        site.now(source)
        site.restore(target)
        assert [record[1] for record in contents(target)[0]] == gaps.UNDAMAGED


@pytest.mark.parametrize("damage", ["missing", "corrupt"])
def test_a_bad_object_is_named_and_the_restore_continues_once_it_is_back(site, monkeypatch, damage):
    monkeypatch.setattr(uploader, "SPAN_PACKS", 1)
    with site.source() as source, site.target() as target:
        make_topic(source.address, "t")
        for _ in range(3):
            fill(source.address, "t", 2)
            site.now(source)
        pack = site.packs()[1]
        good = pack.read_bytes()
        pack.unlink() if damage == "missing" else pack.write_bytes(good[:100])
        named = f"{pack.name}: the object is {damage}"
        code, text = site.run("backup", "verify", "--from", site.url)
        assert (code, named in text) == (6, True)
        assert named in site.restore(target, code=6)
        assert contents(target)[1] == [(0, 2)]
        with BatchProducer(target.address, delivery_timeout_ms=300) as producer:
            assert producer.send("t", b"early").exception() is not None
        pack.write_bytes(good)
        site.packs()[0].unlink()  # it is not needed again
        site.restore(target)
        assert contents(target) == contents(source)
        site.now(source, "--full")
        assert site.run("backup", "verify", "--from", site.url)[0] == 0


def test_a_command_on_a_machine_without_the_store_says_so(site):
    with site.source() as source:
        cluster_id = site.now(source)["cluster_id"]
        site.store.rename(site.folder / "mounted elsewhere")
        for words in (["verify"], ["list"], ["delete", "--cluster", cluster_id]):
            code, text = site.run("backup", *words, "-b", source.address)
            assert code == 3
            assert f"the store {site.url} does not exist on this machine" in text
            assert "reads the store itself" in text
        site.store.mkdir()
        code, text = site.run("backup", "verify", "-b", source.address)
        assert code == 3
        assert f"there is no backup in {site.url} on this machine" in text


def test_a_store_with_two_clusters_needs_a_choice(site):
    site.store.mkdir()
    with site.target() as target:
        assert "there is no backup" in site.restore(target, code=3)
        for name, count in (("one", 1), ("two", 2)):
            with type(target)(site.folder / name, object_store=site.url) as source:
                make_topic(source.address, "t", count)
                cluster_id = site.now(source)["cluster_id"]
        assert cluster_id in site.restore(target, code=3)
        site.restore(target, "--cluster", cluster_id, "--at", time.time_ns() // 10**6)
        assert contents(target)[1] == [(0, 2)]


def test_a_record_that_was_redriven_for_one_group_stays_hidden_from_the_others(site):
    with site.source() as source, site.target() as target, Admin(source.address) as admin:
        make_topic(source.address, "t", 1)
        work(source, 1, bad={b"0"})
        until(lambda: admin.list_dead_letters("t", "g"))
        assert admin.redrive("t", "g", only_this_group=True).redriven == 1
        gaps.write(source.address, ["x"])
        site.now(source)
        site.restore(target)
        with consumer_of(target.address, "t", group_id="other") as consumer:
            assert [one.value for one in read(consumer, 2)] == [b"0", b"[x]"]
        assert work(target, 2) == [b"0", b"[x]"]


def test_the_largest_record_counts_once_after_a_restore_and_a_rewind(site):
    with site.source() as source, site.target() as target, Admin(target.address) as admin:
        redrive_largest_record(source.address)
        site.now(source)
        site.restore(target)
        assert offsets_for(target.address, "g") == [1]
        admin.reset_group("g", "t", to="earliest")
        assert offsets_for(target.address, "g") == [0]


def test_small_batches_come_back_if_the_target_takes_only_a_part_of_each_run(site, monkeypatch):
    monkeypatch.setattr("ringlog.broker.handlers.mirroring.mirror_append.MAX_APPEND_BATCHES", 2)
    with site.source() as source, site.target() as target, Admin(source.address) as admin:
        gaps.create(source.address, [[f"k{n}" if n % 3 else "same"] for n in range(60)])
        gaps.compact(source.address)
        admin.delete_records("t", 0, 5)
        site.now(source)
        site.restore(target)
        assert contents(target) == contents(source)
