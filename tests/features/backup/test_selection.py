"""A restore takes what was meant, or asks."""

import json
import re

from ringlog.archive.archive import Archive
from ringlog.archive.target import ImportRefused, Target
from ringlog.client import Admin
from tests.features.backup.conftest import contents
from tests.features.backup.test_restore import work
from tests.features.backup.workloads import committed
from tests.fixtures.clients import fill, make_topic


def test_a_mistyped_cluster_does_not_restore_another_one(site):
    with site.source() as source:
        make_topic(source.address, "t", 1)
        cluster = site.now(source)["cluster_id"]
    with site.target() as target, Admin(target.address) as admin:
        assert cluster in site.restore(target, "--cluster", "another", code=3)
        assert admin.list_topics() == []


def test_the_targets_own_backup_is_a_choice_once_it_has_had_a_topic(site):
    with site.source() as source:
        make_topic(source.address, "t", 1)
        old = site.now(source)["cluster_id"]
    with (
        type(source)(site.folder / "new", object_store=site.url) as new,
        Admin(new.address) as admin,
    ):
        own = site.now(new)["cluster_id"]
        plan = site.restore(new, "--dry-run")
        assert (f"cluster {old}" in plan, "t │ 1 │ 1 │" in plan) == (True, True)
        assert admin.list_topics() == []
        site.restore(new)
        fill(new.address, "t", 2)
        site.now(new)
        admin.delete_topic("t")
        site.now(new)
        for options in ((), ("--topics", "t")):
            text = site.restore(new, *options, code=3)
            assert (old in text, own in text) == (True, True)
        assert "the deleted topic 't'" in site.restore(new, "--cluster", own, code=3)
        site.restore(new, "--cluster", own, "--topics", "t")
        assert contents(new)[1] == [(0, 3)]


def test_each_topic_comes_from_its_own_last_checkpoint(site, monkeypatch):
    with site.source() as source, Admin(source.address) as admin:
        make_topic(source.address, "t", 2)
        make_topic(source.address, "u", 1)
        work(source, 1)
        site.now(source)
        admin.delete_topic("t")
        skipped = site.now(source)["checkpoint"]
        fill(source.address, "u", 2)
        site.now(source)
        admin.delete_topic("u")
        cluster = site.now(source)["cluster_id"]
        listed = site.run("backup", "list", "--from", site.url, "--cluster", cluster, "--json")[1]
        deleted = [one for one in json.loads(listed) if one["state"] == "deleted"]
        assert [(one["topic"], one["offsets"]) for one in deleted] == [("t", 2), ("u", 3)]
        for pattern in ("t|typo", "(t|typo)", "^(?:t|typo)$"):
            assert "matches 'typo'" in site.restore(source, "--topics", pattern, code=3)
        assert "matches 'tx'" in site.restore(source, "--topics", "t(|x)", code=3)
        read = []
        checkpoint = Archive.checkpoint
        monkeypatch.setattr(Archive, "checkpoint", lambda a, n: read.append(n) or checkpoint(a, n))
        site.restore(source, "--topics", "[tu]")
        assert (contents(source)[1], contents(source, "u")[1]) == ([(0, 2)], [(0, 3)])
        assert committed(source.address, "g") == 1
        assert skipped not in read


def test_an_earlier_topic_of_the_same_name_is_pointed_to(site):
    with site.source() as source, site.target() as target, Admin(source.address) as admin:
        make_topic(source.address, "t", 5)
        site.now(source)
        admin.delete_topic("t")
        admin.create_topic("t")
        site.now(source)
        advice = re.search(r"--topics t --at \S+Z", site.restore(source, "--topics", "t", code=3))[
            0
        ]
        fill(source.address, "t", 1)
        site.now(source)
        assert advice in site.restore(target, "--dry-run")
        site.restore(target, *advice.split())
        assert contents(target)[1] == [(0, 5)]


def test_a_partly_restored_topic_is_never_chosen(site, monkeypatch):
    with site.source() as source:
        make_topic(source.address, "t", 2)
        work(source, 1)
        site.now(source)

    def refuse(*_):
        raise ImportRefused("interrupted")

    with type(source)(site.folder / "new", object_store=site.url) as new:
        with monkeypatch.context() as patch:
            patch.setattr(Target, "write_groups", refuse)
            site.restore(new, code=3)
        partial = site.now(new)["cluster_id"]
    with site.target() as target, Admin(target.address) as admin:
        site.restore(target, "--cluster", partial, "--topics", "t", code=3)
        assert admin.list_topics() == []
