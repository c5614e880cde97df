"""A repeated option that selects things drops none of its values in silence."""

import json
import re

import click
import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.testing import LocalBroker
from ringlog.tools.cli import cli, main
from ringlog.tools.cli.exits import Exit
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.clients import make_topic

SELECTING = {"--broker", "--file", "--groups", "--match", "--only", "--topics", "--zookeeper"}


def commands(command=cli, words=()):
    yield " ".join(words), command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), (*words, name))


def parsed(name, arguments):
    return dict(commands())[name].make_context(name, arguments.split()).params


def test_no_selecting_option_keeps_only_its_last_value():
    assert not [
        (name, option.opts)
        for name, command in commands()
        for option in command.params
        if SELECTING.intersection(option.opts) or ",..." in (option.metavar or "")
        if type(option) is click.Option and not option.multiple
        # A benchmark's --topics is a count, and selects nothing.
        if not (name.startswith("bench ") and isinstance(option.type, click.IntRange))
    ]


def test_servers_and_partitions_add_up(broker, capsys):
    servers = ["-b", broker.address, "-b", broker.address.replace("localhost", HOST)]
    assert main(["topic", "create", "t", "--partitions=1", "--partitions=3", *servers]) == 0
    with BatchProducer(broker.address) as producer:
        for number in range(9):
            producer.send("t", b"", partition=number % 3)
    chosen = ["t", "--partition=0", "--partition=2", *servers]
    assert "warning" not in capsys.readouterr().err
    assert main(["cluster", "compare", *chosen, "--json"]) == 0
    assert [one["partition"] for one in json.loads(capsys.readouterr().out)] == [0, 2]
    with Admin(broker.address) as admin:
        for offsets, code, starts in (
            ([1, 2, 3], Exit.USAGE, [0, 0, 0]),
            ([1, 2], Exit.DONE, [1, 0, 2]),
            ([-1], Exit.DONE, [3, 0, 3]),
        ):
            options = [f"--before-offset={offset}" for offset in offsets]
            assert main(["topic", "delete-records", *chosen, *options]) == code
            assert [one.log_start for one in admin.describe_topic("t").partitions] == starts


def test_a_deletion_names_its_whole_selection_first(broker, capsys):
    make_topic(broker.address, "t", partitions=2)
    options = ["--partition=0", "--before-offset=0", "--partition=1", "--before-offset=-1"]
    assert main(["topic", "delete-records", "t", *options, "-b", broker.address]) == 0
    first, second, *_ = capsys.readouterr().err.splitlines()
    assert first.endswith("deleting the records before offset 0 of t-0")
    assert second.endswith("deleting all records of t-1")
    main(["dlq", "discard", "t", "g", "--record=0@1", "--record=0@2", "-b", broker.address])
    assert "selecting 0@1 and 0@2" in capsys.readouterr().err


def test_an_earlier_server_never_stands_in_for_one_that_is_down(broker, capsys):
    make_topic(broker.address, "t")
    assert main(["topic", "delete", "t", "-b", broker.address, "-b", f"{HOST}:{free_port()}"]) == 4
    assert "-b a,b" in capsys.readouterr().err
    with Admin(broker.address) as admin:
        assert "t" in admin.list_topics()


def test_servers_of_another_cluster_are_overridden(broker, capsys):
    alias = broker.address.replace("localhost", HOST)
    with LocalBroker() as other:
        assert main(["topic", "create", "t", "-b", broker.address, "-b", other.address]) == 0
        assert f"{broker.address} is in another cluster" in capsys.readouterr().err
        assert other.records("t") == []
        sources = f"--source {alias} --source {other.address} --source {broker.address}"
        found = parsed("mirror run", f"{sources} --target {alias} --target {other.address}")
        assert (found["source"], found["target"]) == (f"{alias},{broker.address}", other.address)
        standbys = f"--standby-servers {alias} --standby-servers {other.address}"
        found = parsed("worker", f"jobs:run --topic t --group g {standbys}")
        assert found["standby_servers"] == other.address
    assert main(["topic", "list", "-b", broker.address, "-b", f"{HOST}:port"]) == Exit.USAGE


def test_patterns_add_up_but_zookeeper_hosts_do_not(capsys):
    sites = "--source a:1 --target d:1"
    found = parsed(
        "mirror run", f"{sites} --topics (?i)a --topics b.* --arbiter x:1/r --arbiter y:1"
    )
    assert found["arbiter"] == "y:1"
    assert "selecting what matches '(?i)a' or 'b.*'" in capsys.readouterr().err
    names = ["A", "ab", "B", "bc"]
    assert [name for name in names if re.fullmatch(found["topics"], name)] == ["A", "bc"]


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("dlq redrive", "t g --match (a --match b)", "not a regular expression"),
        ("dlq redrive", r"t g --match (a) --match (b)\1", "by its number"),
        ("cluster can-stop", "--broker 1 --broker 2", "one at a time"),
    ],
)
def test_values_that_cannot_add_up_are_refused(name, arguments, message):
    with pytest.raises(click.BadParameter, match=message):
        parsed(name, arguments)


@pytest.mark.parametrize(
    ("name", "first", "last"),
    [
        ("broker", "--zookeeper a:1/x", "--zookeeper b:1/y"),
        ("broker", "--zookeeper a:1", "--zookeeper b:1"),
        ("import kafka", "--source a:1", "--source b:1 --target c:1"),
        ("restore", "--cluster a", "--from file:///backups --cluster b --target c:1"),
    ],
)
def test_an_override_still_works_and_warns(name, first, last, capsys):
    assert parsed(name, f"{first} {last}") == parsed(name, last)
    assert "is repeated; only" in capsys.readouterr().err


def test_a_settings_file_that_is_not_read_gets_a_warning(tmp_path, capsys):
    (last := tmp_path / "last.toml").touch()
    assert parsed("broker", f"--config first.toml --config {last}")["config_file"] == last
    assert f"only '{last}' is read" in capsys.readouterr().err


def test_a_server_that_refuses_the_key_is_not_replaced_by_an_earlier_one(broker, capsys):
    with LocalBroker(keys=True, redirect=False) as secured:
        assert main(["topic", "create", "t", "-b", broker.address, "-b", secured.address]) != 0
        assert f"only {secured.address!r} is used" in capsys.readouterr().err
        alias = secured.address.replace(HOST, "localhost")
        given = f"--source {alias} --source {secured.address} --target {broker.address}"
        found = parsed("mirror run", f"{given} --source-credentials {secured.credentials}")
        assert found["source"] == f"{alias},{secured.address}"
