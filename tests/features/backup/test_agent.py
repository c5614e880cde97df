"""How the broker keeps its backup right when the log, the store or the settings are not."""

import re
import shutil

import pytest

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.formats import Checkpoint
from ringlog.archive.stores import open_store
from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.client import Admin
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.backup.conftest import contents
from tests.features.backup.test_restore import work
from tests.features.metrics.scraping import get
from tests.fixtures import gaps
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.seaweedfs import KEYS
from tests.fixtures.waiting import until


@pytest.mark.parametrize(
    "url",
    [
        *("/backup", "file://backup", "file:///a?b=c", "file:///a%00", "s3://", "gs://bucket"),
        *(
            "s3://key:hunter2@bucket",
            "s3://b?endpoint=http://key:hunter2@host",
            "s3://b?key=hunter2",
        ),
        *(
            "s3://b?endpoint=host",
            "s3://b?credentials=hunter2",
            "s3://b/a//c",
            "s3://[b",
            " s3://b",
        ),
    ],
)
def test_a_bad_url_is_refused_without_being_repeated(url):
    with pytest.raises(ConfigError, match="object_store is invalid") as found:
        BrokerConfig(object_store=url)
    assert "hunter2" not in str(found.value)


def test_a_bucket_needs_keys(monkeypatch):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    with pytest.raises(ConfigError, match="there are no keys"):
        open_store("s3://bucket?endpoint=http://127.0.0.1:1")


def test_only_one_controller_gets_a_checkpoint_number(site):
    archive = Archive(open_store(site.url), "cluster")
    for number in (1, 2, 2):
        archive.add_checkpoint(Checkpoint(number))
    with pytest.raises(StoreFailed, match="another broker"):
        archive.add_checkpoint(Checkpoint(2, time_ms=5))


def test_a_broker_without_a_store_says_so(site, broker):
    code, text = site.run("backup", "now", "-b", broker.address)
    assert (code, "object_store" in text) == (3, True)


def test_producers_do_not_wait_for_a_broken_store(site):
    site.store.write_text("not a directory")
    with site.source(metrics_listen="127.0.0.1:0") as source, site.target() as target:
        make_topic(source.address, "t", 3)
        until(lambda: "Not a directory" in site.run("backup", "status", "-b", source.address)[1])
        assert site.run("backup", "now", "-b", source.address, "--timeout", "0")[0] == 1
        metrics = str(source.server.metrics_endpoint)
        assert "ringlog_backup_interval_seconds 300" in get(metrics, "/metrics")[1]
        assert "\nringlog_backup_age_seconds" not in get(metrics, "/metrics")[1]
        assert "ringlog backup status" in site.run("doctor", "-b", source.address)[1]
        site.store.unlink()
        site.now(source)
        assert "backup" not in site.run("cluster", "status", "-b", source.address)[1]
        assert "\nringlog_backup_age_seconds" in get(metrics, "/metrics")[1]
        shutil.rmtree(site.store)
        assert site.run("backup", "now", "-b", source.address)[0] == 3
        assert "\nringlog_backup_age_seconds" not in get(metrics, "/metrics")[1]
        assert site.run("backup", "reset", "-b", source.address)[0] == 0
        site.restore(target)
        assert contents(target) == contents(source)


@pytest.mark.parametrize("rewritten", [["c"], ["c", "d", "e"], ["cde"]])
def test_a_log_that_went_back_is_copied_again(site, rewritten):
    data, earlier = site.folder / "source" / "data", site.folder / "earlier"
    with site.source() as source:
        make_topic(source.address, "t", 1)
    shutil.copytree(data, earlier)
    with site.source() as source:
        gaps.write(source.address, ["a", "b"])
        lost, first = contents(source), site.now(source)
    shutil.copy(data / "backup.json", earlier)  # only the log goes back
    shutil.rmtree(data)
    earlier.rename(data)
    with type(source)(site.folder / "source") as source:
        gaps.write(source.address, rewritten)
    with site.source() as source, site.target() as target, site.target("other") as other:
        site.now(source)
        site.restore(target)
        site.restore(other, "--at", first["time_ms"])
        assert (contents(target), contents(other)) == (contents(source), lost)


def test_a_damaged_topic_keeps_its_copy_and_its_groups_while_the_others_go_on(site):
    with site.source() as source, Admin(source.address) as admin:
        make_topic(source.address, "other")
        make_topic(source.address, "t", 2)
        work(source, 2)
        before = contents(source)
        site.now(source)
    with type(source)(site.folder / "source") as source, Admin(source.address) as admin:
        gaps.write(source.address, ["?", "x"])
        work(source, 2)
        fill(source.address, "other", 5)
    (log,) = (site.folder / "source" / "data" / "t-0").glob("*.log")
    log.write_bytes(log.read_bytes().replace(b"[?]", b"[!]"))
    with site.source() as source, site.target() as target, Admin(target.address) as admin:
        until(lambda: "problem: topic 't'" in site.run("backup", "status", "-b", source.address)[1])
        assert site.run("backup", "verify", "--from", site.url)[0] == 1
        assert "a part of it is older" in site.restore(target, code=1)
        assert (contents(target), contents(target, "other")) == (before, contents(source, "other"))
        assert admin.describe_group("g").partitions[0].committed == 2


def test_deleted_records_leave_the_store_and_a_lost_object_is_replaced(site):
    with site.source(backup_retention_ms=1_000) as source, Admin(source.address) as admin:
        for name in ("t", "gone", "trimmed"):
            make_topic(source.address, name, 2)
        site.now(source)
        assert len(site.packs()) == 3
        admin.delete_topic("gone")
        admin.delete_records("trimmed", 0, 2)
        until(lambda: site.now(source) and len(site.packs()) == 1)
        site.packs()[0].unlink()
        until(lambda: site.now(source) and site.packs())
        with site.target() as target:
            site.now(source)
            site.restore(target)
            assert contents(target) == contents(source)
            assert contents(target, "trimmed") == ([], [(2, 2)])


def test_an_unreachable_bucket_gives_the_same_error_each_time(monkeypatch):
    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(OSError, match="error sending request") as found:
        open_store(f"s3://bucket?endpoint=http://{HOST}:{free_port()}").folders()
    assert not re.search(r" in \d", str(found.value))
