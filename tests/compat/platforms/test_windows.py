"""Clients and commands on Windows, against a Linux broker that requires keys."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ringlog.client import Admin
from ringlog.testing import LocalBroker
from ringlog.tools.cli import COMMANDS, SERVER_COMMANDS
from tests.compat.platforms.conftest import RINGLOG
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster

TEXT = "Zoë paid 5 ₹ in 東京"


@pytest.fixture
def broker(windows):
    with LocalBroker(keys=True) as running:
        running.create_topic("payments", 3)
        windows.use(running)
        yield running


def test_the_programs_of_the_readme(windows, broker):
    readme = (ROOT / "README.md").read_text()
    programs = re.findall(r"^```python\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    greeting, ingest, process, _stages, replay = programs
    assert windows.run(greeting).strip() == "{'text': 'hello'}"
    windows.run(ingest)
    windows.run(process)
    assert windows.run(replay).strip() == "499500"
    assert "the payment is empty" in windows.ringlog("dlq", "show", "payments", "ledger", "--json")


BLOCKING = """
from ringlog import BatchProducer, Consumer

with BatchProducer() as producer, Consumer("payments", group_id="g") as consumer:
    for value in (b"before", b"after"):
        producer.send("payments", value).result()
        record = next(one for one in consumer if one.value == value)
        consumer.ack(record)
        print(value.decode(), flush=True)
        input()
"""
ASYNCIO = """
import asyncio, threading
from ringlog import AsyncBatchProducer, AsyncConsumer

async def main():
    consumer = AsyncConsumer("payments", group_id="g")
    async with AsyncBatchProducer() as producer, consumer:
        for value in (b"before", b"after"):
            await (await producer.send("payments", value))
            async for record in consumer:
                consumer.ack(record)
                if record.value == value:
                    break
            print(value.decode(), flush=True)
            await asyncio.to_thread(input)

asyncio.run(main())
for thread in threading.enumerate():
    if thread.name == "ringlog-readers":
        thread.join()  # a closed client leaves no thread
"""


@pytest.mark.parametrize("program", [BLOCKING, ASYNCIO], ids=["blocking", "asyncio"])
def test_clients_continue_after_a_restart_of_the_broker(windows, broker, program):
    with windows.starting(program) as process:
        assert process.stdout.readline().strip() == b"before", process.stderr.read()
        broker.kill()
        broker.restart()
        output, errors = process.communicate(b"\n\n")
    assert (output.strip(), process.returncode) == (b"after", 0), errors


def test_pubsub(windows, broker):
    program = """
import dataclasses
from ringlog.pubsub import get_pubsub, topic

Job = dataclasses.make_dataclass("Job", [("number", int)])
with get_pubsub() as pubsub:
    consumer = pubsub.create_consumer(topic("jobs"), "workers", Job)
    pubsub.create_producer(topic("jobs"), Job).send(Job(7))
    print(consumer.receive().value().number)
"""
    assert windows.run(program).strip() == "7"


@pytest.mark.parametrize("prefix", ["", "async "], ids=["blocking", "asyncio"])
def test_ctrl_c_stops_a_worker_gently(windows, broker, prefix):
    handler = f"{prefix}def book(value: int):\n    print(value, flush=True)\n"
    (windows.folder / "ledger.py").write_text(handler)
    broker.produce("payments", 42)
    words = ("worker", "ledger:book", "--topic", "payments", "--group", "g")
    with windows.starting(RINGLOG, *words) as worker:
        assert worker.stdout.readline().strip() == b"42", worker.stderr.read()
        windows.press_ctrl_c()
        _, errors = worker.communicate()
    assert worker.returncode == 0, errors
    with Admin(broker.address, credentials=broker.credentials) as admin:
        group = admin.describe_group("g")
    assert (len(group.members), group.lag) == (0, 0)


DJANGO_SETTINGS = """
INSTALLED_APPS = ["ringlog.django"]
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
DATABASES = {"default": SQLITE | {"NAME": "shop.db"}}
"""
DJANGO_HANDLER = """
from django.db import transaction
from ringlog.django import outbox

@transaction.atomic
def book(value: int):
    outbox.send("payments", str(value))
"""


def test_django_relays_its_outbox_and_runs_a_worker(windows, broker):
    (windows.folder / "settings.py").write_text(DJANGO_SETTINGS)
    (windows.folder / "ledger.py").write_text(DJANGO_HANDLER)
    windows.variables["DJANGO_SETTINGS_MODULE"] = "settings"
    manage = "import sys, runpy; sys.path.append('.'); runpy.run_module('django', None, '__main__')"
    broker.create_topic("orders")
    broker.produce("orders", 42)
    windows.run(manage, "migrate")
    windows.ringlog(
        "worker", "ledger:book", "--django", "--topic", "orders", "--group", "g", "--until-end"
    )
    windows.run(manage, "ringlog_relay", "--until-end")
    assert [record.value for record in broker.records("payments")] == [b'"42"']


SQLALCHEMY = """
import sqlalchemy as sa
from ringlog.sqlalchemy import Outbox

outbox = Outbox(metadata := sa.MetaData())
with sa.create_engine("sqlite:///shop.db").begin() as connection:
    metadata.create_all(connection)
    outbox.send(connection, "payments", 42)
"""


def test_a_relay_keeps_its_metrics_port_and_stops_at_ctrl_c(windows, broker):
    windows.run(SQLALCHEMY)
    words = ("outbox", "relay", "--database-url", "sqlite:///shop.db", "--metrics-listen")
    with windows.starting(RINGLOG, *words, "127.0.0.1:0") as relay:
        address = re.search(r"http://(\S+)/metrics", relay.stderr.readline().decode())[1]
        until(lambda: broker.records("payments"), timeout_s=120)
        assert "cannot listen on" in windows.ringlog(*words, address, status=3)
        windows.press_ctrl_c()
        _, errors = relay.communicate()
    assert relay.returncode == 0, errors
    assert [record.value for record in broker.records("payments")] == [b"42"]


def test_ctrl_c_stops_consume(windows, broker):
    broker.produce("payments", b"one")
    with windows.starting(RINGLOG, "consume", "payments", "--from-beginning") as process:
        assert process.stdout.readline() == b"one\n"
        windows.press_ctrl_c()
        _, errors = process.communicate()
    assert process.returncode == 130, errors
    assert b"Traceback" not in errors


def test_a_closed_pipe_ends_consume_without_an_error(windows, broker):
    broker.produce("payments", b"one")
    with windows.starting(RINGLOG, "consume", "payments", "--from-beginning") as process:
        assert process.stdout.readline() == b"one\n"
        process.stdout.close()
        broker.produce("payments", b"two")
        assert process.wait() == 0, process.stderr.read()


def test_output_is_utf_8(windows, broker):
    (windows.folder / "note.txt").write_text(f"{TEXT}\n", "utf-8")
    windows.ringlog("produce", "payments", "--file", "note.txt")
    read = ("consume", "payments", "--from-beginning", "--until-end")
    assert windows.ringlog(*read) == f"{TEXT}\n"
    assert TEXT in windows.ringlog(*read, "--format", "json")
    assert "東京" in windows.ringlog("produce", "payments", "--file", "東京.txt", status=3)


def test_only_the_inputs_of_produce_are_file_patterns(windows, broker):
    for name in ("billing-[1].txt", "billing-[1]b.txt", "billing-1.txt"):
        (windows.folder / name).write_text(f"{name}\n")
    windows.ringlog("produce", "payments", "billing-[1]*.txt")
    values = sorted(record.value for record in broker.records("payments"))
    assert values == [b"billing-[1].txt", b"billing-[1]b.txt"]
    windows.ringlog("user", "add", "ann", "--out", "ann.key")
    windows.ringlog("acl", "allow", "ann", "--topic", "billing-*", "--operations", "read")
    assert "billing-*" in windows.ringlog("acl", "list")


def test_cluster_status_and_doctor(windows, broker):
    assert windows.ringlog("cluster", "status").startswith("healthy")
    checks = json.loads(windows.ringlog("doctor", "--json"))
    assert {"ok"} <= {check["level"] for check in checks} <= {"ok", "note"}


def test_a_refused_connection_is_named(windows):
    assert "connection refused" in windows.ringlog("topic", "list", "-b", "127.0.0.1:1", status=4)


def test_every_client_command_loads(windows):
    program = """
import sys
from ringlog.tools.cli import main
sys.exit(max(main([name, "--help"]) for name in sys.argv[1:]))
"""
    windows.run(program, *COMMANDS.keys() - SERVER_COMMANDS)


def test_the_terminals_layout_and_the_dry_runs_work(windows, broker):
    program = """
import sys
from ringlog.tools.cli import main
sys.stdout.isatty = lambda: True
sys.exit(max(main([*line.split(), "-b", sys.argv[1]]) for line in sys.argv[2:]))
"""
    lines = ["topic create t", "group reset g t --to latest --create", "topic list", "group list"]
    lines += ["group describe g", "topic alter t --config retention.ms=1h --dry-run"]
    windows.run(program, broker.address, *lines)


def test_servers_refuse_and_name_the_remedy(windows):
    program = """
import asyncio, importlib, sys
import ringlog
from ringlog.testing import LocalBroker, LocalCluster
from ringlog.tools.cli import main

sys.stderr = sys.stdout
for words in sys.argv[1:]:
    assert main(words.split()) != 0
for start in (
    LocalBroker().__enter__,
    LocalCluster().__enter__,
    lambda: asyncio.run(ringlog.init()),
    lambda: importlib.import_module("ringlog.broker.server"),
):
    try:
        start()
    except (ringlog.RinglogError, ImportError) as error:
        print(repr(str(error)))
"""
    commands = [*SERVER_COMMANDS, "cluster local"]
    lines = windows.run(program, *commands).splitlines()
    assert len(lines) == len(commands) + 4
    assert all("WSL" in line and "Docker" in line for line in lines), lines


def test_several_worker_processes_are_refused(windows):
    words = ("worker", "a:b", "--topic", "t", "--group", "g", "--processes", "2")
    assert "start the command several times" in windows.ringlog(*words, status=2)


def test_suggested_commands_keep_names_as_text_in_powershell(windows):
    program = r"""
from ringlog.storage.shell import program_command
print(program_command(r"C:\Program Files\python.exe", r"C:\a.csv", "a>=1", '$(x) "y"`\n', ""))
"""
    expected = r'''& "C:\Program Files\python.exe" C:\a.csv "a>=1" "`$(x) ""y""``$([char]10)" ""'''
    assert windows.run(program).strip() == expected


def test_the_client_passes_mypy_for_windows(tmp_path):
    """Errors in the server modules that the client imports only on other systems do not count."""
    cache = Path(os.environ.get("MYPY_CACHE_DIR", tmp_path), "win32")
    options = ("--platform=win32", "--follow-imports=silent", "--no-warn-unreachable")
    modules = ("storage.fs.cross_platform", "tools.launch.cross_platform", "tools.launch.signals")
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *options, f"--cache-dir={cache}", "-p", "ringlog.client"]
        + [word for name in modules for word in ("-m", f"ringlog.{name}")],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
