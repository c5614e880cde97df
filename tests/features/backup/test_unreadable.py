"""Downloads that break off: a slow link, an outage, or a corrupt object."""

import io
import random

import pytest

from ringlog.archive.archive import StoreFailed
from ringlog.archive.selection import find_archive
from ringlog.broker.backup import uploader
from ringlog.client import Admin, BatchProducer
from ringlog.tools.bench.bucket import KEYS, Bucket
from tests.features.backup.conftest import contents, flip
from tests.fixtures import gaps
from tests.fixtures.seaweedfs import s3_bucket


def send(source, mark, count=4, size=10_000):
    rng = random.Random(mark)
    with Admin(source.address) as admin, BatchProducer(source.address) as producer:
        admin.create_topic("t", 2, exist_ok=True)
        for number in range(count):
            value = b"[%s%d]" % (mark, number) + rng.randbytes(size)
            producer.send("t", value, partition=number % 2).result()


@pytest.fixture
def break_off(site, monkeypatch):
    """Make a backup, and return a function that shortens the server's answers for some paths."""
    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("ringlog.archive.stores._RETRIES", 0)
    with Bucket(site.store) as bucket:
        site.url = bucket.url
        with site.source() as source:
            send(source, b"a")
            site.now(source)
            site.expected = contents(source)

        def install(is_affected, size_bytes):
            class Handler(bucket.RequestHandlerClass):
                def do_GET(self):  # noqa: N802 inherited
                    socket, self.wfile = self.wfile, io.BytesIO()
                    super().do_GET()
                    head, blank, body = self.wfile.getvalue().partition(b"\r\n\r\n")
                    is_cut = "?" not in self.path and is_affected(self.path)
                    socket.write(head + blank + (body[:size_bytes] if is_cut else body))

            bucket.RequestHandlerClass = Handler

        yield install


@pytest.mark.parametrize(("part", "size_bytes", "code"), [("/", 3_000, 0), ("/checkpoints/", 0, 6)])
def test_a_slow_link_or_one_unreadable_copy_costs_nothing(site, break_off, part, size_bytes, code):
    break_off(lambda path: part in path, size_bytes)
    assert site.run("backup", "verify", "--from", site.url)[0] == code
    with site.target() as target:
        site.restore(target)
        assert contents(target) == site.expected


def test_an_unreadable_pack_can_be_skipped(site, break_off):
    break_off(lambda path: "/topics/" in path, 0)
    with site.target() as target:
        assert "although others can" in site.restore(target, code=6)
        assert "t-1 lacks the offsets 0 to 1" in site.restore(target, "--skip-damaged", code=6)


def test_no_object_is_damaged_while_none_can_be_read(site, break_off):
    archive = find_archive(site.url, None)
    key = archive.checkpoint_key(max(archive.ascending()))
    break_off(lambda _path: True, 0)
    with pytest.raises(StoreFailed):
        archive.check(key)


def test_an_outage_leaves_no_gap(site, break_off):
    paths = []
    is_over = False

    def is_down(path):
        paths.append(path)
        return not is_over and any("/topics/" in one for one in paths)

    break_off(is_down, 0)
    with site.target() as target:
        assert "although others can" not in site.restore(target, "--skip-damaged", code=3)
        is_over = True
        site.restore(target)
        assert contents(target) == site.expected


@pytest.mark.parametrize(("mark", "start"), [(b"a", 0), (b"b", 0), (b"b", 3), (b"c", 0)])
def test_only_the_damaged_span_is_copied_again(site, monkeypatch, mark, start):
    monkeypatch.setattr(uploader, "SPAN_PACKS", 1)
    with site.source() as source, site.target() as target, Admin(source.address) as admin:
        site.now(source)
        for each in (b"a", b"b", b"c"):
            send(source, each)
            site.now(source)
        before = site.packs()
        (damaged,) = (one for one in before if b"[%s3]" % mark in one.read_bytes())
        flip(damaged, b"[%s3]" % mark)
        admin.delete_records("t", 0, start)
        assert site.run("backup", "verify", "-b", source.address)[0] == 6
        site.now(source)
        (new,) = set(site.packs()) - set(before)
        assert new.stat().st_size < damaged.stat().st_size + 1_000
        send(source, b"d")
        site.now(source)
        site.restore(target)
        assert contents(target) == contents(source)


def test_a_span_that_was_compacted_since_is_not_mixed_with_older_ones(site, monkeypatch):
    monkeypatch.setattr(uploader, "SPAN_PACKS", 1)
    with site.source() as source, site.target() as target:
        gaps.create(source.address, ["ab"])
        site.now(source)
        gaps.write(source.address, ["ac"])
        site.now(source)
        gaps.compact(source.address)
        site.packs()[-1].unlink()
        assert site.run("backup", "verify", "-b", source.address)[0] == 6
        site.now(source)
        site.restore(target)
        assert contents(target) == contents(source)


@pytest.mark.peers
def test_a_bit_that_flips_on_the_disk_of_a_real_server(site, tmp_path, monkeypatch):
    with (
        s3_bucket(tmp_path / "s3", monkeypatch) as site.url,
        site.source(backup_check_bytes_per_second=0) as source,
    ):
        for mark in (b"first", b"rotten", b"last"):
            send(source, mark)
            site.now(source)
        for volume in (tmp_path / "s3").glob("*.dat"):
            if b"[rotten1]" in volume.read_bytes():
                flip(volume, b"[rotten1]")
        with site.target("damaged") as target:
            assert "although others can" in site.restore(target, "--skip-damaged", code=6)
            assert len(contents(target)[0]) >= 8
        assert site.run("backup", "verify", "-b", source.address)[0] == 6
        site.now(source)
        with site.target("healed") as target:
            site.restore(target)
            assert contents(target) == contents(source)
