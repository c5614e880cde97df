"""A partition that others hold now goes from here, but for what it promised."""

from functools import partial

import pytest

from tests.unit.broker.plans_bench import (
    apply,
    four,
    held_by,
    is_done,
    plan,
)
from tests.unit.broker.replicated import Replicated
from tests.unit.broker.test_controller import delete


@pytest.fixture
def cluster() -> Replicated:
    return four()


def test_a_partition_that_left_comes_back(cluster: Replicated) -> None:
    for old, new in ((2, 4), (4, 2), (2, 4)):
        plan_id = plan(cluster, "replace", old, by=new)
        apply(cluster, plan_id)
        cluster.until(partial(is_done, cluster, plan_id))
        cluster.advance(1_000)
        assert held_by(cluster) == sorted((1, 3, new))
    assert cluster.part_of(4).high_watermark == 2


def test_files_that_could_not_leave_go_with_their_topic(cluster: Replicated) -> None:
    """They would be in the way of the next topic of that name."""
    cluster.bench(2).disk.directory().subdirectory("t-0").unlink("raft-state")
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.until(partial(is_done, cluster, plan_id))
    cluster.advance(1_000)
    assert held_by(cluster) == [1, 2, 3, 4]
    delete(cluster)
    assert held_by(cluster) == []
