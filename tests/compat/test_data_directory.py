"""A data directory written by release 0.1.0 opens with all its contents."""

import subprocess
from pathlib import Path

import pytest

from ringlog.tools.broker_process import PROGRAM, BrokerProcess
from tests.compat import sample_data

pytestmark = pytest.mark.cluster


def test_broker_opens_a_data_directory_of_0_1_0(tmp_path):
    archive = Path(__file__).with_name("data_0_1_0.tar.xz")
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True)
    # The group in the archive has been empty for longer than the default retention.
    settings = {"RINGLOG_GROUP_OFFSETS_RETENTION_MS": str(2**53)}
    broker = BrokerProcess(tmp_path, name="data", settings=settings)
    verify = [*PROGRAM, "log", "verify", broker.data]
    subprocess.run(verify, check=True)
    broker.start()
    try:
        sample_data.check(broker.address)
    finally:
        broker.stop()
    subprocess.run(verify, check=True)
