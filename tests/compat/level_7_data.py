"""Write and check what release 0.7.0 can store beyond `sample_data`. Do not change the sample.

Its backup pages have an archive of their own. To write this one, copy this folder into a checkout
of the release, and run there:

    python -m tests.compat.level_7_data data_0_7_0.tar.xz
"""

import gzip
import sys
import tarfile
import tempfile
from pathlib import Path

from ringlog.client import Admin
from ringlog.tools.cli import main
from tests.compat import sample_data
from tests.compat.level_4_data import KEPT
from tests.features.backup.workloads import values
from tests.fixtures.broker import InProcessBroker

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""


def import_logs(folder, address, *options):
    words = ["produce", "lines", str(folder / "logs"), "--job", "nightly", *options]
    assert main([*words, "-b", address]) == 0


def write_job(folder):
    """Leave the positions of a compressed archive, and of a new log whose last row waits."""
    log = folder / "logs/app.log"
    log.parent.mkdir(parents=True)
    with InProcessBroker(folder) as broker, Admin(broker.address) as admin:
        admin.create_topic("lines", partitions=1, config=KEPT)
        log.write_text("a\n")
        import_logs(folder, broker.address)
        log.with_name("app.log.1.gz").write_bytes(gzip.compress(b"a\nb\n"))
        log.unlink()
        log.write_text("c\nunfini")
        import_logs(folder, broker.address)


def write_renamed_copy(folder):
    """Leave the sample as `restore --suffix` copies it, with its dead letters."""
    with tempfile.TemporaryDirectory() as lost:
        url = Path(lost, "store").as_uri()
        with (
            InProcessBroker(Path(lost), object_store=url) as source,
            InProcessBroker(folder) as target,
        ):
            sample_data.write(source.address)
            assert main(["backup", "now", "-b", source.address]) == 0
            assert main(["restore", "--from", url, "--target", target.address, "--suffix=-2"]) == 0


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    write_job(folder / "jobs")
    write_renamed_copy(folder / "copy")


def check(folder, **settings):
    """Assert that the job continues, and that the copied dead letters still name their original."""
    with InProcessBroker(folder / "jobs", **settings) as broker:
        (folder / "jobs/logs/app.log").write_text("c\nunfinished\n")
        import_logs(folder / "jobs", broker.address, "--files-are=logs")
        assert values(broker.address, "lines") == [b"a", b"b", b"c", b"unfinished"]
    with InProcessBroker(folder / "copy", **settings) as broker, Admin(broker.address) as admin:
        copy = admin.describe_topic("orders.billing.dlq-2")
        assert "orders" in copy.config["import.dead_letters"]
        assert len(values(broker.address, copy.name)) == 1


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=lambda one: one.replace(uname="", gname="", deep=False))
