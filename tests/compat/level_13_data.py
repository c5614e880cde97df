"""Write and check what release 0.13.0 can store beyond `sample_data`. Do not change the sample.

To write the archive, copy this folder into a checkout of the release, and run there:

    python -m tests.compat.level_13_data data_0_13_0.tar.xz
"""

import sys
import tarfile
import tempfile
import time
from pathlib import Path
from unittest import mock

from ringlog.broker.groups.log import GroupLog
from ringlog.client import Admin, Consumer
from tests.compat import sample_data
from tests.compat.level_4_data import KEPT
from tests.compat.level_8_data import without_owner
from tests.compat.level_12_data import TIME_MS, send, work_off
from tests.features.backup.workloads import values
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""

PAUSED = ("in-snapshot", "in-commands")
"""Two paused stages. The group log has the first in a snapshot, and the second only as commands."""


def outputs(admin):
    return {group.group_id: group.outputs for group in admin.list_groups()}


def double(address, group_id):
    work_off(address, group_id, lambda one: one.value * 2, output=f"{group_id}-out")


def write_paused_stage(admin, address, group_id):
    admin.create_topic(f"{group_id}-out", partitions=1, config=KEPT)
    double(address, group_id)
    until(lambda: outputs(admin)[group_id])
    admin.pause_group(group_id, reason="wrong prices")


def write_backfill(admin, address):
    """Leave a log that was emptied, and then got records that are older than the deleted ones."""
    admin.create_topic("backfill", partitions=1, config=KEPT)
    send(address, "backfill", [10**10])
    admin.delete_records("backfill", 0, 1)
    send(address, "backfill", range(3))


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    new = folder / "new"
    with (
        mock.patch.object(GroupLog, "_is_snapshot_due", lambda log, _now_ms: log._commands > 0),
        InProcessBroker(new) as broker,
        Admin(broker.address) as admin,
    ):
        admin.create_topic("numbers", partitions=1, config=KEPT)
        send(broker.address, "numbers", [0])
        time.sleep(3)  # so that the two records have different samples of their arrival
        send(broker.address, "numbers", [1])
        write_paused_stage(admin, broker.address, PAUSED[0])
    with InProcessBroker(new) as broker, Admin(broker.address) as admin:
        write_paused_stage(admin, broker.address, PAUSED[1])
        admin.reset_group("resumed", "numbers", "earliest", create=True)
        admin.pause_group("resumed")
        admin.resume_group("resumed")
        write_backfill(admin, broker.address)


def check(folder, **settings):
    """Assert that the pauses, the outputs, the arrival times and the backfill are kept."""
    with (
        InProcessBroker(folder / "new", **settings) as broker,
        Admin(broker.address) as admin,
        Consumer(bootstrap_servers=broker.address) as reader,
    ):
        numbers = admin.describe_topic("numbers")
        second, first = (admin.count_records(numbers, {0: (start, 2)})[0] for start in (1, 0))
        assert first.waited_ms - second.waited_ms >= 2000

        backfill = reader.replay("backfill", TIME_MS, TIME_MS + 10)
        assert [one.value for one in backfill] == [b"0", b"1", b"2"]

        assert admin.describe_group("resumed").pause is None
        send(broker.address, "numbers", [2])
        for group_id in PAUSED:
            assert admin.describe_group(group_id).pause.reason == "wrong prices"
            assert outputs(admin)[group_id] == (f"{group_id}-out",)
            admin.resume_group(group_id)
            double(broker.address, group_id)
            assert values(broker.address, f"{group_id}-out") == [b"00", b"11", b"22"]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=without_owner)
