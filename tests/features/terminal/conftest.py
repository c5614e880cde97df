"""A broker after a small incident, and a way to run commands against it."""

import io
from typing import NamedTuple

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.cli import main
from tests.fixtures.waiting import until


class Result(NamedTuple):
    code: int
    out: str
    err: str


def fail_records(address, topic, group_id, reason_of):
    """Process a topic, and dead-letter each record for which `reason_of` returns a reason."""
    with Consumer(topic, group_id=group_id, bootstrap_servers=address) as consumer:

        def handle(record):
            if reason := reason_of(record):
                consumer.reject(record, reason)

        consumer.run(handle, until_end=True)
    with Admin(address) as admin:
        until(lambda: admin.describe_group(group_id).lag == 0)


@pytest.fixture
def shop(broker):
    """`orders` has 10 records. `billing` has rejected the last 3, and `mail` has processed 4."""
    with Admin(broker.address) as admin:
        admin.create_topic("orders", 2, config={"retention.ms": "1d"})
        with BatchProducer(broker.address) as producer:
            for number in range(10):
                value = f"order {number}"
                producer.send("orders", value, key="anna", partition=0, headers=[("via", b"web")])
                producer.flush()  # one record in each batch, so that the log's size is fixed
        reasons = {7: "no stock", 8: "card declined", 9: "no stock"}
        fail_records(broker.address, "orders", "billing", lambda one: reasons.get(one.offset))
        admin.reset_group("mail", "orders", {0: 4, 1: 0}, create=True)
        yield admin


@pytest.fixture
def piped(capsys, monkeypatch, tmp_path):
    """Run a command in this process, with pipes. Its configuration folder is `tmp_path`."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))

    def run(*arguments, typed=""):
        monkeypatch.setattr("sys.stdin", io.StringIO(typed))
        capsys.readouterr()
        return Result(main(list(map(str, arguments))), *capsys.readouterr())

    return run
