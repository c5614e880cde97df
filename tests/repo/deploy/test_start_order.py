"""After a power cut, brokers, services and addresses may return in any order."""

import os
import re
import shlex
import shutil
import subprocess
from contextlib import ExitStack

import pytest
import yaml

from ringlog.client import Admin, BatchProducer
from ringlog.tools.cli import main, start_order
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.processes import command, environment, running
from tests.fixtures.waiting import WAIT_TIMEOUT_S
from tests.repo.deploy.containers import DEPLOY

LATE = "192.0.2.1"


def wait_for(text, stream):
    lines = []
    for line in stream:
        if text in line.decode():
            return
        lines.append(line)
    raise AssertionError(lines)


def at_a_terminal(words):
    """Return a command's exit code and what it wrote to standard error."""
    ours, theirs = os.openpty()
    try:
        code = subprocess.call(words, stderr=theirs, env=environment(), timeout=WAIT_TIMEOUT_S)
        return code, os.read(ours, 4096).decode()
    finally:
        os.close(ours)
        os.close(theirs)


def test_services_wait_for_the_brokers_except_at_a_terminal(tmp_path):
    address = f"{HOST}:{free_port()}"
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        admin.create_topic("t")
        with BatchProducer(broker.address) as producer:
            producer.send("t", b'{"n": 1}')
    follow = ["export", "t", tmp_path / "table", "--format=delta", "--follow", "-b", address]
    with (
        running(*follow) as export,
        running("schema-registry", "--listen", f"{HOST}:0", "-b", address) as registry,
    ):
        code, text = at_a_terminal(command(*follow))
        assert code == 4
        assert address in text
        wait_for("waiting: ", export.stderr)
        wait_for("waiting: ", registry.stderr)
        with InProcessBroker(tmp_path, listen=address):
            wait_for("committed 1 row", export.stderr)
            wait_for("http://", registry.stdout)


def test_a_script_gets_the_exit_code_for_brokers_that_never_come(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(start_order, "OUTAGE_TIMEOUT_S", 0.1)
    address = f"{HOST}:{free_port()}"
    assert main(["export", "t", str(tmp_path), "--format=delta", "--follow", "-b", address]) == 4
    assert address in capsys.readouterr().err


def test_a_broker_waits_for_its_address_except_at_a_terminal(tmp_path):
    isolated = ["unshare", "--map-root-user", "--net"]
    if not (shutil.which("unshare") and shutil.which("ip")) or subprocess.call([*isolated, "true"]):
        pytest.skip("needs network namespaces")
    broker = command("broker", "--listen", f"{LATE}:5555", "--insecure", "--data-dir", tmp_path)
    run = f"ip link set lo up; exec {shlex.join(map(str, broker))}"
    code, text = at_a_terminal([*isolated, "sh", "-c", run])
    assert code == 1
    assert f"cannot listen on {LATE}" in text
    assert "waiting" not in text

    add_later = f"exec 3<&0; (read line <&3; ip address add {LATE}/32 dev lo) &"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with ExitStack() as stack:
        words = [*isolated, "sh", "-c", f"{add_later} {run}"]
        process = stack.enter_context(subprocess.Popen(words, env=environment(), **pipes))
        stack.callback(process.kill)
        wait_for(f"has no address {LATE}", process.stderr)
        process.stdin.close()
        wait_for(f"listening on {LATE}", process.stdout)


def test_systemd_and_docker_never_give_up():
    for name in ("ringlog.service", "ringlog@.service", "zookeeper/zookeeper.service"):
        lines = re.findall(r"^(?:StartLimit\w+|Restart)=.*", (DEPLOY / name).read_text(), re.M)
        assert lines == ["StartLimitIntervalSec=0", "Restart=on-failure"]
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    assert {one.get("restart") for one in services.values()} == {"unless-stopped"}
