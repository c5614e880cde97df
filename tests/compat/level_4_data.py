"""Write and check what release 0.4.0 can store beyond `sample_data`. Do not change the sample.

To write the archive, copy this folder into a checkout of the release, correct the imports of the
modules that have moved since, and run there:

    python -m tests.compat.level_4_data data_0_4_0.tar.xz
"""

import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import kombu

import ringlog.celery  # noqa: F401 registers the transport
from ringlog.archive.selection import find_archive
from ringlog.client import Admin, BatchProducer
from ringlog.tools.cli import main
from tests.compat import sample_data
from tests.faults.journal import test_real_files as journal_files
from tests.features.backup.workloads import values
from tests.features.kafka import share
from tests.features.kafka.wire import KafkaBroker
from tests.features.transactions.raw import RawProducer
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""
KEPT = {"retention.ms": "-1"}
MEDIA = kombu.Exchange("media", "topic")


def write_journal(folder):
    """Leave the files of a crashed broker, whose newest records are only in the journal."""
    journal_files.copy_while_running(folder)
    shutil.rmtree(folder / "running")


def check_journal(folder):
    assert journal_files.VALUES[-1] in (folder / "data" / "journal").read_bytes()
    assert journal_files.served(folder) == journal_files.VALUES


def write_share_group(folder):
    """Leave a member that holds offset 1 for the second time."""
    with KafkaBroker(folder) as broker, broker.wire() as wire:
        broker.create_topic("t", config=KEPT)
        member = share.leave_one_unfinished(wire)
        assert not member.ack(1, kind=share.RELEASE)
        assert member.take(1) == [(1, 2)]


def check_share_group(folder, settings):
    with (
        KafkaBroker(folder, **settings) as broker,
        broker.wire() as wire,
        Admin(broker.address) as admin,
    ):
        (stored,) = admin.describe_group("g").members
        assert share.offset_reset(wire) == "earliest"
        member = share.ShareMember(wire)
        member.member_id = stored.member_id
        assert member.fetch() == []
        assert not member.ack(1, kind=share.RELEASE)
        assert member.take(1) == [(1, 3)]


def publish_video(link, name, **options):
    link.Producer().publish(name, "video.new", exchange=MEDIA, headers={"task": "cut"}, **options)


def write_bindings(folder):
    with InProcessBroker(folder) as broker, Admin(broker.address) as admin:
        with kombu.Connection(f"ringlog://{broker.address}") as link:
            kombu.Queue("videos", MEDIA, "video.#")(link).declare()
            publish_video(link, "stored", priority=9)
        for name in admin.list_topics():
            admin.alter_topic(name, KEPT)


def check_bindings(folder, settings):
    with (
        InProcessBroker(folder, **settings) as broker,
        kombu.Connection(f"ringlog://{broker.address}") as link,
    ):
        publish_video(link, "routed")  # only the stored binding leads to the queue
        with link.SimpleQueue("videos") as queue:
            tasks = [queue.get(timeout=WAIT_TIMEOUT_S) for _ in range(2)]
            for task in tasks:
                task.ack()
        assert {task.payload for task in tasks} == {"stored", "routed"}


def write_backup(folder):
    """Leave a plain checkpoint, and one with records behind an open transaction."""
    with (
        InProcessBroker(folder, object_store=(folder / "store").as_uri()) as broker,
        Admin(broker.address) as admin,
        broker.client() as client,
    ):
        admin.create_topic("t", partitions=1, config=KEPT)
        with BatchProducer(broker.address) as producer:
            producer.send("t", b"plain")
        assert main(["backup", "now", "-b", broker.address]) == 0
        RawProducer(client, "slow").send(b"open")
        producer = RawProducer(client)
        producer.run(b"aborted", commit=False)
        producer.run(b"committed")
        assert main(["backup", "now", "-b", broker.address]) == 0


def check_backup(folder, settings):
    url = (folder / "store").as_uri()
    archive = find_archive(url, None)
    *_, earlier, last = archive.ascending()
    for number, expected in ((earlier, [b"plain"]), (last, [b"plain", b"committed"])):
        at = str(archive.checkpoint(number).time_ms)
        with InProcessBroker(folder / f"restored-{number}") as target:
            assert main(["restore", "--from", url, "--target", target.address, "--at", at]) == 0
            assert values(target.address, "t") == expected
    with InProcessBroker(folder, object_store=url, **settings) as source:
        assert main(["backup", "now", "-b", source.address]) == 0
    assert max(archive.ascending()) > last


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    write_journal(folder / "crashed")
    write_share_group(folder / "share-group")
    write_bindings(folder / "celery")
    write_backup(folder / "backup")


def check(folder, **settings):
    """Assert that the journal, share group, bindings and checkpoints are whole, and work."""
    check_journal(folder / "crashed")
    check_share_group(folder / "share-group", settings)
    check_bindings(folder / "celery", settings)
    check_backup(folder / "backup", settings)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=lambda one: one.replace(uname="", gname="", deep=False))
