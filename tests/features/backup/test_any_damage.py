"""Whichever object is missing, corrupt or unreadable, a restore is whole or names what it lacks."""

import json
import random
import shutil

import pytest

from ringlog.archive.packs import decode_pack
from ringlog.archive.selection import find_archive
from ringlog.archive.stores import open_store
from ringlog.broker.backup import uploader
from ringlog.client import Admin, BatchProducer
from ringlog.storage.fs.object_folder import ObjectFolder
from ringlog.tools.cli import main
from tests.features.backup.conftest import contents
from tests.features.backup.test_restore import work
from tests.features.backup.workloads import ask, committed
from tests.features.transactions.raw import RawProducer
from tests.fixtures import gaps
from tests.fixtures.clients import make_topic
from tests.fixtures.seaweedfs import s3_bucket
from tests.fixtures.seeds import seeds
from tests.fixtures.waiting import until

TOPICS = ("t", "wide", "compacted")
ROTTEN = b"<the server breaks off here>"


@pytest.fixture(autouse=True)
def server_with_checksums(monkeypatch):
    read = ObjectFolder.read

    def chunks(folder, key):
        data, is_rotten, _ = bytes(read(folder, key)).partition(ROTTEN)
        yield data
        if is_rotten:
            raise OSError("the connection was closed")

    monkeypatch.setattr(ObjectFolder, "chunks", chunks)
    monkeypatch.setattr(ObjectFolder, "read", lambda *both: b"".join(chunks(*both)))


def back_up(site, source, rng):
    """Back up topics with gaps, deleted records and a tail, and return what they should hold."""
    with Admin(source.address) as admin, source.client() as client:
        make_topic(source.address, "t", 3)
        work(source, 2)
        admin.create_topic("wide", 3)
        admin.add_user("reader")
        gaps.create(source.address, topic="compacted")
        gaps.compact(source.address, "compacted")
        for _ in range(3):
            with BatchProducer(source.address, compression=rng.choice([None, "gzip"])) as one:
                for _ in range(rng.randrange(3, 9)):
                    for _ in range(rng.randrange(1, 5)):
                        value = rng.randbytes(rng.randrange(400))
                        one.send("wide", value, partition=rng.randrange(3))
                    one.flush()
            site.now(source)
        admin.delete_records("wide", 0, rng.randint(0, contents(source, "wide")[1][0][1]))
        slow = RawProducer(client, "slow")
        slow.send(b"open")
        RawProducer(client).run(b"committed")
        site.now(source)
        slow.end(commit=False)
        return {name: contents(source, name) for name in TOPICS}


def damage(store, key, rng):
    data = bytearray(store.read(key))
    store.delete([key])
    how = rng.choice(["delete", "truncate", "flip", "unreadable"]) if data else "delete"
    if how == "truncate":
        store.create(key, bytes(data[: rng.randrange(len(data))]))
    elif how == "unreadable":
        store.create(key, bytes(data[: rng.randrange(len(data))]) + ROTTEN)
    elif how == "flip":
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        store.create(key, bytes(data))


def harm(site, rng):
    """Damage up to three objects, but only one copy of the newest checkpoint.

    Returns the topic, partition and offset of everything that the damaged packs held.
    """
    archive, store = find_archive(site.url, None), open_store(site.url)
    newest = max(archive.ascending())
    spared = rng.choice([archive.checkpoint_key, archive.spare_key])(newest)
    keys = [key for key in store.under(archive.cluster_id) if key != spared]
    needed = [key for key in keys if "/topics/" in key or key.endswith(f"/{newest:012}")]
    names = {one.topic_uuid.hex(): one.name for one in archive.checkpoint(newest).topics}
    touched = set()
    for key in sorted({rng.choice(keys), *rng.sample(needed, rng.randint(1, 2))}):
        if "/topics/" in key:
            name = names[key.split("/")[2]]
            for one, _ in decode_pack(key, store.read(key)).parts:
                touched |= {(name, one.partition, at) for at in range(one.begin, one.end)}
        damage(store, key, rng)
    return touched


def check_restore(site, capfd, expected, name):
    verified = site.run("backup", "verify", "--from", site.url, "--json")[1]
    with site.target(name) as target, Admin(target.address) as admin:
        words = ["restore", "--from", site.url, "--target", target.address, "--json"]
        words += ["--offset-gap", "0"]
        strict = main(words)
        capfd.readouterr()
        code = main([*words, "--skip-damaged"])
        out, err = capfd.readouterr()
        assert out, err
        missing = json.loads(out)["missing"]
        assert strict == code == (6 if missing else 0)
        assert json.dumps(missing) in verified
        lacking = {
            (one["topic"], one["partition"], offset)
            for one in missing
            for offset in range(one["begin"], one["end"])
        }
        for topic, (records, bounds) in expected.items():
            found, found_bounds = contents(target, topic)
            assert found == [one for one in records if (topic, *one[:2]) not in lacking]
            assert topic == "t" or found_bounds == bounds  # the abort came after the backup
        assert committed(target.address, "g") == 2
        assert [one.name for one in admin.list_users()] == ["reader"]
    return lacking


@seeds(0)
def test_a_restore_is_whole_or_names_exactly_what_is_missing(site, capfd, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(uploader, "FETCH_BYTES", rng.choice([100, 100_000]))
    monkeypatch.setattr(uploader, "PACK_BYTES", rng.choice([2_000, 100_000]))
    monkeypatch.setattr(uploader, "SPAN_PACKS", rng.choice([2, 64]))
    with site.source() as source:
        expected = back_up(site, source, rng)
    intact = site.store.rename(site.folder / "intact")
    for number in range(4):
        shutil.copytree(intact, site.store)
        touched = harm(site, rng)
        assert check_restore(site, capfd, expected, f"target-{number}") <= touched
        shutil.rmtree(site.store)


@pytest.mark.peers
@pytest.mark.timeout(600)
def test_a_drill_on_a_real_s3_server(site, capfd, tmp_path, monkeypatch):
    """The cluster heals damage while it runs. Later damage costs only what it touches."""
    rng = random.Random(0)
    with s3_bucket(tmp_path / "s3", monkeypatch) as site.url:
        store = open_store(site.url)
        settings = {"backup_retention_ms": 70_000, "backup_check_bytes_per_second": 1 << 30}
        with site.source(**settings) as source, Admin(source.address) as admin:
            expected = back_up(site, source, rng)
            archive = find_archive(site.url, None)
            wide = admin.describe_topic("wide").topic_uuid
            key = next(archive.packs(topic_uuid=wide)).key
            data = bytes(store.read(key))
            store.delete([key])
            store.create(key, data[:-200] + bytes(200))
            until(lambda: any(key in note for note in ask(source.address).notes), timeout_s=120)
            assert site.run("backup", "verify", "-b", source.address)[0] == 0
        assert check_restore(site, capfd, expected, "healed") == set()
        harm(site, rng)
        store.delete([list(archive.packs(topic_uuid=wide))[-1].key])
        with site.target("dry") as target:
            assert "the object is missing" in site.restore(target, "--dry-run", code=6)
        assert check_restore(site, capfd, expected, "damaged")
        other = site.url.replace("//backups/", "//another/")
        assert "bucket does not exist" in site.run("backup", "list", "--from", other)[1]
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        assert "does not accept the keys" in site.run("backup", "list", "--from", site.url)[1]
