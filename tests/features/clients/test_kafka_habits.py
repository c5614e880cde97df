"""Each name in the table of Kafka's names raises Python's usual error, most with the remedy."""

import asyncio
import dataclasses
import inspect
import pydoc
import re
import threading
import typing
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
MEMBERS = {
    **{
        prefix + name: (kafka_names.EVERY_CLIENT, table)
        for prefix in ("", "Async")
        for name, table in TABLES.items()
    },
    "Delivery": (kafka_names.DELIVERY,),
    "AsyncDelivery": (kafka_names.DELIVERY,),
    "Record": (kafka_names.RECORD,),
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
        expected = re.escape(advice) if "=" in name or kind == "Admin" else f"no attribute '{name}'"
        with pytest.raises(TypeError if "=" in name else AttributeError, match=expected):
            use(client, name)
        assert name not in dir(client)


def test_the_error_for_a_class_names_the_remedy():
    with pytest.raises(AttributeError, match="Use `BatchProducer`"):
        ringlog.KafkaProducer()


@pytest.mark.parametrize("name", MEMBERS)
def test_a_class_shows_only_the_members_that_it_has(name):
    kind = getattr(ringlog, name)
    manual = pydoc.render_doc(kind, renderer=pydoc.plaintext)
    for missing in [one for one in kafka_names.by_name(*MEMBERS[name]) if "=" not in one]:
        assert not hasattr(kind, missing)
        assert missing not in dir(kind)
        assert not hasattr(mock.Mock(spec=kind), missing)
        assert not re.search(rf"^ \|  {missing}\b( =|\(|$)", manual, re.MULTILINE)
        protocol = type(typing.Protocol)("Kafka", (typing.Protocol,), {missing: lambda self: None})
        assert not issubclass(kind, typing.runtime_checkable(protocol))


@pytest.mark.parametrize("name", [name for name in MEMBERS if "Admin" not in name])
def test_no_getattr_slows_down_the_path_of_a_record(name):
    assert not hasattr(getattr(ringlog, name), "__getattr__")


def test_a_dataclass_field_may_have_a_kafka_name():
    @dataclasses.dataclass
    class Service(ringlog.Consumer):
        topics: list
        name: str

    assert Service(["orders"], "billing").topics == ["orders"]


def test_advice_hides_neither_a_later_base_nor_the_error_of_a_property():
    class Settings:
        def __getattr__(self, name):
            return name.upper()

    class Configured(ringlog.Admin, Settings):
        pass

    class Broken(ringlog.Admin):
        @property
        def start(self):
            return self.misspelled

    with Configured("127.0.0.1:1") as configured, Broken("127.0.0.1:1") as broken:
        assert configured.start == "START"
        with pytest.raises(AttributeError, match="'misspelled'"):
            _ = broken.start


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
