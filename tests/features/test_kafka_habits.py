"""Each name in the table of Kafka's names raises Python's usual error, with the remedy."""

import asyncio
import inspect
import re
import threading
from unittest import mock

import pytest

import ringlog
from ringlog.client import kafka_names
from tests.fixtures.processes import run_program

TABLES = {
    "BatchProducer": kafka_names.PRODUCER,
    "Consumer": kafka_names.CONSUMER,
    "Admin": kafka_names.ADMIN,
}


def use(client, name):
    if "=" not in name:
        return getattr(client, name)
    method, _, keyword = name.rstrip("=)").rpartition("(")
    function = getattr(client, method) if method else type(client)
    assert keyword not in inspect.signature(function).parameters, "the table hides a real keyword"
    return asyncio.run(function(**{keyword: 1}))


@pytest.mark.parametrize("prefix", ["", "Async"])
@pytest.mark.parametrize("kind", TABLES)
def test_the_error_names_the_remedy(kind, prefix):
    client = getattr(ringlog, prefix + kind)(bootstrap_servers="127.0.0.1:1")
    for name, advice in kafka_names.by_name(kafka_names.EVERY_CLIENT, TABLES[kind]).items():
        with pytest.raises(TypeError if "=" in name else AttributeError, match=re.escape(advice)):
            use(client, name)
        assert name not in dir(client)


def test_classes_deliveries_and_records(broker):
    with pytest.raises(AttributeError, match="Use `BatchProducer`"):
        ringlog.KafkaProducer()
    with pytest.raises(AttributeError, match="`poll` raises errors"):
        ringlog.Record().error()
    with ringlog.Admin(broker.address) as admin, ringlog.BatchProducer(broker.address) as producer:
        admin.create_topic("t")
        with pytest.raises(AttributeError, match="Use `result"):
            producer.send("t", b"").get()


def test_an_application_may_have_those_names():
    class Worker(ringlog.Consumer, threading.Thread):
        pass

    worker = Worker(bootstrap_servers="127.0.0.1:1")
    worker.topics = ["orders"]
    assert (worker.topics, worker.start.__func__) == (["orders"], threading.Thread.start)
    assert all(hasattr(Worker, name) for name in dir(Worker))
    mock.create_autospec(ringlog.Consumer).poll(mock.ANY)


def test_help_has_whole_summaries_and_imports_no_command():
    done = run_program(
        "import sys; from ringlog.tools.cli import COMMANDS, main; main(['--help']); "
        "assert not [one for one in COMMANDS.values() if f'ringlog.tools.cli.{one}' in sys.modules]"
    )
    assert done.returncode == 0, done.stderr
    assert "Consumer groups:" in done.stdout
    assert not re.search(r"[a-z,]\.\.\.$", done.stdout, re.MULTILINE)
