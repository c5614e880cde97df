"""Kafka's administrative tools work on three brokers with TLS and logins."""

import json
import time

import pytest

from ringlog.client import Admin
from ringlog.testing import LocalCluster
from ringlog.tools.launch import peer_servers
from tests.features.kafka.clients import produce
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.waiting import until
from tests.peers.test_kafka_clients import output_of

pytestmark = [pytest.mark.peers, pytest.mark.timeout(900)]

PASSWORD = "a-long-password"


class Tools:
    """Runs the classes behind Kafka's scripts as the user `root`."""

    def __init__(self, cluster, folder, certificate):
        self.address, self.folder, self.certificate = cluster.kafka_address, folder, certificate
        settings = {
            "security.protocol": "SASL_SSL",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": certificate,
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.jaas.config": "org.apache.kafka.common.security.scram.ScramLoginModule required "
            f'username="root" password="{PASSWORD}";',
        }
        self.login = peer_servers.write_settings(folder / "client.properties", settings)

    def run(self, name, arguments, option="--command-config"):
        """Return a tool's output, with single spaces between its words."""
        version = peer_servers.KAFKA_VERSION
        paths = [peer_servers.class_path("org.apache.kafka", "kafka-tools", version)]
        main = f"org.apache.kafka.tools.{name}"
        if name == "ConfigCommand":
            paths, main = [peer_servers.kafka_class_path()], f"kafka.admin.{name}"
        common = ("--bootstrap-server", self.address, option, self.login)
        output = output_of(
            *peer_servers.QUICK_JAVA, "-cp", *paths, main, *common, *arguments.split()
        )
        return " ".join(output.split())

    def configs(self, arguments):
        return self.run("ConfigCommand", f"--entity-type {arguments}")


def manage_access(tools, admin):
    password = f"SCRAM-SHA-256=[password={PASSWORD}]"
    tools.configs(f"users --entity-name ann --alter --add-config {password}")
    tools.configs("users --entity-name ann --alter --add-config producer_byte_rate=1000000")
    grant = "--allow-principal User:ann --producer --topic ord --resource-pattern-type prefixed"
    tools.run("AclCommand", f"--add {grant}")
    assert {rule.operation for rule in admin.list_acls("ann")} == {"write", "describe", "create"}
    assert "principal=User:ann, host=*, operation=WRITE" in tools.run("AclCommand", "--list")
    users = tools.configs("users --describe")
    assert "'ann' are producer_byte_rate=1000000.0" in users
    assert "'ann' are SCRAM-SHA-256=iterations=4096" in users
    assert not tools.configs("clients --describe")
    with pytest.raises(AssertionError, match="no quotas for client ids"):
        tools.configs("clients --entity-name c --alter --add-config producer_byte_rate=1000")

    login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "ann", "sasl.password": PASSWORD}
    login |= {"security.protocol": "SASL_SSL", "ssl.ca.location": tools.certificate}
    now_ms = int(time.time() * 1000)
    rows = [{"partition": 0, "value": b"x", "timestamp": now_ms - age} for age in (9, 0, 5)]
    produce(tools.address, rows, "orders", **login)
    tools.run("AclCommand", f"--remove --force {grant}")
    assert admin.list_acls("ann") == []


def inspect_partitions(tools):
    assert tools.run("GetOffsetShell", "--topic orders --time max-timestamp") == "orders:0:1"
    producers = tools.run("TransactionsCommand", "describe-producers --topic orders --partition 0")
    assert producers.split()[-3] == "2"  # the last sequence
    output = tools.run("LogDirsCommand", "--describe --topic-list orders")
    brokers = json.loads(output[output.index("{") :])["brokers"]
    sizes = {b["broker"]: [p["size"] > 0 for p in b["logDirs"][0]["partitions"]] for b in brokers}
    assert sizes == {1: [True], 2: [True], 3: []}


def move_partitions(tools, cluster, admin):
    moves = [{"topic": "orders", "partition": 0, "replicas": [3, 2]}]
    (plan := tools.folder / "moves.json").write_text(
        json.dumps({"version": 1, "partitions": moves})
    )

    def reassign(action):
        return tools.run("reassign.ReassignPartitionsCommand", action)

    assert "Successfully started" in reassign(f"--execute --reassignment-json-file {plan}")
    until(lambda: list(admin.describe_topic("orders").partitions[0].replicas) == [3, 2])
    assert "is completed" in reassign(f"--verify --reassignment-json-file {plan}")
    assert "No partition reassignments found" in reassign("--list")
    admin.transfer_leader("orders", 0, 2)
    election = "--election-type preferred --topic orders --partition 0"
    assert "Successfully completed" in tools.run(
        "LeaderElectionCommand", election, "--admin.config"
    )
    assert cluster.leader("orders") == 3


def test_admin_tools_on_a_secured_cluster(tmp_path):
    tls = kafka_tls(tmp_path)
    with LocalCluster(keys=True, leader_balance_interval_ms=600_000, **tls) as cluster:
        cluster.add_user("root", "all", topic="*", group="*", cluster=True)
        with Admin(cluster.address, credentials=cluster.credentials) as admin:
            admin.set_password("root", PASSWORD)
            tools = Tools(cluster, tmp_path, tls["kafka_tls_certificate"])
            tools.run("TopicCommand", "--create --topic orders --replica-assignment 1:2")
            assert "Replicas: 1,2" in tools.run("TopicCommand", "--describe --topic orders")
            manage_access(tools, admin)
            setting = "consumer.session.timeout.ms=50000"
            tools.configs(f"groups --entity-name g --alter --add-config {setting}")
            assert setting in tools.configs("groups --describe")
            inspect_partitions(tools)
            move_partitions(tools, cluster, admin)
