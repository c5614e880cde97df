"""A broker that restarts with a wrong `--zookeeper` does not split its cluster."""

import re
import shlex

import pytest

from ringlog.client import Admin
from ringlog.client.errors import RegistryLost
from ringlog.tools.launch.broker_process import BrokerFailed
from tests.fixtures.clusters import (
    PARTITIONS,
    SHORT_SESSION,
    cluster_of,
    create_topic,
    make_topic,
    read,
    send,
    status_of,
    wait_for_brokers,
)
from tests.fixtures.waiting import until


@pytest.fixture
def cluster(tmp_path, zookeeper):
    """A cluster that must have one controller and all its records when the test ends."""
    with cluster_of(tmp_path, zookeeper.hosts, 3, SHORT_SESSION) as running:
        make_topic(running)
        send(running.addresses, b"before")
        yield running
        wait_for_brokers(running)
        create_topic(running, "later", partitions=1)
        send(running.addresses, b"after")
        assert read(running.addresses) == [[b"before", b"after"]] * PARTITIONS


def restart(cluster, broker_ids, zookeeper):
    for broker_id in broker_ids:
        broker = cluster.broker(broker_id)
        if broker.is_running:
            broker.stop()
        broker._options[broker._options.index("--zookeeper") + 1] = zookeeper
    cluster.start()


def republish(cluster, broker_id):
    address = cluster.broker(broker_id).address
    with Admin(address) as admin:
        admin.republish(address)


def advised_address(cluster, broker_id, wrong):
    """Check that a broker names its own address and refuses to republish. Return its advice."""
    broker = cluster.broker(broker_id)
    until(lambda: "has it at" in status_of(broker.address).registry_trouble)
    status = status_of(broker.address)
    assert f"looks for the registry at {wrong}, but" in status.registry_trouble
    until(lambda: status.registry_hint in broker.log())
    assert "deleteall" not in broker.log()
    with pytest.raises(RegistryLost, match="has it at") as refused:
        republish(cluster, broker_id)
    assert refused.value.hint == status.registry_hint
    advice = re.match(r"restart this broker with --zookeeper (\S+);", status.registry_hint)
    return shlex.split(advice[1])[0]


def test_one_or_two_brokers_are_told_the_right_chroot(cluster, zookeeper):
    wrong = zookeeper.hosts + "-typo"
    for broker_ids in ([3], [1, 2]):
        restart(cluster, broker_ids, wrong)
        for broker_id in broker_ids:
            restart(cluster, [broker_id], advised_address(cluster, broker_id, wrong))
        wait_for_brokers(cluster)


def test_all_brokers_with_a_wrong_chroot_keep_one_registry(cluster, zookeeper):
    wrong = zookeeper.hosts + "-typo"
    restart(cluster, [1, 2, 3], wrong)
    status = status_of(cluster.broker(1).address)
    assert status.registry_trouble.startswith(f"{wrong} has no registry: either --zookeeper is")
    assert re.search("correct --zookeeper; otherwise.*cluster republish", status.registry_hint)

    # The operator believes in the loss, and later corrects only one broker.
    republish(cluster, 1)
    wait_for_brokers(cluster)
    restart(cluster, [2], zookeeper.hosts)
    assert advised_address(cluster, 2, zookeeper.hosts) == wrong

    restart(cluster, [1, 3], zookeeper.hosts)
    republish(cluster, 2)


def test_a_wrong_ensemble_is_named_too(cluster, own_zookeeper):
    restart(cluster, [3], own_zookeeper.address)
    restart(cluster, [3], advised_address(cluster, 3, own_zookeeper.address))


def test_no_advice_deletes_the_registry_of_another_cluster(cluster, zookeeper, tmp_path):
    other_path = zookeeper.hosts + "-other"
    with cluster_of(tmp_path / "other", other_path, 1, SHORT_SESSION) as other:
        with pytest.raises(BrokerFailed, match="correct the addresses or the chroot") as refused:
            restart(cluster, [3], other_path)
        (warning,) = until(lambda: status_of(other.addresses[0]).warnings)
    assert "correct that broker's --zookeeper" in warning
    assert "deleteall" not in warning + str(refused.value)
    restart(cluster, [3], zookeeper.hosts)
