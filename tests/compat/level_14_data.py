"""Write and check what release 0.14.0 can store beyond `sample_data`. Do not change the sample.

To write the archive, copy this folder into a checkout of the release, and run there:

    python -m tests.compat.level_14_data data_0_14_0.tar.xz
"""

import sys
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

import pytest

from ringlog.broker.groups.log import GroupLog
from ringlog.client import Admin, RinglogError
from tests.compat import sample_data
from tests.compat.level_4_data import KEPT
from tests.compat.level_8_data import without_owner
from tests.compat.level_12_data import send
from tests.compat.level_13_data import double, outputs
from tests.features.backup.workloads import values
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""

REWOUND = ("in-snapshot", "in-commands")
"""Two stages with a rate. The group log has the first in a snapshot, and the second as commands."""


def write_rewound_stage(admin, address, group_id):
    """Leave a stage that was rewound after a reader had finished its two outputs."""
    admin.create_topic(f"{group_id}-out", partitions=1, config=KEPT)
    double(address, group_id)
    until(lambda: outputs(admin)[group_id])
    admin.reset_group(f"{group_id}-reader", f"{group_id}-out", "latest", create=True)
    admin.reset_group(group_id, "numbers", "earliest", allow_repeats=True)
    admin.alter_group(group_id, rate="600/min")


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
        send(broker.address, "numbers", [0, 1])
        write_rewound_stage(admin, broker.address, REWOUND[0])
    with InProcessBroker(new) as broker, Admin(broker.address) as admin:
        write_rewound_stage(admin, broker.address, REWOUND[1])


def check(folder, **settings):
    """Assert that the rates are kept, and the offsets at which the repeated outputs begin."""
    with InProcessBroker(folder / "new", **settings) as broker, Admin(broker.address) as admin:
        for group_id in REWOUND:
            assert admin.describe_group(group_id).settings["rate"] == "600/min"
            double(broker.address, group_id)
            reader, topic = f"{group_id}-reader", f"{group_id}-out"
            with pytest.raises(RinglogError, match="allow_repeats"):
                admin.reset_group(reader, topic, "earliest")
            assert values(broker.address, topic) == [b"00", b"11"] * 2


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=without_owner)
