"""A restore from a damaged backup gives back what is left, and names the rest."""

import errno
import json
import re

import pytest

from ringlog.archive.archive import Archive
from ringlog.archive.packs import checked_extent, decode_pack, encode_pack
from ringlog.archive.target import ImportRefused, Target
from ringlog.broker.backup import uploader
from ringlog.client import Admin, BatchProducer
from ringlog.storage.fs.object_folder import ObjectFolder
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import encode_batch
from tests.features.backup.conftest import contents, flip
from tests.features.backup.test_restore import work
from tests.features.backup.workloads import committed
from tests.features.transactions.raw import RawProducer
from tests.fixtures import gaps
from tests.fixtures.clients import consumer_of, fill, make_topic


def offsets(broker, topic="t"):
    return [record[1] for record in contents(broker, topic)[0]]


def three_rounds(site, source):
    """Back up the batches `a` to `i` of topic `t`, three in each pack, and return the packs."""
    make_topic(source.address, "t")
    for keys in ("abc", "def", "ghi"):
        gaps.write(source.address, keys)
        site.now(source)
    return site.packs()


def test_one_bad_batch_costs_only_its_records(site):
    with site.source() as source, Admin(source.address) as admin:
        packs = three_rounds(site, source)
        make_topic(source.address, "u", 2)
        work(source, 7)
        admin.add_user("reader")
        admin.allow("reader", "read", topic="t")
        site.now(source)
    flip(packs[1], b"[e]")
    with site.target() as target, Admin(target.address) as admin:
        assert "--skip-damaged" in site.restore(target, code=6)
        text = site.restore(target, "--skip-damaged", code=6)
        assert re.search(r"t-0 lacks the offsets 4 to 4, from between \S+Z and \S+Z", text)
        lost = []
        with consumer_of(target.address, on_lost=lost.append) as consumer:
            assert [one.offset for one in consumer.replay("t")] == [0, 1, 2, 3, 5, 6, 7, 8]
        assert [(one.from_offset, one.to_offset) for one in lost] == [(4, 5)]
        assert (offsets(target, "u"), committed(target.address, "g")) == ([0, 1], 7)
        assert [one.pattern for one in admin.list_acls("reader")] == ["t"]
        with BatchProducer(target.address) as producer:
            assert producer.send("t", b"new").result().offset == 9


def test_a_later_run_still_names_the_gaps_of_an_interrupted_one(site, monkeypatch):
    with site.source() as source:
        pack = three_rounds(site, source)[1]
    good = pack.read_bytes()
    pack.unlink()

    def interrupt(*_):
        raise ImportRefused("interrupted")

    with site.target() as target:
        with monkeypatch.context() as patch:
            patch.setattr(Target, "write_groups", interrupt)
            site.restore(target, "--skip-damaged", code=3)
        pack.write_bytes(good)
        assert "has left gaps in 't'" in site.restore(target, "--dry-run", code=6)
        for _ in range(2):
            assert "t-0 lacks the offsets 3 to 5" in site.restore(target, code=6)
        assert offsets(target) == [0, 1, 2, 6, 7, 8]


def test_damage_to_what_is_not_needed_costs_nothing(site):
    with site.source() as source, Admin(source.address) as admin:
        packs = three_rounds(site, source)
        admin.delete_records("t", 0, 4)
        site.now(source)
    packs[0].unlink()
    flip(packs[1], b"[d]")
    flip(packs[2], b"RLBK")
    with site.target() as target:
        assert "the object is corrupt" in site.restore(target)
        assert offsets(target) == [4, 5, 6, 7, 8]


def test_a_dry_run_notices_a_missing_object_without_reading_any(site, monkeypatch):
    with site.source() as source:
        pack = three_rounds(site, source)[2]
    monkeypatch.delattr(Archive, "pack")
    with site.target() as target, Admin(target.address) as admin:
        site.restore(target, "--dry-run")
        pack.unlink()
        assert f"{pack.name}: the object is missing" in site.restore(target, "--dry-run", code=6)
        assert admin.list_topics() == []


def test_a_bad_sector_is_damage_but_an_unmounted_store_is_not(site, monkeypatch):
    with site.source() as source:
        pack = three_rounds(site, source)[2]
    read, share = ObjectFolder.read, site.folder / "share"

    def fail(folder, key):
        if key.endswith(pack.name):
            if not share.exists():
                site.store.rename(share)
            raise OSError(errno.EIO, "Input/output error")
        return read(folder, key)

    monkeypatch.setattr(ObjectFolder, "read", fail)
    monkeypatch.setattr(ObjectFolder, "chunks", lambda *both: iter([fail(*both)]))
    with site.target() as target:
        assert "is mounted" in site.restore(target, "--skip-damaged", code=3)
        site.store.symlink_to(share)
        text = site.restore(target, "--skip-damaged", code=6)
        assert ("Input/output error" in text, "offsets 6 to 8" in text) == (True, True)


def test_what_is_left_of_a_tail_has_no_open_or_aborted_transaction(site):
    with site.source() as source, source.client() as client:
        make_topic(source.address, "t", 1)
        RawProducer(client, "slow").send(b"open")
        producer = RawProducer(client)
        producer.run(b"rotten")
        producer.run(b"aborted", commit=False)
        producer.run(b"committed")
        site.now(source)
    flip(next(one for one in site.packs() if b"rotten" in one.read_bytes()), b"rotten")
    with site.target() as target:
        assert "offsets 2 to 2" in site.restore(target, "--skip-damaged", code=6)
        assert [record[4] for record in contents(target)[0]] == [b"0", b"committed"]


def test_each_flip_and_each_truncation_of_a_pack_costs_only_the_batches_that_it_hits():
    inner = encode_batch([b"a value that looks like a batch"], base_offset=11)
    batches = [
        (partition, encode_batch([inner, b"x"], base_offset=offset, timestamps=5))
        for partition in (0, 1)
        for offset in (10, 12, 14)
    ]
    runs = [b"".join(one for owner, one in batches if owner == number) for number in (0, 1)]
    data = encode_pack("key", [(checked_extent(n, run)[0], run) for n, run in enumerate(runs)])
    first, size = data.index(runs[0]), len(batches[0][1])

    def left_of(damaged):
        pack = decode_pack("key", bytes(damaged))
        assert pack.damage is not None
        return [
            (extent.partition, run[at : at + header.size_bytes])
            for extent, run in pack.parts
            for at, header in iter_batches(run)
        ]

    for position in range(len(data)):
        hit, within = divmod(position - first, size)
        flipped = bytearray(data)
        flipped[position] ^= 1 << position % 8
        # The leader epoch, in bytes 12 to 15, is corrected.
        expected = [one for n, one in enumerate(batches) if n != hit or 12 <= within < 16]
        assert left_of(flipped) == expected, position
        assert left_of(data[:position]) == batches[: max(0, hit)], position
    assert left_of(data[: first + 12] + b"junk" + data[first + 16 :]) == batches
    assert decode_pack("another key", data).parts == []


def checkpoint_files(site, number):
    return sorted(site.store.glob(f"*/*/{number:012}"))


@pytest.mark.parametrize("damage", [lambda path: path.unlink(), lambda path: path.write_bytes(b"")])
def test_the_spare_copy_of_a_checkpoint_is_used(site, damage):
    with site.source() as source:
        three_rounds(site, source)
    newest = site.checkpoints()[-1].number
    damage(checkpoint_files(site, newest)[0])
    assert site.run("backup", "verify", "--from", site.url)[0] == 6
    with site.target() as target:
        site.restore(target)
        assert offsets(target) == list(range(9))
    with site.source() as source:
        assert site.now(source)["checkpoint"] > newest


def test_an_older_checkpoint_gives_exit_0_only_if_it_was_asked_for(site):
    with site.source() as source:
        three_rounds(site, source)
    newest = site.checkpoints()[-1].number
    for path in checkpoint_files(site, newest):
        path.write_bytes(b"")
    with site.target() as target, Admin(target.address) as admin:
        advice = re.search(r"--at \S+Z", site.restore(target, code=6))[0]
        assert admin.list_topics() == []
        for options in (("--skip-damaged",), ("--at", "now")):
            assert f"checkpoint {newest} is missing" in site.restore(target, *options, code=6)
            assert offsets(target) == list(range(6))
        site.restore(target, *advice.split())
    with site.source() as source:
        assert site.now(source)["checkpoint"] > newest


def test_a_deleted_topic_does_not_come_from_before_its_lost_last_checkpoint_in_silence(site):
    with site.source() as source, Admin(source.address) as admin:
        make_topic(source.address, "t", 1)
        make_topic(source.address, "kept", 1)
        site.now(source)
        fill(source.address, "t", 2)
        make_topic(source.address, "brief", 1)
        last = site.now(source)
        for name in ("t", "brief"):
            admin.delete_topic(name)
        site.now(source)
    for path in checkpoint_files(site, last["checkpoint"]):
        path.unlink()
    with site.target() as target, Admin(target.address) as admin:
        for pattern in ("t", "brief", "kept|b.*", "[kb].*"):
            assert "missing or corrupt" in site.restore(target, "--topics", pattern, code=6)
        assert admin.list_topics() == []
        site.restore(target, "--topics", "kept")
        site.restore(target, "--topics", "t", "--at", last["time_ms"], code=6)
        site.restore(target, "--topics", "t", "--skip-damaged", code=6)
        assert offsets(target) == [0]


def test_verify_lists_the_missing_ranges(site, monkeypatch):
    monkeypatch.setattr(uploader, "SPAN_PACKS", 1)
    with site.source() as source:
        three_rounds(site, source)[0].unlink()
    code, text = site.run("backup", "verify", "--from", site.url, "--json")
    missing = {"topic": "t", "partition": 0, "begin": 0, "end": 3, "times": None}
    assert (code, json.loads(text)["missing"]) == (6, [missing])
