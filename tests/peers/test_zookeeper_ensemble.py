"""Three ZooKeeper servers from deploy/zookeeper, set up and run as their page describes."""

import json
import re
import shlex
import signal
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from ringlog.client import BatchProducer, Consumer
from ringlog.tools.launch.downloads import cached
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.peer_servers import Server
from ringlog.tools.launch.ports import HOST, free_port
from ringlog.tools.launch.zookeeper_install import ZOOKEEPER_VERSION, zookeeper_from_maven
from ringlog.tools.launch.zookeeper_server import find_java
from tests.fixtures.certificates import make_certificate
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import ringlog
from tests.fixtures.waiting import until

pytestmark = pytest.mark.peers

PAGE = (ROOT / "docs/operations/zookeeper.md").read_text()
DEPLOY = ROOT / "deploy/zookeeper"


def commands_with(text):
    (block,) = [one for one in re.findall(r"```sh\n(.*?)```", PAGE, re.S) if text in one]
    return block


def shell(commands, folder):
    done = subprocess.run(
        ["bash", "-ec", commands], cwd=folder, capture_output=True, text=True, check=False
    )
    return done.stdout


def replaced(text, replacements):
    for old, new in replacements.items():
        assert old in text
        text = text.replace(old, str(new))
    return text


class Ensemble:
    """The shipped files, with only their paths, host names and ports changed."""

    def __init__(self, folder, version):
        assert version in (ROOT / "docs/reference/cluster.md").read_text()
        self.folder = folder
        home = cached(f"zookeeper-{version}", partial(zookeeper_from_maven, version=version))
        shell(commands_with("openssl req").replace("DNS:zk1", f"IP:{HOST}"), folder)
        assert ringlog("keys", "init", str(folder / "keys")).returncode == 0
        members = {f"zk{n}:2888:3888": f"{HOST}:{free_port()}:{free_port()}" for n in (1, 2, 3)}
        self.servers = [self._server(number, home, members) for number in (1, 2, 3)]

    def _server(self, number, home, members):
        own = self.folder / f"zk{number}"
        own.mkdir()
        (own / "myid").write_text(f"{number}\n")
        port = free_port()
        places = {
            "/var/lib/zookeeper": own,
            "/etc/zookeeper": self.folder,
            "OnAllIPs=true": "OnAllIPs=false",  # a test listens only on loopback
            "=2281": f"={port}\nsecureClientPortAddress={HOST}",
        }
        (own / "zoo.cfg").write_text(replaced((DEPLOY / "zoo.cfg").read_text(), members | places))
        unit = (DEPLOY / "zookeeper.service").read_text().replace("\\\n", "")
        (start,) = re.findall(r"^ExecStart=(.*)", unit, re.M)
        places = {"/usr/bin/java": find_java(), "/opt/zookeeper": home, "/etc/zookeeper": own}
        return Server(own, shlex.split(replaced(start, places)), port)

    def state(self, server, replacements=None):
        command = commands_with("s_client").replace("zk1:2281", server.address)
        return shell(replaced(command, replacements or {}), self.folder)

    def modes(self):
        return [re.findall(r"Mode: (\w+)", self.state(server)) for server in self.servers]

    def wait_for_quorum(self):
        until(lambda: sorted(self.modes()) == [["follower"], ["follower"], ["leader"]])

    def broker_settings(self):
        return {
            "zookeeper_auth_file": self.folder / "keys/zookeeper.auth",
            "zookeeper_tls_ca": self.folder / "server.crt",
            "zookeeper_tls_certificate": self.folder / "client.crt",
            "zookeeper_tls_key": self.folder / "client.key",
        }


@pytest.fixture(scope="module", params=[ZOOKEEPER_VERSION, "3.8.6"])
def ensemble(request, tmp_path_factory):
    made = Ensemble(tmp_path_factory.mktemp("ensemble"), request.param)
    with ExitStack() as running:
        for server in made.servers:
            running.enter_context(server)
        made.wait_for_quorum()
        yield made


@pytest.fixture
def cluster(ensemble, tmp_path):
    hosts = ",".join(server.address for server in ensemble.servers) + f"/{tmp_path.name}"
    settings = {f"RINGLOG_{k.upper()}": str(v) for k, v in ensemble.broker_settings().items()}
    with LocalCluster(tmp_path, hosts, settings=settings) as running:
        with running.admin() as admin:
            admin.create_topic("orders", partitions=3)
        wait_until_healthy(running)
        yield running


def wait_until_healthy(cluster):
    for address in cluster.addresses:
        until(lambda at=address: ringlog("doctor", "-b", at).returncode == 0)


def zookeeper_rows(cluster):
    done = ringlog("doctor", "--json", "-b", cluster.bootstrap_servers)
    assert done.returncode == 0, done.stdout
    rows = [row for row in json.loads(done.stdout) if row["what"] == "zookeeper"]
    return {row["where"]: row["level"] for row in rows}


def test_servers_purge_snapshots_and_refuse_other_certificates(ensemble, tmp_path):
    certificate, key = make_certificate(tmp_path)
    for server in ensemble.servers:
        assert "Purge task completed" in server.log()
        assert "Mode" not in ensemble.state(server, {"client.crt": certificate, "client.key": key})
        assert "Mode" not in ensemble.state(server, {"-cert client.crt -key client.key": ""})


def test_cluster_outlives_the_leader_and_doctor_names_it(ensemble, cluster):
    everyone = {server.address: "ok" for server in ensemble.servers}
    assert zookeeper_rows(cluster) == everyone
    leader = ensemble.servers[ensemble.modes().index(["leader"])]
    leader.stop(signal.SIGKILL)
    try:
        until(lambda: ["leader"] in ensemble.modes())
        wait_until_healthy(cluster)
        with cluster.admin() as admin:
            admin.create_topic("after")
        assert zookeeper_rows(cluster) == {**everyone, leader.address: "note"}
    finally:
        leader.start()
        ensemble.wait_for_quorum()


@contextmanager
def producing(cluster):
    """Send numbered records during the block, and yield the list of their deliveries."""
    deliveries = []
    stopped = threading.Event()

    def send():
        while not stopped.wait(0.02):
            deliveries.append(producer.send("orders", str(len(deliveries))))

    with BatchProducer(cluster.bootstrap_servers, raise_on_failure=True) as producer:
        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield deliveries
        finally:
            stopped.set()
            thread.join()


def test_password_is_changed_while_records_flow(ensemble, cluster, tmp_path):
    new = tmp_path / "zookeeper.auth.new"
    new.write_text("ringlog:a new password\n")
    new.chmod(0o600)
    settings = {**ensemble.broker_settings(), "zookeeper": cluster.broker(1).place.zookeeper}
    lines = ["broker_id = 4", *(f'{name} = "{value}"' for name, value in settings.items())]
    (tmp_path / "broker.toml").write_text("\n".join(lines))
    change = replaced(
        commands_with("zookeeper-password"),
        {"runuser -u ringlog -- ": "", "/etc/ringlog": tmp_path},
    )
    servers = ("-b", cluster.bootstrap_servers)
    with producing(cluster) as deliveries:
        done = ringlog(*shlex.split(change)[1:])
        assert done.returncode == 0, done.stderr
        for broker in cluster.brokers:
            number = broker.place.broker_id
            done = ringlog("cluster", "can-stop", "--broker", str(number), "--wait", *servers)
            assert done.returncode == 0, done.stdout + done.stderr
            broker.settings = {**broker.settings, "RINGLOG_ZOOKEEPER_AUTH_FILE": str(new)}
            cluster.restart_broker(number)
            deliveries[-1].result(timeout=30)
        wait_until_healthy(cluster)
    with Consumer(bootstrap_servers=cluster.bootstrap_servers) as consumer:
        stored = sorted(int(record.value) for record in consumer.replay("orders"))
    assert stored == list(range(len(deliveries)))
    with cluster.admin() as admin:
        admin.create_topic("after")
        admin.delete_topic("orders")
    old = ("--config", str(tmp_path / "broker.toml"), "--data-dir", str(tmp_path / "broker-4"))
    ports = ("--listen", f"{HOST}:{free_port()}", "--peer-listen", f"{HOST}:{free_port()}")
    refused = ringlog("broker", *old, *ports)
    assert b"ZooKeeper denied this broker access" in refused.stderr
