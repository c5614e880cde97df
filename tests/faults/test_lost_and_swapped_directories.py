"""A data directory is wiped, is not mounted, or belongs to another broker."""

import random
from pathlib import Path

import pytest

from ringlog.storage.errors import WrongDirectory
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.state.data_directory import RegistryKind, open_data_directory
from ringlog.storage.types import BrokerId
from tests.faults.brokers import VALUES, Brokers


def test_wiped_broker_does_not_vote_until_it_has_caught_up() -> None:
    brokers = Brokers()
    brokers.kill(1)
    brokers.kill(3)
    brokers.wipe(3)  # an empty mount point looks the same
    brokers.start(3)
    brokers.advance(10_000)
    # Broker 3 has forgotten what it acked, so it must not help broker 2 to elect a leader.
    assert brokers.leaders() == []
    brokers.start(1)
    brokers.until(
        lambda: brokers.is_caught_up(3), patience_ms=700_000
    )  # until the leader's next check
    assert brokers.serves(brokers.leader)
    assert brokers.produce(b"next") == [len(VALUES)]


def test_swapped_directories_are_rejected_and_left_unchanged(tmp_path: Path) -> None:
    def opened(broker_id: int) -> str:
        found = open_data_directory(
            RealDirectory(tmp_path / f"disk-{broker_id}"),
            cluster_id="cluster",
            broker_id=BrokerId(broker_id),
            rng=random.Random(broker_id),
            registry=RegistryKind.ZOOKEEPER,
        )
        found.close()
        return found.identity.directory_id

    ids = [opened(1), opened(2)]
    (tmp_path / "disk-1").rename(tmp_path / "aside")
    (tmp_path / "disk-2").rename(tmp_path / "disk-1")
    (tmp_path / "aside").rename(tmp_path / "disk-2")
    for broker_id in (1, 2):
        with pytest.raises(WrongDirectory, match=f"broker {3 - broker_id}"):
            opened(broker_id)
    (tmp_path / "disk-1").rename(tmp_path / "aside")
    (tmp_path / "disk-2").rename(tmp_path / "disk-1")
    (tmp_path / "aside").rename(tmp_path / "disk-2")
    assert [opened(1), opened(2)] == ids
