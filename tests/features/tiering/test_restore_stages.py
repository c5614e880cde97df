"""A restore opens the other topics before it copies a history."""

import pytest

from ringlog.archive.restore import Restore
from ringlog.archive.target import ImportRefused
from ringlog.client import Admin, Consumer
from tests.compat.earlier_states import HALF_RESTORED
from tests.features.backup.conftest import contents
from tests.features.tiering.conftest import TIERED, create, fill, packs, start
from tests.fixtures import clients
from tests.fixtures.archives import unpack
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.secured import SecuredBroker


def test_live_topics_open_first_and_may_be_used_before_the_restore_is_repeated(site):
    with start(site) as broker:
        create(broker, partitions=1)
        fill(broker, range(100), [0])
        clients.make_topic(broker.address, "orders", 3)
        for group, topics in {"billing": ["orders"], "audit": ["orders", "t"]}.items():
            with Consumer(topics, group_id=group, bootstrap_servers=broker.address) as consumer:
                consumer.run(lambda _: None, until_end=True)
        site.now(broker)
        before = contents(broker)
    pack = packs(site)[-1]
    aside = pack.rename(site.folder / "aside")
    with site.target() as target, Admin(target.address) as admin:

        def committed(group):
            return {row.topic: row.committed for row in admin.describe_group(group).partitions}

        assert "these groups wait for them: audit;" in site.restore(target, code=6)
        assert committed("billing") == {"orders": 3}
        assert admin.describe_topic("t").config["import.source"]
        clients.fill(target.address, "orders", 2)
        with Consumer("orders", group_id="billing", bootstrap_servers=target.address) as consumer:
            consumer.run(lambda _: None, until_end=True)
            aside.rename(pack)
            site.restore(target)
        assert contents(target) == before
        assert (committed("billing"), committed("audit")) == (
            {"orders": 5},
            {"orders": 3, "t": 100},
        )
        assert "has been written to" in site.restore(target, code=3)


def restore_first_stage(site, target):
    def interrupt(*_):
        raise ImportRefused("interrupted")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Restore, "_stage_notice", interrupt)
        assert "interrupted" in site.restore(target, code=3)


def read_all(broker, topic, group):
    with Consumer(topic, group_id=group, bootstrap_servers=broker.address) as consumer:
        consumer.run(lambda _: None, until_end=True)


def make_both_topics(broker):
    with Admin(broker.address) as admin:
        admin.create_topic("t", config=TIERED)
    clients.fill(broker.address, "t", 3)
    clients.make_topic(broker.address, "orders", 3)


def test_the_same_command_continues_although_the_target_has_backed_up_the_open_topics(site):
    with start(site) as broker:
        make_both_topics(broker)
        site.now(broker)
        before = contents(broker)
    with InProcessBroker(site.folder / "target", object_store=site.url) as target:
        restore_first_stage(site, target)
        clients.fill(target.address, "orders", 2)
        site.now(target)
        assert "--cluster" in site.restore(target, "--topics", "orders", code=3)
        site.restore(target)
        assert contents(target) == before


def test_a_run_from_a_later_checkpoint_brings_the_progress_in_open_topics(site):
    with start(site) as broker, site.target() as target, Admin(target.address) as admin:
        make_both_topics(broker)
        site.now(broker)
        restore_first_stage(site, target)
        read_all(broker, "orders", "billing")
        site.now(broker)
        site.restore(target)
        assert [row.committed for row in admin.describe_group("billing").partitions] == [3]


@pytest.fixture(params=[True, False], ids=["current", "begun on 0.7.0"])
def groups_wait(request):
    return request.param


@pytest.fixture
def half_restored(site, monkeypatch, groups_wait):
    """A broker with users, on which `orders` is open and `t` is not."""
    if not groups_wait:
        unpack(HALF_RESTORED, site.folder)
        with SecuredBroker(site.folder / "new") as new:
            monkeypatch.setenv("RINGLOG_CREDENTIALS", str(new.admin_key))
            yield new
        return
    with site.source(SecuredBroker) as old:
        monkeypatch.setenv("RINGLOG_CREDENTIALS", str(old.admin_key))
        make_both_topics(old)
        read_all(old, "orders", "billing")
        read_all(old, "t", "audit")
        old.add_user("billing", "read", topic="orders", group="billing")
        old.add_user("by-group", "read", topic="*", group="audit")
        old.add_user("by-topic", "read", topic="t", group="*")
        site.now(old)
    with SecuredBroker(site.folder / "new", broker_key=str(old.broker_key)) as new:
        restore_first_stage(site, new)
        yield new


def rules_of(broker):
    with Admin(broker.address) as admin:
        return {(one.user, one.pattern) for one in admin.list_acls()}


def test_rights_are_held_back_only_where_groups_do_not_wait(site, half_restored, groups_wait):
    early = rules_of(half_restored)
    site.restore(half_restored)
    late = set() if groups_wait else {("by-group", "audit"), ("by-topic", "t")}
    assert rules_of(half_restored) - early == late
    assert len(early | late) == 6


def test_the_next_run_does_not_bring_back_what_was_revoked_meanwhile(site, half_restored):
    with Admin(half_restored.address) as admin:
        admin.remove_user("by-group")
        admin.remove_acls([one for one in admin.list_acls() if one.pattern == "orders"])
        text = site.restore(half_restored)
        assert "by-group" not in {one.name for one in admin.list_users()}
    assert "'by-group' was removed" in text
    assert rules_of(half_restored) == {("billing", "billing"), ("by-topic", "*"), ("by-topic", "t")}


@pytest.mark.parametrize("groups_wait", [False], ids=["begun by 0.11.0"])
def test_a_topic_that_was_opened_without_a_gap_is_left_as_it_is(site, half_restored):
    clients.fill(half_restored.address, "orders", 2)
    before = contents(half_restored, "orders")
    site.restore(half_restored, gap=None)
    assert contents(half_restored, "orders") == before
    with Admin(half_restored.address) as admin:
        [(start, _)] = admin.describe_topic("t").partitions[0].gaps
        assert start == 3
        assert admin.describe_group("billing").lag == 2
