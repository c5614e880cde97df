"""Cuts the link between the controller and another broker, and uses features that span brokers.

Run it in a sandbox, with a folder as its argument. Everything but the shared groups is first used
during the fault, so the topics that it needs must be created then.
"""

import sys
from contextlib import ExitStack
from pathlib import Path

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.cli.security.keys import create_keys
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.network_lab import HUB, NetworkLab
from tests.fixtures.processes import ringlog
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperProcess

BROKERS = (1, 2, 3)
PARTITIONS = range(6)


def receive(consumer, value, settle):
    """Wait for a record with this value from every partition."""
    missing = set(PARTITIONS)

    def has_all():
        for record in consumer.poll(0.1):
            settle(record)
            if record.value == value:
                missing.discard(record.partition)
        return not missing

    until(has_all, lambda: f"{value} from partitions {missing}")


def work(stack, lab, login):
    admin = stack.enter_context(Admin(**login))
    producer = stack.enter_context(BatchProducer(**login))
    until(lambda: sum(one.connected for one in admin.cluster_status().brokers) == len(BROKERS))
    admin.create_topic("jobs", len(PARTITIONS), 3)
    groups = [
        stack.enter_context(Consumer("jobs", group_id=f"g{n}", group_mode="shared", **login))
        for n in range(6)
    ]
    for partition in PARTITIONS:
        producer.send("jobs", b"before", partition=partition)
    for group in groups:
        receive(group, b"before", group.ack)

    controller = admin.cluster_status().controller
    lab.separate(controller, controller % 3 + 1)

    for partition in PARTITIONS:
        producer.schedule("jobs", b"scheduled", partition=partition, delay_ms=100).result()
    for group in groups:
        receive(group, b"scheduled", lambda record, group=group: group.reject(record, "bad"))
    admin.create_topic("new", len(PARTITIONS), 3)
    reader = stack.enter_context(Consumer("new", group_id="new", group_mode="shared", **login))
    for n in range(6):
        with BatchProducer(transactional_id=f"t{n}", **login) as one, one.transaction() as tx:
            for partition in PARTITIONS:
                tx.send("new", b"%d" % n, partition=partition)
        receive(reader, b"%d" % n, reader.ack)
        until(lambda n=n: admin.describe_group(f"g{n}").lag == 0)
        until(lambda n=n: admin.count_dead_letters("jobs", f"g{n}") == len(PARTITIONS))

    bridge = (controller + 1) % 3 + 1
    until(lambda: "cannot reach each other" in str(admin.can_stop(bridge)))
    until(lambda: not admin.cluster_status().is_healthy)


def main(folder):
    broker_key, admin_key = create_keys(folder / "keys")
    (folder / "store").mkdir()
    with ExitStack() as stack:
        lab = stack.enter_context(NetworkLab(BROKERS))
        zookeeper = stack.enter_context(ZooKeeperProcess(folder / "zookeeper", host=HUB))
        cluster = LocalCluster(
            folder,
            zookeeper.address,
            hosts={n: lab.address(n) for n in BROKERS},
            programs={n: (*lab.enter(n), sys.executable, "-m", "ringlog") for n in BROKERS},
            options=("--broker-key", str(broker_key), "--object-store", f"file://{folder}/store"),
        )
        servers = stack.enter_context(cluster).bootstrap_servers
        work(stack, lab, {"bootstrap_servers": servers, "credentials": admin_key})
        done = ringlog("backup", "now", "-b", servers, "--credentials", admin_key)
        assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    main(Path(sys.argv[1]))
