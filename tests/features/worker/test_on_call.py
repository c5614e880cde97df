"""A worker's metrics and its JSON log show its failures."""

import json
import re
from functools import partial

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.metrics.scraping import get
from tests.fixtures.clients import make_topic
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment, ringlog, running
from tests.fixtures.waiting import until

MODULE = """
import logging, time

class Unavailable(Exception):
    status_code = 503

def summarize(tenant: str):
    logging.getLogger("jobs").warning("summarizing for %s", tenant)
    if tenant == "down":
        raise Unavailable("503 Service Unavailable")
    if tenant == "bad":
        raise KeyError("title\\nforged")
    if tenant == "slow":
        time.sleep(600)

async def summarize_async(tenant: str):
    summarize(tenant)
"""


def prepare(broker, folder, *tenants):
    (folder / "jobs.py").write_text(MODULE)
    make_topic(broker.address, "jobs")
    with BatchProducer(broker.address) as producer:
        for tenant in tenants:
            producer.send("jobs", tenant, key=tenant, partition=0)
    options = ("--topic", "jobs", "--group", "summaries", "-b", broker.address)
    return options, environment(PYTHONPATH=str(folder))


def test_the_calls_of_an_outage_are_in_the_metrics(broker, tmp_path):
    options, shell = prepare(broker, tmp_path, "slow", "down", "ok")
    address = f"{HOST}:{free_port()}"
    options += ("--concurrency", "3", "--metrics-listen", address)

    def scrape():
        page = get(address, "/metrics")[1]
        return {
            name: float(value) for name, value in re.findall(r"^(ringlog\S+) (\S+)$", page, re.M)
        }

    def settled():
        found = scrape()
        is_failing = found['ringlog_worker_failed_calls_total{kind="outage"}'] >= 2
        return is_failing and found["ringlog_worker_running_calls"] == 1 and found

    with (
        running("worker", "jobs:summarize", *options, shell=shell) as process,
        Admin(broker.address) as admin,
    ):
        until(admin.list_groups)
        inspect = partial(admin.inspect_group, "summaries")
        until(lambda: inspect().waiting == 1, inspect)
        found = until(settled, scrape)
        assert admin.describe_group("summaries").partitions[0].retrying == 1
        process.kill()
    failed = found['ringlog_worker_failed_calls_total{kind="outage"}']
    assert found["ringlog_worker_records_nacked_total"] == failed
    assert found['ringlog_worker_failed_calls_total{kind="bad_data"}'] == 0
    assert found["ringlog_worker_queue_seconds_count"] >= 3
    assert found["ringlog_worker_queue_seconds_sum"] > 0
    assert 'ringlog_worker_lag{partition="0",topic="jobs"}' in found
    dashboard = (ROOT / "deploy/grafana-dashboard.json").read_text()
    used = set(re.findall(r"ringlog_worker_\w+", dashboard))
    assert len(used) == 3
    assert used <= {name.partition("{")[0] for name in found}


@pytest.mark.parametrize(
    "words",
    [["jobs:summarize"], ["jobs:summarize_async", "--processes", "1"]],
    ids=["def", "async"],
)
def test_each_line_of_a_json_log_names_its_record(broker, tmp_path, words):
    options, shell = prepare(broker, tmp_path, "ok", "bad")
    options += ("--log-format", "json", "--until-end", "--max-attempts", "2")
    done = ringlog("worker", *words, *options, shell=shell)
    assert done.returncode == 0, done.stderr
    entries = [json.loads(line) for line in done.stderr.splitlines()]

    def records_of(text):
        fields = ("topic", "partition", "offset", "attempt")
        return [tuple(map(one.get, fields)) for one in entries if text in one["message"]]

    assert records_of("summarizing") == [("jobs", 0, 0, 1), ("jobs", 0, 1, 1), ("jobs", 0, 1, 2)]
    assert records_of("will become a dead letter") == [("jobs", 0, 1, 2)]
    assert records_of("was assigned jobs-0") == [(None,) * 4]
    assert any("KeyError" in one.get("exception", "") for one in entries)
    assert all(one["pid"] and one["time"] and one["level"] for one in entries)


@pytest.mark.parametrize("log_format", ["text", "json"])
@pytest.mark.parametrize("function", ["summarize", "summarize_async"])
def test_a_fatal_error_is_the_last_line_and_no_other(broker, tmp_path, function, log_format):
    options, shell = prepare(broker, tmp_path, "bad")
    options += ("--log-format", log_format, "--until-end", "--max-attempts", "1")
    done = ringlog("worker", f"jobs:{function}", *options, shell=shell)
    assert done.returncode == 3, done.stderr
    lines = done.stderr.decode().splitlines()
    assert [line for line in lines if "1 of 1 records failed" in line] == lines[-1:]
    if log_format == "json":
        assert list(map(json.loads, lines))[-1]["level"] == "error"


def test_a_failed_import_is_json_too(broker, tmp_path):
    options, shell = prepare(broker, tmp_path)
    (tmp_path / "jobs.py").write_text("1 / 0")
    done = ringlog("worker", "jobs:summarize", *options, "--log-format", "json", shell=shell)
    traceback, error = map(json.loads, done.stderr.splitlines())
    assert "jobs.py" in traceback["exception"]
    assert (done.returncode, "ZeroDivisionError" in error["message"]) == (2, True)
