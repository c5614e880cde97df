"""The settings that each of a host's brokers derives from the shared ones."""

import re

import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.config.instances import for_instance
from ringlog.broker.config.sources import build_config
from tests.fixtures.paths import ROOT

CLUSTER = {"zookeeper": "127.0.0.1:2181", "broker_id": 1, "brokers_per_host": 4}
MIB = 1 << 20


def test_the_example_of_the_manual():
    page = (ROOT / "docs/operations/deploying.md").read_text()
    toml = re.search(r"```toml\n(brokers_per_host.*?)```", page, re.S)[1]
    third = for_instance(build_config(toml=toml, environment={}, flags={"data_dir": "/d"}), 3)
    assert (third.broker_id, third.data_dir, third.rack) == (103, "/d/3", "zone-a")
    assert (third.listen, third.metrics_listen) == ("0.0.0.0:5575", "127.0.0.1:9575")
    assert third.advertise == "host1.example.org:5575"
    assert str(third.peer_endpoint(third.peer_listen_endpoint)) == "host1.example.org:5576"
    assert (third.max_unflushed_bytes, third.max_outbound_bytes) == (64 * MIB, 128 * MIB)


def test_a_small_part_still_has_room_for_the_largest_request():
    config = BrokerConfig(**CLUSTER | {"brokers_per_host": 16, "max_unflushed_bytes": 2 * MIB})
    last = for_instance(config, 16)
    assert (last.max_request_bytes, last.max_unflushed_bytes) == (config.max_session_bytes, 2 * MIB)
    assert last.compaction_memory_bytes == 16 * MIB
    assert last.max_topic_batch_bytes == config.max_topic_batch_bytes


def test_a_free_port_stays_free_and_each_instance_has_its_ready_file():
    config = BrokerConfig(
        **CLUSTER, listen="127.0.0.1:0", kafka_listen="[::1]:9092", ready_file="r"
    )
    two = for_instance(config, 2)
    assert (two.listen, two.kafka_listen, two.ready_file) == ("127.0.0.1:0", "[::1]:9102", "r.2")


@pytest.mark.parametrize(
    ("settings", "instance", "cause"),
    [
        (CLUSTER, None, "--instance is not given"),
        (CLUSTER, 0, "no instance 0"),
        (CLUSTER, 5, "no instance 5"),
        ({}, 1, "zookeeper is not set"),
        (CLUSTER | {"metrics_listen": "127.0.0.1:5586"}, 1, "would both use port 5586"),
        (CLUSTER | {"listen": "127.0.0.1:65520"}, 1, "instance 3 would have port 65540"),
    ],
)
def test_settings_that_cannot_work_are_refused(settings, instance, cause):
    with pytest.raises(ConfigError, match=cause):
        for_instance(BrokerConfig(**settings), instance)
