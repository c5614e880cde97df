"""A replica that moves to another broker is removed, except for its term and vote."""

import logging
from functools import partial
from unittest import mock

import pytest

from ringlog.storage.errors import DiskFull
from tests.unit.broker.cluster.test_controller import delete
from tests.unit.broker.plans_bench import apply, four_brokers, held_by, is_done, plan
from tests.unit.broker.replicated import Replicated


@pytest.fixture
def cluster() -> Replicated:
    return four_brokers()


def test_removed_replica_can_return(cluster: Replicated) -> None:
    for old, new in ((2, 4), (4, 2), (2, 4)):
        plan_id = plan(cluster, "replace", old, by=new)
        apply(cluster, plan_id)
        cluster.until(partial(is_done, cluster, plan_id))
        cluster.advance(1_000)
        assert held_by(cluster) == sorted((1, 3, new))
    assert cluster.partition_on(4).high_watermark == 2


def test_files_that_could_not_be_removed_are_deleted_with_their_topic(cluster: Replicated) -> None:
    """Otherwise they would block the next topic with that name."""
    cluster.bench(2).disk.directory().subdirectory("t-0").unlink("raft-state")
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.until(partial(is_done, cluster, plan_id))
    cluster.advance(1_000)
    assert held_by(cluster) == [1, 2, 3, 4]
    delete(cluster)
    assert held_by(cluster) == []


def test_removal_on_a_full_disk_is_retried(cluster: Replicated) -> None:
    files = cluster.bench(2).core.partitions.files
    plan_id = plan(cluster, "replace", 2, by=4)
    with mock.patch.object(files, "leave", side_effect=DiskFull("no room")) as leave:
        apply(cluster, plan_id)
        cluster.until(lambda: leave.called)
        cluster.advance(1_000)
    assert held_by(cluster) == [1, 2, 3, 4]
    cluster.advance(10_000)
    assert held_by(cluster) == [1, 3, 4]


def test_files_that_cannot_be_removed_are_logged(
    cluster: Replicated, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.bench(2).disk.directory().subdirectory("t-0").unlink("raft-state")
    apply(cluster, plan(cluster, "replace", 2, by=4))
    cluster.until(lambda: "t-0 moved to other brokers, but its files could not" in caplog.text)
    assert "raft-state" in caplog.text


def test_moved_partitions_are_logged(cluster: Replicated, caplog: pytest.LogCaptureFixture) -> None:
    plan_id = plan(cluster, "replace", 2, by=4)
    with caplog.at_level(logging.INFO, "ringlog.broker"):
        apply(cluster, plan_id)
        cluster.until(partial(is_done, cluster, plan_id))
        cluster.advance(1_000)
    assert caplog.messages.count("topic t: partitions 0 moved to other brokers") == 1
