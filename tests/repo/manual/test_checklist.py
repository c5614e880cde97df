"""The manual's programs survive the faults that the production checklist is about.

Two points have their tests elsewhere: a handler that sends in
tests/features/failures/test_nothing_is_quiet.py, and a database that restarts in
tests/peers/test_worker_postgres.py.
"""

import re
import shlex
import socket
import time

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.testing import LocalBroker, LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.metrics.scraping import metrics_address, scrape_when
from tests.features.outbox.shop import Process
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import ringlog
from tests.fixtures.waiting import until

ITEMS = [f"item-{number}" for number in range(10)]
PARCELS = [{"item": item} for item in ITEMS]


def page(name):
    return (ROOT / f"docs/{name}.md").read_text()


def program(name, text):
    """Return the page's only Python example that contains `text`."""
    blocks = re.findall(r"```python\n(.*?)```", page(name), re.DOTALL)
    (found,) = [block for block in blocks if text in block]
    return found


def edited(code, old, new):
    assert code.count(old) == 1, code
    return code.replace(old, new)


def impatient(code):
    return edited(code, "BatchProducer(", "BatchProducer(delivery_timeout_ms=500, ")


def shipped(process):
    return re.findall(r"^shipped (.*)", process.log, re.MULTILINE)


@pytest.fixture
def python(tmp_path, monkeypatch):
    """Starts Python in the test's folder, with a broker's address and a log of its own."""
    monkeypatch.chdir(tmp_path)
    started = []

    def start(broker, *arguments):
        process = Process(
            tmp_path / f"{len(started)}.log",
            arguments,
            RINGLOG_BOOTSTRAP_SERVERS=broker.address,
            DATABASE_URL=f"sqlite:///{tmp_path}/shop.db",
        )
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.wait()


@pytest.fixture
def service(python, tmp_path):
    """Starts the groups guide's service, as `ringlog worker` or with `Consumer.run`."""

    def start(broker, form="worker", *options, prefix=""):
        if form == "run":
            return python(broker, "-c", prefix + program("guides/groups", "# warehouse.py"))
        (tmp_path / "shipping.py").write_text(prefix + program("guides/groups", "# shipping.py"))
        line = re.search(r"\$ (ringlog worker .*) 2>", page("guides/groups"))[1]
        return python(broker, "-m", *shlex.split(line), *options)

    return start


@pytest.fixture
def local():
    with LocalBroker() as broker:
        yield broker


@pytest.fixture
def full(tmp_path):
    """A broker that has the topic `orders` and no free disk space."""
    with LocalBroker(directory=tmp_path / "data") as broker:
        broker.create_topic("orders")
    with LocalBroker(directory=tmp_path / "data", disk_reserve_bytes=2**40) as broker:
        yield broker


def test_a_script_fails_if_its_records_are_not_stored(python, full):
    script = python(full, "-c", impatient(program("tutorial", "# send.py")))
    assert script.exit_code() == 1
    assert "DeliveryFailed" in script.log
    assert full.records("orders") == []


REPORT_ERRORS = """
import logging, time

class Pager(logging.Handler):
    def emit(self, entry):
        print("paged for", entry.undelivered_records, flush=True)

logging.getLogger("ringlog.client").addHandler(Pager(logging.ERROR))
"""
KEEP_SENDING = """
    while True:
        time.sleep(0.1)
        producer.send("orders", {"item": "ink"})
"""


def test_a_producer_that_stays_open_raises_its_losses(python, full):
    code = REPORT_ERRORS + impatient(program("tutorial", "# send.py")) + KEEP_SENDING
    process = python(full, "-c", code)
    process.wait_for_log("paged for")
    assert process.exit_code() == 1
    assert "this record was not sent" in process.log
    assert full.records("orders") == []


POST_REFUND = """
import sys
from fastapi.testclient import TestClient

with TestClient(app) as client:  # this runs the lifespan
    print("status", client.post(f"/refunds/{sys.argv[1]}").status_code)
"""


@pytest.mark.peers  # FastAPI
def test_a_request_succeeds_only_if_its_record_is_stored(python, local):
    code = program("guides/services", "# refunds.py") + POST_REFUND
    local.create_topic("refunds")
    local.kill()
    python(local, "-c", code, "1").wait_for_log("status 503")
    local.restart()
    python(local, "-c", code, "2").wait_for_log("status 200")
    assert [one.value for one in local.records("refunds")] == [b"2"]


@pytest.fixture
def place(python, local):
    """Places an order with the outbox guide's function."""
    local.create_topic("orders")

    def run(number):
        code = program("guides/outbox", "# shop.py")
        code += f"Base.metadata.create_all(engine)\nplace({number}, {number})"
        process = python(local, "-c", code)
        assert process.exit_code() == 0, process.log

    return run


def test_the_outbox_publishes_an_order_that_was_placed_during_an_outage(python, local, place):
    local.kill()
    place(1)
    local.restart()
    line = re.search(r"\$ (ringlog outbox relay .*)", page("guides/outbox"))[1]
    assert python(local, "-m", *shlex.split(line)).exit_code() == 0
    assert [one.value for one in local.records("orders")] == [b'{"total":1}']


@pytest.mark.long
def test_the_second_relay_takes_over_from_a_killed_relay(python, local, place):
    line = re.search(r"^ringlog outbox relay .*--redundant.*", page("guides/outbox"), re.MULTILINE)
    words = shlex.split(edited(line[0], "0.0.0.0:9100", f"{HOST}:0"))
    place(1)
    first = python(local, "-m", *words)
    until(lambda: local.records("orders"))
    second = python(local, "-m", *words)
    second.wait_for_log("metrics on")
    first.kill()
    place(2)
    until(lambda: len(local.records("orders")) > 1, lambda: second.log)
    assert "taking over" in second.log
    assert [one.key for one in local.records("orders")] == [b"1", b"2"]


CRASH_BEFORE_THE_ACK = """
import os

def book_and_crash(record):
    book(record)
    os._exit(9)

with Consumer("""


def test_an_idempotent_handler_survives_a_crash_between_its_commit_and_the_ack(python, local):
    local.create_topic("orders")
    assert python(local, "-c", program("guides/envelopes", "BatchProducer")).exit_code() == 0
    code = program("guides/envelopes", "@idempotent")
    crashing = edited(code, "with Consumer(", CRASH_BEFORE_THE_ACK)
    crashing = edited(crashing, "run(book,", "run(book_and_crash,")
    assert python(local, "-c", crashing).exit_code() == 9
    with Admin(local.address) as admin:
        assert admin.describe_group("accounts").lag == 2
    again = python(local, "-c", code)
    assert again.exit_code() == 0
    assert again.log.splitlines()[-1] == "[(12,)]"


# The guide's handlers only print, so these replace `print` with a call that can fail.
CALL_A_SERVER = """
import builtins, socket

def print(*words, **options):
    socket.create_connection({address!r}).close()
    builtins.print(*words, **options)
"""
HAVE_A_BUG = """
def print(*words, **options):
    misspelled(*words)
"""


@pytest.mark.parametrize("form", ["run", pytest.param("worker", marks=pytest.mark.long)])
def test_a_service_waits_out_an_outage(service, local, form):
    address = (HOST, free_port())
    local.produce("parcels", *PARCELS)
    process = service(local, form, prefix=CALL_A_SERVER.format(address=address))
    process.wait_for_log("has slowed down")
    time.sleep(5)  # longer than a record's four attempts take without a pause
    with socket.create_server(address), Admin(local.address) as admin:
        until(lambda: admin.describe_group("warehouse").lag == 0, lambda: process.log)
        assert admin.describe_group("warehouse").partitions[0].parked == 0
    assert sorted(shipped(process)) == ITEMS


@pytest.mark.parametrize("form", ["worker", pytest.param("run", marks=pytest.mark.long)])
def test_a_bug_makes_dead_letters_that_the_fixed_service_gets_again(service, local, form):
    local.produce("parcels", *PARCELS)
    broken = service(local, form, prefix=HAVE_A_BUG)
    with Admin(local.address) as admin:
        broken.wait_for_log("will become a dead letter")
        until(lambda: admin.count_dead_letters("parcels", "warehouse") == len(ITEMS))
        assert "NameError" in broken.log
        broken.terminate()
        assert broken.exit_code() == 0
        admin.redrive("parcels", "warehouse")
    fixed = service(local, "run")  # which can also continue a worker's group
    until(lambda: sorted(shipped(fixed)) == ITEMS, lambda: fixed.log)


def test_a_changed_format_shows_in_the_dead_letters_and_in_the_exit_code(python):
    with LocalBroker(metrics_listen=f"{HOST}:0") as broker:
        broker.create_topic("labels")
        broker.produce("parcels", *(f"<item>{item}</item>" for item in ITEMS))
        job = python(broker, "-c", program("reference/outputs", "# print_labels.py"))
        assert job.exit_code() == 1
        assert "TooManyDeadLetters: 10 of 10" in job.log
        assert broker.records("labels") == []
        address = metrics_address(broker)
        scrape_when(address, "dead_letters_pending", len(ITEMS), group="labels", topic="parcels")


def test_an_outage_beyond_the_retention_loses_records_and_says_so(service):
    with LocalBroker(retention_check_interval_ms=50) as broker, Admin(broker.address) as admin:
        broker.produce("parcels", {"item": "before"})
        assert service(broker, "worker", "--until-end").exit_code() == 0
        broker.produce("parcels", *PARCELS)
        admin.alter_topic("parcels", config={"retention.ms": "100"}, accept_loss=True)
        until(lambda: broker.records("parcels") == [])
        admin.alter_topic("parcels", config={"retention.ms": "604800000"})
        broker.produce("parcels", {"item": "kept"})
        failed = service(broker, "worker", "--until-end")
        assert failed.exit_code() == 3
        assert "deleted or lost before they were read" in failed.log
        worker = service(broker, "worker", "--until-end")
        assert worker.exit_code() == 0
        assert shipped(worker) == ["kept"]
        assert admin.describe_group("warehouse").partitions[0].lost == len(ITEMS)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_an_outage_beyond_the_offsets_retention_repeats_the_records(service, tmp_path, monkeypatch):
    monkeypatch.setattr("ringlog.broker.groups.expiry.EXPIRY_INTERVAL_MS", 1000)
    with (
        InProcessBroker(tmp_path / "data", group_offsets_retention_ms=60_000) as broker,
        Admin(broker.address) as admin,
    ):
        admin.create_topic("parcels")
        with BatchProducer(broker.address, value_serializer="json") as producer:
            producer.send_many("parcels", PARCELS).result()

        def work():
            worker = service(broker, "worker", "--until-end")
            assert worker.exit_code() == 0
            return shipped(worker)

        assert work() == ITEMS
        assert work() == []
        until(lambda: not admin.list_groups(), timeout_s=120)
        assert work() == ITEMS


@pytest.mark.long
@pytest.mark.cluster
def test_a_service_keeps_working_while_a_broker_is_down(service):
    def status():
        return ringlog("cluster", "status", "-b", cluster.address).stdout.decode()

    with LocalCluster() as cluster:
        cluster.produce("parcels", *PARCELS[:5])
        worker = service(cluster)
        worker.wait_for_log("shipped", 5)
        leader = cluster.leader("parcels")
        cluster.kill(leader)
        cluster.produce("parcels", *PARCELS[5:])
        until(lambda: set(shipped(worker)) == set(ITEMS), lambda: worker.log)
        until(lambda: status().startswith("AT RISK"), status)
        cluster.restart(leader)
        until(lambda: status().startswith("healthy"), status)
