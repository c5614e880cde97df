"""A standby follows deletions, missed tombstones and rights, or says how it differs."""

import json
import shutil
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from ringlog.broker.kafka.messages import groups
from ringlog.client import Credentials, errors
from ringlog.client.protocol.mirror import lineage_of
from ringlog.client.runtime.config import ClientConfig
from ringlog.services.console.overview import Monitor
from ringlog.services.mirror.pairing import Options
from ringlog.services.mirror.promotion import Promoter
from ringlog.services.mirror.records import Copier
from ringlog.services.mirror.run import Mirror
from ringlog.services.mirror.sites import MirrorRefused, SiteClient
from ringlog.services.mirror.status import differences_between
from ringlog.services.mirror.topics import delete_topic
from ringlog.storage.types import Quota
from ringlog.tools.cli import main
from tests.features.kafka.wire import Wire
from tests.fixtures import gaps
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.mirror import Pair, Site, mirror_between
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


def consume(site, topic, group_id, count):
    with consumer_of(site.address, topic, group_id=group_id) as consumer:
        consumer.commit(read(consumer, count))


def differences(source, target):
    return [one.text for one in differences_between(source, target)]


def catch_up(source, target, **options):
    def is_caught_up():
        try:
            return target.survey().site and source.survey().site and not differences(source, target)
        except errors.DeadlineExceeded:  # these clients have a short timeout
            return False

    with mirror_between(source, target, **options):
        until(is_caught_up, lambda: differences(source, target))


def status(mirror_command, site):
    code, shown, _ = mirror_command("status", "--target", site.address, "--json")
    return code, json.loads(shown)


def test_a_switch_copies_what_was_deleted_while_no_mirror_ran(pair, mirror_command):
    first, second = pair.first, pair.second
    for name in ("orders", "gone", "recreated"):
        make_topic(first.address, name, 5)
    for group_id in ("deleted", "kept"):
        consume(first, "orders", group_id, 5)
    catch_up(first.client, second.client)
    assert status(mirror_command, second)[1]["caught_up"] is True

    first.admin.delete_records("orders", 0, 3)
    first.admin.delete_group("deleted")
    for name in ("gone", "recreated"):
        first.admin.delete_topic(name)
    make_topic(first.address, "recreated", 2)
    code, found = status(mirror_command, second)
    assert (code, found["caught_up"]) == (0, False)

    assert pair.promote(second).is_drained
    assert {"gone", "orders", "recreated"} - {*second.admin.list_topics()} == {"gone"}
    assert (second.values("orders"), second.values("recreated")) == ([b"3", b"4"], [b"0", b"1"])
    assert [one.group_id for one in second.admin.list_groups()] == ["kept"]

    second.admin.delete_group("kept")
    second.admin.delete_topic("recreated")
    catch_up(second.client, first.client)
    assert (first.admin.list_topics(), first.admin.list_groups()) == (["orders"], [])


def test_a_topic_that_a_group_has_forgotten_is_forgotten_on_the_standby(pair):
    first, second = pair.first, pair.second
    for topic in ("orders", "refunds"):
        make_topic(first.address, topic, 4)
        consume(first, topic, "billing", 4)
    pair.copy("orders", "refunds")
    catch_up(first.client, second.client)
    assert set(second.committed("billing")) == {("orders", 0), ("refunds", 0)}
    first.admin.delete_group("billing", topic="refunds")
    catch_up(first.client, second.client)
    assert second.committed("billing") == {("orders", 0): 4}


def test_deleted_offsets_are_copied_and_the_standbys_own_group_stays(tmp_path):
    with Pair(tmp_path, kafka_listen="127.0.0.1:0") as pair:
        first, second = pair.first, pair.second
        make_topic(first.address, "orders", 4, 2)
        pair.copy("orders")
        for site, group_id in ((first, "billing"), (first, "trial"), (second, "trial")):
            consume(site, "orders", group_id, 4)
        first.admin.delete_group("trial")
        catch_up(first.client, second.client)
        with closing(Wire(str(first.broker.server.kafka_endpoint))) as wire:
            row = groups.OffsetDeleteRequestTopic(
                "orders", [groups.OffsetDeleteRequestPartition(0)]
            )
            wire.ask(groups.OffsetDeleteRequest("billing", [row]), groups.OffsetDeleteResponse)
        catch_up(first.client, second.client)
        assert (
            second.committed("billing") == first.committed("billing") != second.committed("trial")
        )
        assert second.committed("trial") == {("orders", 0): 2, ("orders", 1): 2}


@pytest.mark.cluster
def test_a_primary_with_zookeeper_remembers_deletions_after_a_restart(tmp_path, zookeeper):
    with (
        Site(
            tmp_path / "first", zookeeper=zookeeper.hosts, broker_id=1, peer_listen="127.0.0.1:0"
        ) as first,
        Site(tmp_path / "second") as second,
    ):
        make_topic(first.address, "gone", 1)
        first.admin.add_user("leaver")
        catch_up(first.client, second.client, copies_access=True)
        first.admin.delete_topic("gone")
        first.admin.remove_user("leaver")
        first.stop()
        first.start()
        catch_up(first.client, second.client)
        assert (second.admin.list_topics(), second.admin.list_users()) == ([], [])


def test_a_restored_primary_deletes_nothing_and_the_standby_says_so(pair, tmp_path, mirror_command):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 5)
    pair.copy("orders")
    first.stop()
    shutil.copytree(tmp_path / "first", tmp_path / "backup")
    first.start()
    make_topic(first.address, "newer", 5)
    fill(first.address, "orders", 5)
    consume(first, "orders", "billing", 10)
    catch_up(first.client, second.client)
    first.stop()
    shutil.rmtree(tmp_path / "first")
    shutil.move(tmp_path / "backup", tmp_path / "first")
    first.start()
    first.admin.delete_records("orders", 0, 5)

    def shown():
        return " ".join(one.text for one in Monitor(second.admin).latest().findings)

    with pair.mirror():
        parts = ("topic 'newer'", "group 'billing'", "records of orders-0")
        until(lambda: all(part in shown() for part in parts), shown)
    assert (len(second.records("newer")), len(second.records("orders"))) == (5, 10)
    assert second.committed("billing") == {("orders", 0): 10}
    code, found = status(mirror_command, second)
    assert (code, found["caught_up"]) == (1, False)
    assert main(["doctor", "-b", second.address]) == 1


def test_compaction_on_a_restored_primary_does_not_delete_the_copy(pair, tmp_path, mirror_command):
    first, second = pair.first, pair.second
    gaps.create(first.address, ["x"])
    pair.copy("t")
    first.stop()
    shutil.copytree(tmp_path / "first", tmp_path / "backup")
    first.start()
    gaps.write(first.address, ["a"])
    pair.copy("t")
    first.stop()
    shutil.rmtree(tmp_path / "first")
    shutil.move(tmp_path / "backup", tmp_path / "first")
    first.start()

    def state():
        return lineage_of(second.client.survey().topics["t"].config).copy

    with pair.mirror():
        until(lambda: state() and state().has_diverged)
    gaps.write(first.address, ["y"])
    gaps.end_in_a_tombstone(first.address)
    pair.copy("t")
    assert b"a" in [row[2] for row in second.records("t")]
    code, found = status(mirror_command, second)
    assert (code, "that the primary has lost" in found["differences"][0]) == (1, True)


def test_a_divergence_is_found_after_compaction_has_emptied_the_last_batch(pair, tmp_path):
    first, second = pair.first, pair.second
    gaps.create(first.address, ["x"])
    pair.copy("t")
    first.stop()
    shutil.copytree(tmp_path / "first", tmp_path / "backup")
    first.start()
    gaps.write(first.address, ["ab", "c"])
    pair.copy("t")
    first.stop()
    shutil.rmtree(tmp_path / "first")
    shutil.move(tmp_path / "backup", tmp_path / "first")
    first.start()
    gaps.write(first.address, ["k", "y", "y"])
    gaps.end_in_a_tombstone(first.address)
    with pair.mirror():
        until(lambda: "has lost" in " ".join(differences(first.client, second.client)))
    assert b"a" in [row[2] for row in second.records("t")]


def test_the_old_copy_of_a_topic_that_is_recreated_meanwhile_is_deleted(pair, monkeypatch):
    first, second = pair.first, pair.second
    gaps.create(first.address, ["xaxy"])
    pair.copy("t")
    gaps.end_in_a_tombstone(first.address)
    with monkeypatch.context() as patch:
        patch.setattr(
            "ringlog.services.mirror.topics.copy_changes", lambda *_: []
        )  # no new copy yet
        with pair.mirror():
            until(lambda: second.admin.list_topics() == ["t.stale.1"])
    first.admin.delete_topic("t")
    gaps.create(first.address, ["n"])
    catch_up(first.client, second.client)
    assert (second.admin.list_topics(), second.records("t")) == (["t"], first.records("t"))


def test_a_mirror_with_an_old_view_deletes_nothing_after_a_promotion(pair):
    make_topic(pair.first.address, "orders", 1)
    pair.copy("orders")
    seen = pair.second.client.survey()
    pair.promote(pair.second)
    with pytest.raises(errors.MirrorConflict):
        delete_topic(pair.second.client, seen.topics["orders"], seen.record.version)


@pytest.mark.parametrize("is_failback", [False, True])
def test_a_copy_that_missed_tombstones_is_made_anew(pair, is_failback):
    source, target = pair.first, pair.second
    gaps.create(source.address, ["xy"])
    pair.copy("t")
    if is_failback:
        pair.lose_first()
        source, target = target, source
        target.start()
    gaps.end_in_a_tombstone(source.address)
    catch_up(source.client, target.client)
    assert [row[2] for row in target.records("t")] == [b"x", b"z"]
    assert target.admin.list_topics() == ["t"]


@pytest.mark.parametrize("is_failback", [False, True])
def test_a_failover_while_a_copy_is_made_anew_names_the_old_records(pair, is_failback, monkeypatch):
    source, target = pair.first, pair.second
    gaps.create(source.address, ["xaxy"])
    gaps.compact(source.address)
    pair.copy("t")
    before, old = target.records("t"), "t.stale.2" if is_failback else "t.stale.1"
    if is_failback:
        gaps.write(source.address, ["b"])
        pair.lose_first()
        source, target = target, source
        target.start()
    else:
        gaps.end_in_a_tombstone(source.address)
    assign = Copier.assign

    def only_within_the_site(copier, routes, *surveys):
        assign(copier, routes if copier.source is copier.target else [], *surveys)

    monkeypatch.setattr(Copier, "assign", only_within_the_site)
    with mirror_between(source.client, target.client):
        until(lambda: target.ends("t") == [0])
    source.stop()
    (text,) = pair.promote(target, force=True, contact_ms=100).left_behind
    assert "may be incomplete" in text
    assert old in text
    assert target.records(old) == before


def test_a_failback_saves_a_topic_that_the_new_primary_has_deleted(pair):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 2)
    pair.copy("orders")
    fill(first.address, "orders", 3)
    before = first.records("orders")
    pair.lose_first()
    second.admin.delete_topic("orders")
    make_topic(second.address, "orders", 1)
    first.start()
    catch_up(second.client, first.client)
    assert (first.values("orders"), first.records("orders.unmirrored.2")) == ([b"0"], before)


def test_a_first_copy_below_the_horizon_is_not_taken_for_stale(pair, caplog):
    gaps.create(pair.first.address, ["xy", "a"])
    gaps.end_in_a_tombstone(pair.first.address)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ringlog.broker.handlers.mirroring.mirror_append.MAX_APPEND_BATCHES", 1)
        catch_up(pair.first.client, pair.second.client)
    assert pair.second.records("t") == pair.first.records("t")
    assert not lineage_of(pair.second.client.survey().topics["t"].config).copy.is_stale
    assert "tombstones" not in caplog.text


def test_keep_deleted_reports_a_stale_copy_also_after_it_has_caught_up(pair, mirror_command):
    gaps.create(pair.first.address, ["xy"])
    pair.copy("t", copies_deletions=False)
    gaps.end_in_a_tombstone(pair.first.address)
    pair.copy("t")
    code, found = status(mirror_command, pair.second)
    assert (code, "missed tombstones" in found["differences"][0]) == (1, True)
    assert b"y" in [row[2] for row in pair.second.records("t")]


@pytest.fixture
def secured(tmp_path):
    """Two sites with keys. The mirror's user has another key at each, and `shop` is only here."""
    with ExitStack() as stack:
        brokers = [stack.enter_context(SecuredBroker(tmp_path / name)) for name in "ab"]
        here, there = (stack.enter_context(one.admin()) for one in brokers)
        rights = {"topic": "*", "group": "*", "cluster": True}
        keys = [Credentials.load(one.add_user("mirror", **rights)) for one in brokers]
        sites = [
            stack.enter_context(SiteClient(ClientConfig((one.address,), credentials=key)))
            for one, key in zip(brokers, keys, strict=True)
        ]
        shop = Credentials.load(brokers[0].add_user("shop", "write", topic=["orders", "returns"]))
        here.create_topic("orders")
        yield SimpleNamespace(here=here, there=there, sites=sites, shop=shop, brokers=brokers)


def test_a_planned_switch_names_missing_rights_and_stops(secured):
    with mirror_between(*secured.sites, copies_access=False):
        until(secured.there.list_topics)
    secured.there.add_user("shop", secured.shop.public_key)
    secured.there.allow("shop", "all", topic="ord*")
    with pytest.raises(MirrorRefused, match="user 'shop' lacks write on topic returns"):
        Promoter(*secured.sites).promote()
    assert secured.sites[0].survey().record.role == "primary"
    assert Promoter(*secured.sites, force=True).promote().is_drained


def test_users_acls_and_quotas_are_copied_and_removed_on_evidence(secured):
    here, there = secured.here, secured.there
    here.add_user("leaver")
    here.set_password("shop", "an example password")
    here.alter_user("shop", quota=Quota(1000))
    there.add_user("local")
    catch_up(*secured.sites)
    users = {one.name: one for one in there.list_users()}
    assert users.keys() == {"leaver", "local", "mirror", "shop"}
    assert users["shop"] in here.list_users()
    assert users["mirror"] not in here.list_users()

    here.remove_user("leaver")
    here.remove_acls([one for one in here.list_acls() if one.pattern == "returns"])
    Promoter(*secured.sites).promote()
    assert [one.name for one in there.list_users()] == ["local", "mirror", "shop"]
    assert there.list_acls() == here.list_acls()


def test_a_pair_that_copies_no_users_states_that_choice_once(secured):
    with mirror_between(*secured.sites, copies_access=False):
        until(secured.there.list_topics)
    secured.here.create_topic("returns")
    with mirror_between(*secured.sites):
        until(lambda: "returns" in secured.there.list_topics())
    assert [one.name for one in secured.there.list_users()] == ["mirror"]

    for site in secured.sites:  # as a pair that got its keys later
        site.alter(site.survey().record, is_access_separate=False)
    with pytest.raises(MirrorRefused, match="--no-copy-access"):
        Mirror(*secured.sites, Options()).run()


def test_the_removal_of_a_former_mirror_user_is_copied(secured):
    secured.there.add_user("retired")
    secured.here.add_user("retired")
    catch_up(*secured.sites, copies_access=True)
    for site in secured.sites:
        site.alter(site.survey().record, mirror_users=("mirror", "retired"))
    secured.here.remove_user("retired")
    catch_up(*secured.sites)
    assert [one.name for one in secured.there.list_users()] == ["mirror", "shop"]


@pytest.mark.parametrize("is_primary_open", [False, True])
def test_access_is_not_copied_between_an_open_site_and_one_with_keys(
    secured, tmp_path, caplog, is_primary_open
):
    with Site(tmp_path / "open") as site:
        site.admin.add_user("anyone")
        sites = [site.client, secured.sites[0]][:: 1 if is_primary_open else -1]
        with mirror_between(*sites, copies_access=True, topics="none", insecure=True):
            until(lambda: "until both sites require keys" in caplog.text)
        assert [one.name for one in site.admin.list_users()] == ["anyone"]
    assert [one.name for one in secured.here.list_users()] == ["mirror", "shop"]
