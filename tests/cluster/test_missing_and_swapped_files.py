"""`ringlog log verify` and the broker both report missing or swapped files in a data directory."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from ringlog.tools.launch.broker_process import BrokerFailed
from tests.fixtures.processes import CliBroker, Result, ringlog
from tests.fixtures.waiting import until


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data of a cleanly stopped broker. Topic `t` has one record in each of two partitions."""
    with CliBroker(tmp_path_factory.mktemp("stopped")) as made:
        made.output_of("topic", "create", "t", "--partitions", "2")
        for number in ("0", "1"):
            made.output_of("produce", "t", "--partition", number, stdin=b"precious\n")
    return made.data


@pytest.fixture
def broker(tmp_path: Path, stopped: Path) -> Iterator[CliBroker]:
    """A broker with a copy of that data. The test starts it."""
    made = CliBroker(tmp_path)
    shutil.copytree(stopped, made.data)
    with ExitStack() as ends:
        ends.push(made)
        yield made


def verified(broker: CliBroker) -> Result:
    return ringlog("log", "verify", broker.data)


def test_missing_registry_is_damage_and_prevents_start(broker: CliBroker) -> None:
    assert verified(broker).returncode == 0
    (broker.data / "registry.json").unlink()
    result = verified(broker)
    assert (result.returncode, result.stderr) == (6, b"")
    assert b"registry.json: is missing; restore registry.json from a backup" in result.stdout
    with pytest.raises(BrokerFailed, match=r"registry\.json: is missing"):
        broker.start()
    assert "restore registry.json from a backup" in broker.log()
    assert not (broker.data / "registry.json").exists()


def test_swapped_directories_are_reported_by_verify_and_broker(broker: CliBroker) -> None:
    (broker.data / "t-0").rename(broker.data / "aside")
    (broker.data / "t-1").rename(broker.data / "t-0")
    (broker.data / "aside").rename(broker.data / "t-1")
    result = verified(broker)
    assert result.returncode == 6
    assert b"t-0/partition.json: holds partition 1 of topic t" in result.stdout
    assert b"t-1/partition.json: holds partition 0 of topic t" in result.stdout
    broker.start()
    assert b"damaged" in broker.run("topic", "describe", "t").stdout


def test_directory_missing_from_registry_is_reported(broker: CliBroker) -> None:
    shutil.copytree(broker.data / "t-0", broker.data / "old-0")
    result = verified(broker)
    assert result.returncode == 6
    assert b"old-0/partition.json: holds partition 0 of topic t" in result.stdout
    broker.start()
    until(lambda: "old-0" in broker.log())
    assert broker.everything_in("t") == b"precious\n" * 2


@pytest.mark.parametrize("name", ["partition.json", "raft-log", "00000000000000000000.log"])
def test_unreadable_file_affects_only_its_partition(broker: CliBroker, name: str) -> None:
    path = broker.data / "t-0" / name
    path.unlink()
    path.mkdir()
    broker.start()
    until(lambda: "partition t-0 is damaged" in broker.log())
    assert broker.everything_in("t", "--partition", "1") == b"precious\n"
    broker.stop()
    result = verified(broker)
    assert (result.returncode, result.stderr) == (6, b"")
    assert f"t-0/{name}".encode() in result.stdout
