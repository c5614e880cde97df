"""A topic is created by a controller that has not yet seen that a broker's disk was replaced."""

from unittest.mock import patch

from msgspec.structs import replace

from ringlog.broker.cluster.local_topic import LocalTopic
from ringlog.registry.model import TopicState
from ringlog.tools.simulator.cluster.options import Topic, draw_options
from ringlog.tools.simulator.cluster.world import ClusterWorld, logging_disabled, lowered_limits
from ringlog.tools.simulator.disk.crash_images import CrashMode

SEED = 0
"""With this seed, the new disk's report reaches the controller while it still creates the topic."""


def run_for(world, duration_us):
    end_us = world.events.now_us + duration_us
    while world.events.now_us < end_us and world.events.step():
        pass


def replicas_on_the_lost_disk(seed):
    """Return the partitions of the new topic that are online, but assigned to the former disk."""
    options = replace(
        draw_options(seed),
        brokers=3,
        clock_rates=(1000, 1000, 1000),
        topics=(Topic("older", 1, 3, {}),),
        troubles={},
        group=None,
        max_down_us=100_000,
    )
    world = ClusterWorld(seed, options=options)
    with lowered_limits(), logging_disabled():
        world._boot()
        run_for(world, 500_000)
        controller_id = world.registry_service.shared.controller_id
        controller, replaced = world.brokers[controller_id], world.brokers[controller_id % 3 + 1]
        replaced.pause()  # so the topic is assigned to its disk, and waits for its report
        world.admin.create("new", 12, 1, {})
        run_for(world, 200_000)
        controller.pause()
        lost = replaced.directory_id
        replaced.is_stopping = True  # its registration ends at once
        replaced.crash(CrashMode.KILL)
        world.lost_disks[lost] = replaced.disk
        replaced.wipe()
        run_for(world, 700_000)
        assert replaced.is_serving
        controller.resume()
        run_for(world, 5_000_000)
    topic = world.topics.get("new")
    is_online = topic is not None and topic.state is TopicState.ONLINE
    return [row for row in topic.partitions if lost in row.directories] if is_online else []


def test_no_partition_is_left_on_the_former_disk():
    assert not replicas_on_the_lost_disk(SEED)


def test_the_seed_meets_the_race():
    with patch.object(LocalTopic, "_is_for_former_directory", return_value=False):
        assert replicas_on_the_lost_disk(SEED)
