"""A data directory at feature level 3, written with keys and during a password change, opens.

The archive was written by `python -m tests.compat.test_old_passwords FOLDER`. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

import pytest

from ringlog.broker.config.broker import ConfigError
from tests.features.kafka.secured import SecuredKafkaBroker, log_in
from tests.fixtures.archives import unpack
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.certificates import kafka_tls

ARCHIVE = Path(__file__).with_name("data_old_passwords.tar.xz")
PASSWORDS = ("the old example", "the new example")


def write(folder):
    with SecuredKafkaBroker(folder) as broker, broker.admin() as admin:
        admin.add_user("billing")
        for password in PASSWORDS:
            admin.set_password("billing", password, keep_old=True)
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add(
            folder / "data", "data", filter=lambda one: one.replace(uname="", gname="", deep=False)
        )


def test_broker_requires_keys_and_accepts_both_passwords(tmp_path):
    unpack(ARCHIVE, tmp_path)
    with pytest.raises(ConfigError, match="keys required"), InProcessBroker(tmp_path):
        pass
    with SecuredKafkaBroker(tmp_path, **kafka_tls(tmp_path)) as broker:
        for password in PASSWORDS:
            with broker.wire() as wire:
                assert log_in(wire, "billing", password).error_code == 0


if __name__ == "__main__":
    write(Path(sys.argv[1]))
