"""A job keeps the shape of its values, whichever release began it.

`job_positions.json` has the positions that 0.11.0 and 0.12.0 stored for each of `JOBS`, after a run
over its first text. Do not change it.
"""

import json
import shlex
from pathlib import Path
from typing import NamedTuple

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.jobs.positions import prepare_topic
from tests.features.file_jobs import conftest
from tests.features.file_jobs.conftest import append

address = conftest.address
target = conftest.target
_in_the_folder = conftest._in_the_folder

POSITIONS = json.loads(Path(__file__).with_name("job_positions.json").read_text())


class Job(NamedTuple):
    path: str
    options: str
    first: str
    added: str
    value: bytes
    """What 0.11.0 would have stored for the added text."""


JOBS = {
    "bytes": Job("a.csv", "", "\ufeffa,b\r\n\r\n1,2\r\n", "3,4\r\n", b"3,4\r"),
    "keys": Job("a.txt", "--key-separator=:", "k:1\r\n", "k:2\r\n", b"2\r"),
    "text": Job("a.json", "--text", "1%\r9%\n\n", "2%\r8%\r\n", b"2%\r8%"),
    "CR": Job("a.txt", "--text", "1\r2\r", "3\r", b"3"),
    "CSV": Job("a.csv", "--format=csv", "a,b\n1,2\n", "3,4\n", b"3,4"),
    "JSON": Job("a.txt", "--format=csv --csv-as-json", "a,b\n1,2\n", "3,4\n", b'{"a":"3","b":"4"}'),
    "time": Job(
        "a.jsonl",
        "--timestamp-field=t",
        '{"t":"2024-03-04"}\n',
        '{"t":"2024-03-05"}\n',
        b'{"t":"2024-03-05"}',
    ),
    "named": Job("day=1/a.jsonl", "", "{}\n", '{"n":2}\n', b'{"n":2}'),
    "zeros": Job("in/month=01/a.jsonl", "", "{}\n", '{"n":2}\n', b'{"n":2,"month":1}'),
}


def begin(target, release, name):
    """Set a job up as that release left it, let its file grow, and return its input."""
    job = JOBS[name]
    with Admin(target.address) as admin, BatchProducer(target.address) as producer:
        prepare_topic(admin, target.topic)
        for part, position in POSITIONS[release][name].items():
            jobs = f"{target.topic}.ringlog-jobs"
            producer.send(jobs, json.dumps(position), f"nightly/{part}").result()
            producer.send_many(target.topic, ["earlier"] * position["records"]).result()
    append(job.path, job.first + job.added)
    return "in" if job.path.startswith("in/") else job.path


def new_values(target):
    return [one.value for one in target.records() if one.value != b"earlier"]


def run_as_advised(target, text):
    target.run(*shlex.split(text.partition("run: ringlog ")[2]))


@pytest.mark.parametrize("name", JOBS)
def test_a_job_of_0_11_0_goes_on_as_before(target, name):
    job = JOBS[name]
    words = [begin(target, "0.11.0", name), *job.options.split()]
    assert "--files-are logs" in target.produce(*words, "--job=nightly", code=2)
    if name == "CSV":
        run_as_advised(target, target.job(*words, code=2))
        words.pop()
    target.job(*words)
    append(job.path, job.added)
    target.job(*words)
    assert new_values(target) == [job.value] * 2


@pytest.mark.parametrize(
    ("name", "options"),
    [("JSON", ""), ("CSV", ""), ("time", "--timestamp-field=t --timestamp-zone=UTC")],
)
def test_its_command_may_follow_the_new_defaults(target, name, options):
    target.job(begin(target, "0.11.0", name), *options.split())
    assert new_values(target) == [JOBS[name].value]


@pytest.mark.parametrize(
    ("name", "options"),
    [("bytes", "--format=csv"), ("text", "--format=bytes"), ("JSON", "--format=csv-text")],
)
def test_another_format_is_refused_with_the_right_command(target, name, options):
    text = target.job(begin(target, "0.11.0", name), options, code=2)
    assert not new_values(target)
    run_as_advised(target, text)
    assert new_values(target) == [JOBS[name].value]


def test_the_format_must_be_stated_if_the_checksum_does_not_show_it(target):
    text = target.job(begin(target, "0.11.0", "CSV"), "--format=csv", "--csv-short-rows", code=2)
    assert "has not stored its format" in text
    run_as_advised(target, text)
    assert new_values(target) == [b"3,4"]


@pytest.mark.parametrize(
    ("name", "value"), [("bytes", b'{"a":"3","b":"4"}'), ("named", b'{"n":2,"day":1}')]
)
def test_a_job_of_0_12_0_goes_on(target, name, value):
    target.job(begin(target, "0.12.0", name))
    assert new_values(target) == [value]


def test_a_new_job_stores_its_format(target):
    target.job(append("a.csv", "a,b\n1,2\n"))
    Path("a.csv").rename("a.old")
    text = target.job(append("a.old", "3,4\n"), "--format=csv-text", code=2)
    run_as_advised(target, text)
    assert "cannot change" in target.job("a.old", "--key-separator=,", code=2)
    assert target.values() == [{"a": "1", "b": "2"}, {"a": "3", "b": "4"}]
