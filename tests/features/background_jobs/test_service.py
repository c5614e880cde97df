"""The guide's recipes, and the options of a worker that runs them."""

import re
import runpy
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from ringlog.client import Admin, Consumer
from tests.features.worker.test_worker import Shop, logged
from tests.fixtures import processes
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import until

EXAMPLE = ROOT / "examples/background_jobs.py"
COUNTING = """
from prometheus_client import Counter, Gauge
PAGES = Counter("shop_pages", "Pages.")
Gauge("shop_stock", "From a database that is down.").set_function(lambda: 1 / 0)
def counts(order: Order):
    PAGES.inc(order.total)
    print("counted", order.total)
"""


def test_the_guide_shows_the_code_of_the_example():
    lines = [line.partition("  # ")[0] for line in EXAMPLE.read_text().splitlines()]
    page = (ROOT / "docs/guides/background-jobs.md").read_text()
    shown = "".join(re.findall(r"```py\n(.*?)```", page, re.DOTALL)).splitlines()
    assert len(shown) > 40
    assert [line for line in shown if line not in lines] == []


def test_the_guides_workers_reply_for_every_job(broker, tmp_path, monkeypatch):
    variables = {"RINGLOG_BOOTSTRAP_SERVERS": broker.address, "DOCUMENTS": str(tmp_path)}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    shell = processes.environment(PYTHONPATH=str(EXAMPLE.parent), **variables)
    with Admin(broker.address) as admin:
        admin.create_topic("bulk")
        admin.create_topic("urgent")
        admin.create_topic("status", config={"cleanup.policy": "compact"})
    page = (ROOT / "docs/guides/background-jobs.md").read_text().replace("\\\n", "")
    (worker,) = re.findall(r"^ringlog (worker background_jobs.*)$", page, re.MULTILINE)
    program = runpy.run_path(str(EXAMPLE))
    submit, status = program["submit"], program["status"]
    with program["connected"]():
        jobs = [submit("Sales rose sharply in May", "urgent"), submit(""), submit("Never mind")]
        program["cancel"](jobs[2])
        with processes.running(*worker.split(), shell=shell), Admin(broker.address) as admin:
            until(lambda: status(jobs[0]) and admin.describe_group("summaries").lag == 0)
            program["report_failures"](until_end=True)
            expected = ["done", "failed", "cancelled"]
            until(lambda: [status(job).get("state") for job in jobs] == expected)
        assert status(jobs[0])["summary"] == "Sales rose sharply"


@pytest.mark.parametrize(
    ("cancel_at", "reports", "last"),
    [(None, [0, 64, 128, 192], "done"), (100, [0, 64], "cancelled")],
)
def test_a_job_reports_and_checks_once_a_second(
    broker, tmp_path, monkeypatch, cancel_at, reports, last
):
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
    monkeypatch.setenv("DOCUMENTS", str(tmp_path))
    with Admin(broker.address) as admin:
        admin.create_topic("bulk")
        admin.create_topic("status", config={"cleanup.policy": "compact"})
    program = runpy.run_path(str(EXAMPLE))["summarize"].__globals__
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)

    def ask_model(text):
        for number, word in enumerate(text.split()):
            clock.now += 1 / 64
            if number == cancel_at:
                program["cancel"](job_id)
            yield word

    program.update(ask_model=ask_model, time=clock)
    with program["connected"]():
        job_id = program["submit"]("word " * 200)
        program["summarize"](program["Job"](job_id))
    with Consumer("status", auto_offset_reset="earliest", value_deserializer="json") as reader:
        records = []
        until(lambda: records.extend(reader.poll(0.1)) or last in states(records, job_id))
    sent = [record.value for record in records if record.key.decode() == job_id]
    assert sent[:-1] == [{"state": "running", "words": count} for count in reports]


def states(records, job_id):
    return [record.value["state"] for record in records if record.key.decode() == job_id]


def test_a_worker_shows_its_output_metrics_release_and_rate(broker, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    shop = Shop(tmp_path, broker.address)
    with (tmp_path / "shop.py").open("a") as module:
        module.write(COUNTING)
    shop.send({"total": 3}, {"total": 4})
    options = ["--metrics-listen=127.0.0.1:0", "--release=v2 (abc)", "--rate=1/h", "--processes=1"]
    with shop.worker("counts", *options, f"--priority={shop.name}") as process:
        connection = HTTPConnection("127.0.0.1", int(logged(process, r":(\d+)/metrics")[1]))
        assert logged(process, r"rate of (\S+)")[1] == "1/h"
        assert process.stdout.readline() == b"counted 3\n"
        connection.request("GET", "/metrics")
        with connection.getresponse() as response:
            page = response.read().decode()
        with Admin(broker.address) as admin:
            until(lambda: admin.describe_group(shop.name).why)
        described = processes.ringlog("group", "describe", shop.name, "-b", broker.address)
    assert "shop_pages_total 3.0" in page
    assert 'ringlog_worker_health{state="ok"} 1.0' in page
    names = re.findall(r"^# TYPE (\S+)", page, re.MULTILINE)
    assert len(names) == len(set(names))
    assert b"v2 (abc)" in described.stdout
    assert b"the rate of 1/h limits the group" in described.stdout + described.stderr
