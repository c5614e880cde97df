"""Test the quickstart, and the examples that need signals or several hosts.

tests/repo/manual runs the other examples.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import ringlog
from tests.fixtures.software import ZOOKEEPER, needs
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperChroot

GUIDES = (
    "docs/guides/groups.md",
    "docs/guides/scaling.md",
    "docs/reference/poll-loops.md",
    "docs/operations/cluster.md",
)
BLOCK = re.compile(r"^```(python|sh)\n(.*?)^```", re.MULTILINE | re.DOTALL)


def blocks(kind: str) -> list[str]:
    """Return the code blocks of the given language in the guides."""
    text = "".join((ROOT / name).read_text(encoding="utf-8") for name in GUIDES)
    return [body for name, body in BLOCK.findall(text) if name == kind]


def is_worker(block: str) -> bool:
    """Return True if the Python example runs until it receives SIGTERM."""
    return "SIGTERM" in block


def free_address() -> str:
    """Return an unused loopback address."""
    return f"{HOST}:{free_port()}"


def environment(address: str) -> dict[str, str]:
    """Return environment variables for an activated virtualenv and a broker at `address`."""
    return {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "RINGLOG_LISTEN": address,
        "RINGLOG_BOOTSTRAP_SERVERS": address,
    }


@contextmanager
def broker_from(command: str, folder: Path, shell: Mapping[str, str]) -> Iterator[None]:
    """Run a broker command from the docs during the block, once it is ready for requests."""
    process = subprocess.Popen(
        ["bash", "-c", f"exec {command}"], cwd=folder, env=shell, stderr=subprocess.PIPE, text=True
    )
    try:
        # Wait here, because the example commands retry for only a few seconds.
        with Admin(shell["RINGLOG_BOOTSTRAP_SERVERS"], bootstrap_timeout_ms=60_000) as admin:
            admin.describe_cluster()
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        _, complaints = process.communicate(timeout=60)
    assert process.returncode == 0, complaints


def set_up_the_guide(address):
    with Admin(address) as admin, BatchProducer(address) as producer:
        admin.create_topic("parcels")
        admin.create_topic("shipped")
        producer.send("parcels", b'{"item": "book"}')


def test_poll_loop_example(tmp_path: Path) -> None:
    address = free_address()
    (code,) = [one for one in blocks("python") if "consumer.nack(" in one]
    with broker_from("ringlog broker", tmp_path, environment(address)):
        set_up_the_guide(address)
        done = subprocess.run(
            [sys.executable, "-W", "error", "-c", code],
            cwd=tmp_path,
            env=environment(address),
            capture_output=True,
            text=True,
            check=False,
        )
        with Admin(address) as admin:
            group = admin.describe_group("billing")
    assert done.returncode == 0, done.stderr
    assert done.stdout == """b'{"item": "book"}' 1\n"""
    assert (group.state, group.lag) == ("empty", 0)


@pytest.mark.parametrize(("number", "group_id"), [(0, "warehouse"), (1, "couriers")])
def test_worker_examples_dead_letter_invalid_json_and_leave_on_sigterm(
    tmp_path: Path, number: int, group_id: str
) -> None:
    address = free_address()
    code = list(filter(is_worker, blocks("python")))[number]
    with broker_from("ringlog broker", tmp_path, environment(address)), Admin(address) as admin:
        set_up_the_guide(address)
        words = [sys.executable, "-W", "error", "-c", code]
        shell = environment(address)
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, env=shell) as worker:
            try:
                assert worker.stdout is not None
                assert worker.stdout.readline() == "shipped book\n"
                with BatchProducer(address) as producer:
                    bad = producer.send("parcels", b"no JSON", partition=0)
                    producer.send("parcels", b'{"item": "pen"}', partition=0)
                assert worker.stdout.readline() == "shipped pen\n"
                worker.send_signal(signal.SIGTERM)
                assert worker.wait(60) == 0
            finally:
                worker.kill()
        assert admin.describe_group(group_id).state == "empty"
        until(lambda: admin.describe_group(group_id).lag == 0)
        letters = admin.list_dead_letters("parcels", group_id)
    assert [letter.offset for letter in letters] == [bad.result().offset]


SIGTERM_DURING_RECORD = """
import builtins

def print(value):  # what the example does with a record
    builtins.print(value)
    signal.raise_signal(signal.SIGTERM)
"""


def test_manual_loop_example_acks_processed_records_on_sigterm(tmp_path: Path) -> None:
    address = free_address()
    code = list(filter(is_worker, blocks("python")))[2]
    code = SIGTERM_DURING_RECORD + code
    with broker_from("ringlog broker", tmp_path, environment(address)), Admin(address) as admin:
        admin.create_topic("parcels")
        with BatchProducer(address) as producer:
            for value in (b"book", b"pen", b"ink"):
                producer.send("parcels", value)
        words = [sys.executable, "-W", "error", "-c", code]
        handled = subprocess.check_output(words, env=environment(address), timeout=60).split()
        group = admin.describe_group("packers")
    (row,) = group.partitions
    assert handled
    assert (group.state, row.committed, row.retrying) == ("empty", len(handled), 0)


TRICKLE = """
from ringlog.client import BatchProducer, Consumer

class Trickled(Consumer):
    def poll(self, timeout):
        producer.send("t", b"drop").result()
        return super().poll(60)

def write(batch):
    print(len(batch))
    raise SystemExit

with BatchProducer() as producer, Trickled("t", group_id="g") as consumer:
    write_in_bulk(consumer, write, most_s=0.01)
"""


def test_bulk_write_example_flushes_while_records_trickle_in(tmp_path: Path) -> None:
    """No poll is empty, and waiting for 200 records would exceed the first record's ack timeout."""
    address = free_address()
    (code,) = [block for block in blocks("python") if "def write_in_bulk" in block]
    with broker_from("ringlog broker", tmp_path, environment(address)), Admin(address) as admin:
        admin.create_topic("t")
        words = [sys.executable, "-c", code + TRICKLE]
        assert 0 < int(subprocess.check_output(words, env=environment(address))) < 200


def test_cluster_example_brokers_find_each_other(
    tmp_path: Path, zookeeper: ZooKeeperChroot, monkeypatch: pytest.MonkeyPatch
) -> None:
    (block,) = [block for block in blocks("sh") if "--zookeeper" in block]
    addresses = [free_address() for _ in range(3)]
    assert ringlog("keys", "init", str(tmp_path)).returncode == 0
    monkeypatch.setenv("RINGLOG_CREDENTIALS", str(tmp_path / "admin.key"))
    with ExitStack() as running:
        for number, args in enumerate(block.splitlines()):
            command = re.sub(r"--listen \S+", f"--listen {addresses[number]}", args, count=1)
            command = re.sub(r"--peer-listen \S+", f"--peer-listen {free_address()}", command)
            command = re.sub(r"--zookeeper \S+", f"--zookeeper {zookeeper.hosts}", command)
            assert command.endswith(" --broker-key broker.key")
            folder = tmp_path / str(number)
            folder.mkdir()
            for name in ("broker.key", "zookeeper.auth"):
                shutil.copy(tmp_path / name, folder)
            running.enter_context(broker_from(command, folder, environment(addresses[number])))
        with Admin(addresses) as admin:
            until(lambda: [row.broker_id for row in admin.describe_cluster().brokers] == [1, 2, 3])


def assert_no_traceback(done):
    printed = done.stdout + done.stderr
    assert not re.search(r"Traceback|ERROR", printed), printed


@pytest.mark.parametrize("last_byte", [b"\n", b"x"])
def test_quickstart_round_trips_a_file(tmp_path: Path, last_byte: bytes) -> None:
    sent = bytes(range(256)) * 50 + b"\r\n\n" + last_byte
    (tmp_path / "file").write_bytes(sent)
    shell = {**os.environ, "RINGLOG_VENV": sys.prefix, "XDG_CACHE_HOME": str(tmp_path / "cache")}
    done = subprocess.run(
        [ROOT / "tools/quickstart", "file"],
        cwd=tmp_path,
        env=shell,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    back = sent if sent.endswith(b"\n") else sent + b"\n"
    records = back.count(b"\n")
    assert f"{records} records, {len(back)} bytes" in done.stdout
    assert list((tmp_path / "cache").rglob("quickstart.*")) == []


@pytest.mark.parametrize(
    ("options", "data", "crash"),
    [
        ([], "ringlog-data", "killing the broker"),
        pytest.param(["--cluster"], "ringlog-data.cluster", "taken over", marks=pytest.mark.long),
    ],
)
@pytest.mark.timeout(400)
def test_quickstart_shows_the_jobs_and_keeps_running(tmp_path, options, data, crash):
    shell = {**os.environ, "RINGLOG_VENV": sys.prefix, "XDG_CACHE_HOME": str(tmp_path / "cache")}
    command = [str(ROOT / "tools/quickstart"), "--keep", *options]
    done = subprocess.run(
        command, cwd=tmp_path, env=shell, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    (pid,) = re.findall(r"kill (\d+)$", done.stdout, re.MULTILINE)
    (again,) = re.findall(r"read again: +(.*)$", done.stdout, re.MULTILINE)
    try:
        assert_no_traceback(done)
        for result in (crash, "1 dead letter", "replayed 100,000 of 100,000"):
            assert result in done.stdout
        read = subprocess.run(["bash", "-c", again], capture_output=True, check=True).stdout
        assert read == (ROOT / "README.md").read_bytes()
        assert (tmp_path / data).is_dir()
    finally:
        os.kill(int(pid), signal.SIGTERM)


@needs(*ZOOKEEPER)
@pytest.mark.timeout(400)
def test_quickstart_cluster_shows_the_jobs_and_cleans_up(tmp_path):
    shell = {**os.environ, "RINGLOG_VENV": sys.prefix}
    command = [str(ROOT / "tools/quickstart"), "--cluster"]
    done = subprocess.run(
        command, cwd=tmp_path, env=shell, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert_no_traceback(done)
    for result in ("has taken over", "1 dead letter", "replayed 100,000 of 100,000"):
        assert result in done.stdout
    (data,) = re.findall(r"data in (.*)", done.stderr)
    assert not Path(data).exists()
