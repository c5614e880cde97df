"""Two stored states that the current code opens, but no longer creates. Never replace them.

To write the archives, copy this folder into a checkout of release 0.11.0, and run there:

    python -m tests.compat.earlier_states
"""

import os
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

from ringlog.archive.restore import Restore
from ringlog.archive.target import ImportRefused, Target
from ringlog.client import Admin, Consumer
from ringlog.tools.cli import main
from tests.compat.level_8_data import without_owner
from tests.features.security.test_acls import dead_letter
from tests.features.tiering.conftest import TIERED
from tests.fixtures import clients
from tests.fixtures.secured import SecuredBroker

DELETED_SOURCE = Path(__file__).with_name("data_deleted_source_1.tar.xz")
"""A dead-letter topic whose source was deleted at feature level 1, which leaves no record of it."""

HALF_RESTORED = Path(__file__).with_name("data_half_restored_7.tar.xz")
"""A backup, and the target of a restore that stopped after its first stage, as 0.7.0 leaves it.

`orders` is open, the tiered topic `t` is not, and two rights on `t` and its group are held back.
"""


def write_deleted_source(folder):
    with SecuredBroker(folder) as broker, broker.admin() as admin:
        admin.create_topic("orders")
        dead_letter(broker, broker.admin_key, "orders", "billing")
        admin.alter_topic("orders.billing.dlq", {"retention.ms": -1})
        admin.delete_topic("orders")
        assert admin.cluster_status().feature_level == 1


def write_half_restored(folder):
    url = (folder / "the store").as_uri()
    with SecuredBroker(folder / "source", object_store=url) as old:
        os.environ["RINGLOG_CREDENTIALS"] = str(old.admin_key)
        with Admin(old.address) as admin:
            admin.create_topic("t", config=TIERED)
            admin.create_topic("orders", config={"retention.ms": -1})
        for topic, group in (("orders", "billing"), ("t", "audit")):
            clients.fill(old.address, topic, 3)
            with Consumer(topic, group_id=group, bootstrap_servers=old.address) as consumer:
                consumer.run(lambda _: None, until_end=True)
        old.add_user("billing", "read", topic="orders", group="billing")
        old.add_user("by-group", "read", topic="*", group="audit")
        old.add_user("by-topic", "read", topic="t", group="*")
        assert main(["backup", "now", "-b", old.address]) == 0
    with (
        SecuredBroker(folder / "new", broker_key=str(old.broker_key)) as new,
        mock.patch.object(Target, "supports", return_value=False),
        mock.patch.object(Restore, "_stage_notice", side_effect=ImportRefused("interrupted")),
    ):
        assert main(["restore", "--from", url, "--target", new.address]) == 3


def store(write, archive, names):
    with tempfile.TemporaryDirectory() as root, tarfile.open(archive, "w:xz") as tar:
        write(Path(root))
        for name in names:
            tar.add(Path(root) / name, name, filter=without_owner)


if __name__ == "__main__":
    store(write_deleted_source, DELETED_SOURCE, ["data"])
    store(write_half_restored, HALF_RESTORED, ["the store", "new/data"])
