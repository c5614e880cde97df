"""The data directories that each release wrote open with all their contents."""

import subprocess
from pathlib import Path

import pytest

from ringlog.tools.cli import main
from tests.compat import (
    level_2_data,
    level_3_data,
    level_4_data,
    level_5_data,
    level_6_data,
    level_7_data,
    level_8_data,
    level_9_data,
    level_10_data,
    level_11_data,
    level_12_data,
    level_13_data,
    level_14_data,
    sample_data,
)
from tests.fixtures.broker import InProcessBroker

# The groups in the archives have been empty for longer than the default retention.
SETTINGS = {"group_offsets_retention_ms": 2**53}


@pytest.mark.parametrize(
    ("release", "others"),
    [
        ("0_1_0", []),
        ("0_2_0", [level_2_data]),
        ("0_3_0", [level_3_data]),
        ("0_4_0", [level_4_data]),
        ("0_5_0", [level_5_data]),
        ("0_6_0", [level_6_data]),
        ("0_7_0", [level_7_data]),
        ("0_8_0", [level_8_data]),
        ("0_9_0", [level_9_data]),
        ("0_10_0", [level_10_data]),
        ("0_11_0", [level_11_data]),
        ("0_12_0", [level_12_data]),
        ("0_13_0", [level_13_data]),
        ("0_14_0", [level_14_data]),
    ],
)
@pytest.mark.own_process
def test_broker_opens_the_data_of_a_release(release, others, tmp_path):
    def verify():
        return {main(["log", "verify", str(data)]) for data in tmp_path.rglob("data")}

    archive = Path(__file__).with_name(f"data_{release}.tar.xz")
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True)
    assert verify() == {0}
    with InProcessBroker(tmp_path, **SETTINGS) as broker:
        sample_data.check(broker.address, [name for each in others for name in each.TOPICS])
    for each in others:
        each.check(tmp_path, **SETTINGS)
    assert verify() == {0}
