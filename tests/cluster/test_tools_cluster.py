"""`ringlog cluster local`, started through `tools/cluster`, runs a cluster and cleans up."""

import os
import re
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ringlog.client.admin.sync import Admin
from ringlog.tools.cli import main
from ringlog.tools.launch.cluster_command import ClusterRun
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.ports import is_free
from tests.features.kafka.clients import produce
from tests.fixtures.clusters import free_base_port
from tests.fixtures.paths import ROOT
from tests.fixtures.software import ZOOKEEPER, needs
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperChroot

pytestmark = needs(*ZOOKEEPER)

WAIT_TIMEOUT_S = 90


class Run:
    """A running `tools/cluster` process and its start-up output."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.text = ""

    def wait_until_it_serves(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.text += line
            if line.startswith("Press Ctrl-C"):
                return
        raise AssertionError(self.end()[1])

    @property
    def rows(self) -> list[list[str]]:
        """The rows of the printed table: id, client address, peer address, pid, data directory."""
        lines = self.text.splitlines()
        assert lines[0].split() == ["broker", "clients", "brokers", "process", "data"]
        return [line.split() for line in lines[1:] if line[0].isdigit()]

    @property
    def pids(self) -> list[int]:
        return [int(row[3]) for row in self.rows]

    @property
    def bootstrap_servers(self) -> str:
        (line,) = (each for each in self.text.splitlines() if "RINGLOG_BOOTSTRAP_SERVERS=" in each)
        return line.partition("=")[2]

    def end(self) -> tuple[int, str]:
        """Wait for the script to exit, and return its exit code and standard error."""
        _, stderr = self.process.communicate(timeout=WAIT_TIMEOUT_S)
        return self.process.returncode, stderr


@contextmanager
def script(folder: Path, *arguments: str) -> Iterator[Run]:
    process = subprocess.Popen(
        [ROOT / "tools/cluster", "--data-dir", str(folder), *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "RINGLOG_VENV": sys.prefix},
    )
    try:
        yield Run(process)
    finally:
        if process.poll() is None:
            process.terminate()
            process.communicate(timeout=WAIT_TIMEOUT_S)


def runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_cluster_stops_cleanly_and_restarts_with_its_data(tmp_path: Path) -> None:
    base = free_base_port(3)
    with script(tmp_path / "cluster", "--base-port", str(base)) as run:
        run.wait_until_it_serves()
        addresses = [f"127.0.0.1:{base + 10 * index}" for index in range(3)]
        assert [row[:2] for row in run.rows] == [
            [str(number), address] for number, address in enumerate(addresses, 1)
        ]
        assert run.bootstrap_servers == ",".join(addresses)
        with Admin(run.bootstrap_servers) as admin:
            admin.create_topic("orders", partitions=3, replication_factor=1)
        pids = run.pids
        run.process.send_signal(signal.SIGINT)
        assert run.end() == (0, "")
    assert not any(runs(pid) for pid in pids)
    assert all(is_free(port) for port in range(base, base + 40))
    with script(tmp_path / "cluster", f"--base-port={base}", f"--kafka-port={base + 2}") as run:
        run.wait_until_it_serves()
        with Admin(run.bootstrap_servers) as admin:
            assert admin.list_topics() == ["orders"]
        kafka = ",".join(f"127.0.0.1:{base + 2 + 10 * index}" for index in range(3))
        assert f"Kafka clients {kafka}\n" in run.text
        assert produce(kafka, [{"partition": n} for n in range(3)], "orders") == [0, 0, 0]
        run.process.terminate()
        assert run.end() == (0, "")


def test_printed_steps_work_and_the_console_serves(tmp_path, zookeeper):
    options = ["--base-port", str(free_base_port(3)), "--zookeeper", zookeeper.hosts]
    with script(tmp_path, *options, "--console", "--install") as run:
        run.wait_until_it_serves()
        (url,) = re.findall(r"^console (.*)", run.text, re.MULTILINE)
        steps = re.findall(r"^(?:export|ringlog|seq|kill) .*", run.text, re.MULTILINE)
        assert f"kill -9 {run.pids[0]}" in steps
        done = subprocess.run(
            ["bash", "-c", "\n".join(steps)], capture_output=True, text=True, check=True
        )
        assert done.stdout.split()[-1] == "1000"
        with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT_S) as page:
            assert b"ringlog" in page.read()
        with script(tmp_path, "--base-port", str(free_base_port(3))) as second:
            code, stderr = second.end()
        assert code == 1
        assert f"another cluster is running in {tmp_path}" in stderr
        run.process.terminate()
        assert "broker 1 died: signal 9" in run.end()[1]
    assert is_free(int(url.rstrip("/").rpartition(":")[2]))


def metrics_urls(run: Run) -> list[str]:
    return re.findall(r"^metrics of broker \d+ (.*)", run.text, re.MULTILINE)


def test_every_broker_serves_metrics_and_takes_no_port_nearby(tmp_path, zookeeper):
    base = free_base_port(2)
    options = ["--brokers", "2", "--base-port", str(base), "--zookeeper", zookeeper.hosts]
    with script(tmp_path, *options) as run:
        run.wait_until_it_serves()
        urls = metrics_urls(run)
        assert len(set(urls)) == 2
        for url in urls:
            assert url.startswith("http://127.0.0.1:")
            with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT_S) as page:
                assert b"ringlog_partitions_leaderless" in page.read()
        taken = [port - base for port in range(base, base + 30) if not is_free(port)]
        assert taken == [0, 1, 10, 11]


def test_a_cluster_with_keys_serves_metrics_only_on_a_port_that_was_asked_for(tmp_path, zookeeper):
    assert main(["keys", "init", str(tmp_path / "keys")]) == 0
    base = free_base_port(1)
    options = ["--brokers", "1", "--base-port", str(base), "--zookeeper", zookeeper.hosts]
    options += ["--broker-key", str(tmp_path / "keys/broker.key")]
    with script(tmp_path / "cluster", *options) as run:
        run.wait_until_it_serves()
        assert "metrics" not in run.text.replace(str(tmp_path), "")
    options += ["--metrics-port", str(base + 5)]
    with (
        socket.create_server(("127.0.0.1", base + 5)),
        script(tmp_path / "cluster", *options) as run,
    ):
        code, stderr = run.end()
    assert code == 1
    assert f"{base + 5}; choose other ports with --base-port or --metrics-port" in stderr
    with script(tmp_path / "cluster", *options) as run:
        run.wait_until_it_serves()
        assert metrics_urls(run) == [f"http://127.0.0.1:{base + 5}/metrics"]


def test_dead_broker_is_reported_and_others_keep_running(
    tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    base = free_base_port(2)
    options = ["--brokers", "2", "--base-port", str(base), "--zookeeper", zookeeper.hosts]
    with script(tmp_path, *options) as run:
        run.wait_until_it_serves()
        assert f"ZooKeeper {zookeeper.hosts}" in run.text
        first, second = run.pids
        (log,) = tmp_path.rglob("broker-1.log")
        until(lambda: "listening on" in log.read_text())
        os.kill(first, signal.SIGKILL)
        assert run.process.stderr is not None
        report = ""
        for line in run.process.stderr:
            report += line
            if line.startswith("hint: "):
                break
        assert "error: broker 1 died: signal 9; last log lines:" in report
        assert f"listening on 127.0.0.1:{base}" in report
        assert re.search(r"^hint: restart it with: ringlog broker .*--id 1 ", report, re.MULTILINE)
        assert runs(second)
        run.process.terminate()
        code, rest = run.end()
    assert (code, rest) == (1, "")
    assert not runs(second)
    until(zookeeper.server.serves)


def test_script_exits_when_all_brokers_have_died(
    tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    base = free_base_port(1)
    options = ["--brokers", "1", "--base-port", str(base), "--zookeeper", zookeeper.hosts]
    with script(tmp_path, *options) as run:
        run.wait_until_it_serves()
        os.kill(run.pids[0], signal.SIGKILL)
        code, stderr = run.end()
    assert code == 1
    assert stderr.count("died") == 1


def test_broker_that_died_before_monitoring_began_is_reported(
    tmp_path: Path,
    zookeeper: ZooKeeperChroot,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def die_at_once(_run: ClusterRun, cluster: LocalCluster, _hosts: str) -> None:
        (broker,) = cluster.brokers
        os.kill(broker.pid, signal.SIGKILL)
        broker.wait()

    monkeypatch.setattr(ClusterRun, "_show", die_at_once)
    run = ClusterRun(tmp_path, brokers=1, base_port=free_base_port(1))
    run.run(zookeeper.hosts)
    assert run.has_crashes
    assert capsys.readouterr().err.count("died: signal 9") == 1


def test_failed_broker_start_shows_its_log_and_stops_the_others(
    tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    (tmp_path / "broker-2").write_text("no folder")
    base = free_base_port(2)
    options = ["--brokers", "2", "--base-port", str(base), "--zookeeper", zookeeper.hosts]
    with script(tmp_path, *options) as run:
        code, stderr = run.end()
    assert code == 1
    assert "ringlog: broker 2 exited with code" in stderr
    assert str(tmp_path / "broker-2") in stderr
    assert "Traceback" not in stderr
    assert is_free(base)


def test_ports_in_use_are_reported_before_anything_starts(tmp_path: Path) -> None:
    base = free_base_port(2)
    with (
        socket.create_server(("127.0.0.1", base + 10)),
        script(tmp_path / "cluster", "--brokers", "2", "--base-port", str(base)) as run,
    ):
        code, stderr = run.end()
    assert code == 1
    assert stderr == (
        f"ringlog: address already in use: 127.0.0.1:{base + 10}; "
        "choose other ports with --base-port\n"
    )
    assert not list((tmp_path / "cluster").iterdir())


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (["--brokers", "0"], "Invalid value for '--brokers'"),
        (["--brokers", "x"], "Invalid value for '--brokers'"),
        (["--base-port", "70000"], "Invalid value for '--base-port'"),
        (["--broker", "3"], "No such option"),
    ],
)
def test_invalid_arguments_are_rejected(tmp_path: Path, options: list[str], cause: str) -> None:
    with script(tmp_path, *options) as run:
        code, stderr = run.end()
    assert code == 2
    assert cause in stderr


def test_port_range_past_65535_is_rejected(tmp_path: Path) -> None:
    with script(tmp_path, "--base-port", "65530") as run:
        code, stderr = run.end()
    assert code == 1
    assert "ringlog: 3 brokers do not fit between port 65530 and 65535" in stderr


def test_missing_zookeeper_is_reported_with_the_next_step(tmp_path):
    arguments = ["--base-port", str(free_base_port(3)), "--data-dir", str(tmp_path / "cluster")]
    done = subprocess.run(
        [sys.executable, "-m", "ringlog", "cluster", "local", *arguments],
        env={**os.environ, "ZOOKEEPER_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert done.stderr.startswith("ringlog: no zookeeper*.jar in ")
    assert "set ZOOKEEPER_HOME" in done.stderr
