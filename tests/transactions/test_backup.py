"""A backup holds the committed view, and no progress whose output it lacks."""

import json
import shutil

import pytest

from ringlog.client import Admin
from tests.backup.conftest import Site, contents
from tests.fixtures.clients import make_topic
from tests.fixtures.waiting import until
from tests.transactions.kafka_writer import KAFKA, Writer

pytestmark = pytest.mark.full


@pytest.fixture
def site(tmp_path, capfd):
    return Site(tmp_path, capfd)


def status(site, source):
    text = site.run("backup", "status", "-b", source.address, "--json")[1]
    return json.JSONDecoder().raw_decode(text)[0]


def restored(site, name):
    """Restore the newest checkpoint, and return the values of `t` and the group's offset."""
    with site.target(name) as target, Admin(target.address) as admin:
        site.run("restore", "--from", site.url, "--target", target.address)
        offsets = [row.committed for row in admin.describe_group("billing").partitions]
        return [row[4] for row in contents(target)[0]], offsets


def test_progress_waits_for_output_behind_an_open_transaction(site):
    with site.source(**KAFKA) as source, Admin(source.address) as admin:
        make_topic(source.address, "input", 5)
        make_topic(source.address, "t")
        writer = Writer(source).abort(b"x").commit(b"a", offsets=("billing", "input", 1))
        until(lambda: not admin.list_transactions())
        site.now(source)
        slow = Writer(source, "slow").open(b"y")
        writer.commit(b"b", offsets=("billing", "input", 2))
        until(lambda: len(admin.list_transactions()) == 1)
        assert site.run("backup", "now", "-b", source.address, "--timeout", "1")[0] != 0
        reason = "t-0 has records that wait for an unfinished transaction"
        until(lambda: reason in status(site, source)["problems"])
        assert restored(site, "early") == ([b"a"], [1])

        before = status(site, source)["complete_ms"]
        # The next transaction opens first, so the partition is never without one.
        Writer(source, "next").open(b"z")
        slow.abort()
        until(
            lambda: (
                site.run("backup", "now", "-b", source.address, "--timeout", "1")
                and status(site, source)["complete_ms"] > before
            )
        )
        assert restored(site, "late") == ([b"a", b"b"], [2])
        admin.abort_transaction("next")
        site.now(source)
        assert site.run("backup", "verify", "-b", source.address)[0] == 0


def test_a_replaced_log_is_copied_again_although_the_copy_ends_in_a_gap(site):
    data = site.folder / "source/data"
    with site.source(**KAFKA) as source:
        make_topic(source.address, "t")
    shutil.copytree(data, site.folder / "saved")
    for values in ([b"a"], [b"b", b"c"]):
        shutil.rmtree(data)
        shutil.copytree(site.folder / "saved", data)
        with site.source(**KAFKA) as source, Admin(source.address) as admin:
            writer = Writer(source)
            for value in values:
                writer.commit(value, offsets=("billing", "t", 0))
            until(lambda admin=admin: not admin.list_transactions())
            site.now(source)
    assert restored(site, "target")[0] == [b"b", b"c"]
