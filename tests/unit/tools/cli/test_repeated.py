"""A repeated option that selects things drops none of its values."""

import json
import re

import click
import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.tools.cli import cli, main
from ringlog.tools.cli.exits import Exit
from ringlog.tools.launch.ports import HOST, free_port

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
    ]


def test_servers_and_partitions_add_up(broker, capsys):
    servers = ["-b", broker.address, "-b", f"{HOST}:{free_port()}"]
    assert main(["topic", "create", "t", "--partitions=1", "--partitions=3", *servers]) == 0
    with BatchProducer(broker.address) as producer:
        for number in range(9):
            producer.send("t", b"", partition=number % 3)
    chosen = ["t", "--partition=0", "--partition=2", *servers]
    capsys.readouterr()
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


def test_patterns_and_zookeeper_hosts_add_up():
    sites = "--source a:1 --source b:1,c:1 --target d:1"
    found = parsed(
        "mirror run", f"{sites} --topics (?i)a --topics b.* --arbiter x:1/r --arbiter y:1"
    )
    assert (found["source"], found["arbiter"]) == ("a:1,b:1,c:1", "x:1,y:1/r")
    names = ["A", "ab", "B", "bc"]
    assert [name for name in names if re.fullmatch(found["topics"], name)] == ["A", "bc"]


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("cluster can-stop", "--broker 1 --broker 2", "takes one, not 1 and 2"),
        ("broker", "--zookeeper a:1/x --zookeeper b:1/y", "/x and /y differ"),
        ("dlq redrive", "t g --match (a --match b)", "not a regular expression"),
        ("dlq redrive", r"t g --match (a) --match (b)\1", "by its number"),
    ],
)
def test_values_that_cannot_add_up_are_refused(name, arguments, message):
    with pytest.raises(click.BadParameter, match=message):
        parsed(name, arguments)


def test_a_settings_file_that_is_not_read_gets_a_warning(tmp_path, capsys):
    (last := tmp_path / "last.toml").touch()
    assert parsed("broker", f"--config first.toml --config {last}")["config_file"] == last
    assert f"only '{last}' is read" in capsys.readouterr().err
