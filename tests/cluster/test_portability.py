"""Brokers and clients without the Linux-only calls, and on file systems that are unfit for data."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from ringlog.tools.cli import main
from ringlog.tools.launch.broker_process import PROGRAM, BrokerProcess
from tests.fixtures import without_linux

CLIENT = """
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.network import engine
from ringlog.tools.cli import main
from ringlog.tools.launch.signals import child_preexec_fn, children_tied
from ringlog.storage.portable import parent_pids

engine.HEARTBEAT_MS = 0  # check the connection's counters at every step, not every 5 s
address = sys.argv[1]
with Admin(address) as admin, BatchProducer(address) as producer:
    admin.create_topic("t")
    producer.send("t", b"stored").result()
    with Consumer("t", group_id="g", bootstrap_servers=address) as consumer:
        (record,) = consumer.poll(60)
        consumer.ack(record)
    assert record.value == b"stored"
    facts = admin.describe_broker(address)
assert 0 < facts.open_files < 256 < facts.open_files_limit, facts
assert main(["--help"]) == main(["doctor", "-b", address]) == 0
assert not os.path.exists("/bin/ps") or parent_pids()[os.getpid()] == os.getppid()
with children_tied():
    child_preexec_fn()
"""


@pytest.mark.parametrize("system", ["macos", "qemu"])
def test_broker_and_clients_work_without_linux_calls(tmp_path, zookeeper, system):
    python = (sys.executable, without_linux.__file__, system)
    broker = BrokerProcess(
        tmp_path,
        ["--id", "1", "--zookeeper", zookeeper.hosts, "--peer-listen", "127.0.0.1:0"],
        settings={"RINGLOG_HEARTBEAT_INTERVAL_MS": "1000"},
        program=(*python, PROGRAM[-1]),
    )
    broker.start()
    try:
        done = subprocess.run(
            [*python, CLIENT, broker.address], capture_output=True, text=True, check=False
        )
    finally:
        broker.stop()
    assert done.returncode == 0, done.stderr + done.stdout + broker.log()
    assert "Traceback" not in broker.log() + done.stderr


def test_broker_and_doctor_warn_about_tmpfs(capsys):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        broker = BrokerProcess(Path(folder), settings={"RINGLOG_DISK_RESERVE_BYTES": "0"})
        broker.start()
        try:
            main(["doctor", "--json", "-b", broker.address])
        finally:
            broker.stop()
        log = broker.log()
    warning = f"{broker.data} is in memory (tmpfs)"
    assert warning in log
    assert "flushed to disk" not in log
    (check,) = [row for row in json.loads(capsys.readouterr().out) if warning in row["text"]]
    assert check["level"] == "note"
