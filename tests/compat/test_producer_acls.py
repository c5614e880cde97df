"""A data directory with the ACLs of feature level 4 opens.

`python -m tests.compat.test_producer_acls FOLDER` wrote the archive. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

from tests.fixtures.archives import unpack
from tests.fixtures.secured import SecuredBroker

ARCHIVE = Path(__file__).with_name("data_producer_acls.tar.xz")


def write(folder):
    with SecuredBroker(folder) as broker, broker.admin() as admin:
        admin.add_user("billing")
        admin.allow("billing", "write", transactional_id="billing:*")
        admin.allow("billing", "describe-configs", topic="invoices")
        admin.allow("billing", "idempotent-write", cluster=True)
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add(
            folder / "data", "data", filter=lambda one: one.replace(uname="", gname="", deep=False)
        )


def test_the_rules_are_read(tmp_path):
    unpack(ARCHIVE, tmp_path)
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        assert {(one.resource, one.pattern, one.operation) for one in admin.list_acls()} == {
            ("transactional-id", "billing:*", "write"),
            ("topic", "invoices", "describe-configs"),
            ("cluster", "", "idempotent-write"),
        }


if __name__ == "__main__":
    write(Path(sys.argv[1]))
