"""Write and check what release 0.5.0 can store beyond `sample_data`. Do not change the sample.

To write the archive, copy this folder into a checkout of the release, correct the imports of the
modules that have moved since, and run there:

    python -m tests.compat.level_5_data data_0_5_0.tar.xz
"""

import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.cli import main
from tests.compat import level_4_data, sample_data
from tests.compat.level_4_data import KEPT
from tests.features.backup.workloads import values
from tests.fixtures.broker import InProcessBroker

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""
ORDERS = [b"pending", b"discarded", b"wrong", b"also pending"]


def write_replaced_journal(folder):
    """Leave a journal that was rewritten to hold only the records of a missing partition."""
    level_4_data.write_journal(folder)
    aside = (folder / "data" / "t-0").rename(folder / "aside")
    assert main(["log", "verify", str(folder / "data"), "--repair"]) == 6
    aside.rename(folder / "data" / "t-0")


def write_discards(folder):
    """Leave a discarded and a corrected dead letter, also in a checkpoint with a spare."""
    with (
        InProcessBroker(folder, object_store=(folder / "store").as_uri()) as broker,
        Admin(broker.address) as admin,
    ):
        admin.create_topic("t", partitions=1, config=KEPT)
        with BatchProducer(broker.address) as producer:
            for value in ORDERS:
                producer.send("t", value)
        with Consumer("t", bootstrap_servers=broker.address, group_id="g") as consumer:
            consumer.run(consumer.reject, until_end=True)
        admin.alter_topic("t.g.dlq", KEPT)
        admin.discard_dead_letters("t", "g", match=lambda one: one.record.value == b"discarded")
        admin.resend_dead_letter("t", "g", 0, ORDERS.index(b"wrong"), b"corrected")
        assert main(["backup", "now", "-b", broker.address]) == 0


def check_discards(address):
    with Admin(address) as admin:
        assert [one.record.value for one in admin.list_dead_letters("t", "g")] == ORDERS
        assert admin.redrive("t", "g", only_this_group=False).redriven == 2
    assert values(address, "t") == [*ORDERS, b"corrected", b"pending", b"also pending"]


def check_spares(folder, settings):
    (first_copies,) = (folder / "store").glob("*/checkpoints")
    shutil.rmtree(first_copies)
    url = (folder / "store").as_uri()
    with InProcessBroker(folder / "restored", **settings) as target:
        assert main(["restore", "--from", url, "--target", target.address]) == 0
        check_discards(target.address)


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    level_4_data.write_journal(folder / "crashed")
    write_replaced_journal(folder / "replaced")
    write_discards(folder / "discards")


def check(folder, **settings):
    """Assert that both journals, the discards and the spare checkpoints are whole, and work."""
    level_4_data.check_journal(folder / "crashed")
    level_4_data.check_journal(folder / "replaced")
    with InProcessBroker(folder / "discards", **settings) as broker:
        check_discards(broker.address)
    check_spares(folder / "discards", settings)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=lambda one: one.replace(uname="", gname="", deep=False))
