"""Producers and consumers continue by themselves when the brokers of a cluster fail."""

import zlib

import pytest

from ringlog.pubsub import get_pubsub
from ringlog.testing import LocalCluster
from tests.features.pubsub.conformance import Job, receive, take
from tests.fixtures.software import ZOOKEEPER, needs

pytestmark = [pytest.mark.cluster, needs(*ZOOKEEPER)]


def test_send_and_receive_continue_when_the_leaders_are_killed(tmp_path):
    topic = "q2/tg/flow/jobs"
    with (
        LocalCluster(3, directory=tmp_path) as cluster,
        get_pubsub(ringlog_bootstrap_servers=cluster.address, pubsub_state_dir=tmp_path) as pubsub,
    ):
        worker = pubsub.create_consumer(topic, "workers", Job)
        listener = pubsub.create_consumer(topic, "listener", Job, temporary=True)
        producer = pubsub.create_producer(topic, Job)
        native = pubsub.map_topic(topic)
        coordinator = ("__groups", zlib.crc32(f"{native}..workers".encode()) % 16)
        for number, partition in ((0, (native, 0)), (2, coordinator)):
            producer.send(Job(number))
            held = receive(worker)
            cluster.kill(victim := cluster.leader(*partition))
            worker.acknowledge(held)
            producer.send(Job(number + 1))
            assert [held.value().number, *take(worker)] == [number, number + 1]
            assert take(listener, 2) == [number, number + 1]
            if partition != coordinator:
                cluster.restart(victim)
