"""A command that ringlog suggests does what it says when it is pasted into a shell."""

import ast
import re
import subprocess

import click
import pytest
from confluent_kafka import Consumer, TopicPartition

from ringlog.client import Admin
from ringlog.client.group_info import for_group
from ringlog.storage.shell import shell_command
from ringlog.testing import LocalBroker
from ringlog.tools.cli import main
from tests.repo.source_tree import ROOT, assert_none, files
from tests.repo.test_commands import ALL

NAMES = ["Sales & Billing", "-billing", "it's $HOME; `id` *", "two  spaces", "line\nbreak \\ 'é'"]


def words_of(command):
    """Return the words that a shell passes to the program."""
    script = f"printf '%s\\0' {command}"
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
    return done.stdout.split("\0")[1:-1]


@pytest.mark.parametrize("name", NAMES)
def test_a_shell_and_the_parser_read_a_name_unchanged(name):
    command = shell_command("ringlog group alter", name, config=[name, "a=b"])
    assert command.isprintable()
    alter = ALL["group", "alter"]
    values, rest, _ = alter.make_parser(click.Context(alter)).parse_args(words_of(command)[2:])
    assert (name in values.values(), [name, "a=b"] in values.values(), rest) == (True, True, [])


def test_the_hint_of_a_partition_leader_is_quoted_for_the_group():
    hint = "for a group: ringlog group reset GROUP -t --offset 0=7 --force"
    assert (
        for_group(hint, "a b")
        == "for a group: ringlog group reset --offset 0=7 --force -- 'a b' -t"
    )


def test_the_suggested_reset_repairs_a_group_with_any_name(capsys, monkeypatch):
    with LocalBroker() as broker, Admin(broker.address) as admin:
        monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
        broker.produce("-orders", "one")
        for group_id in NAMES[:4]:
            consumer = Consumer({"bootstrap.servers": broker.kafka_address, "group.id": group_id})
            consumer.commit(offsets=[TopicPartition("-orders", 0, 500)], asynchronous=False)
            consumer.close()
            main(["group", "describe", "--", group_id])
            shown = "".join(capsys.readouterr())
            command = re.search(r"run (ringlog group reset .*?), or use", shown)[1]
            assert main(words_of(command)) == 0
            assert admin.describe_group(group_id).partitions[0].committed == 1


COMMANDS = "|".join(" ".join(path) for path in ALL if path)
UNQUOTED = re.compile(rf"ringlog (?:{COMMANDS})(?: -[\w-]+| [A-Z:]+| \{{\}})* <([^>]*)>")
SAFE = re.compile(
    r"(shlex\.)?quote\(.*|.*(broker_id|plan_id|seed|steps|address)|[A-Z_]+|factor|dotted"
)
"""Expressions that are quoted, or whose values ringlog chooses."""


def unquoted_values(source):
    """Return the expressions that f-strings insert into ringlog commands without quoting."""

    def part(node):
        if isinstance(node, ast.Constant):
            return node.value.replace("<", "")
        expression = ast.unparse(node.value)
        return "{}" if SAFE.fullmatch(expression) else f"<{expression}>"

    strings = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.JoinedStr)]
    return [found for one in strings for found in UNQUOTED.findall("".join(map(part, one.values)))]


def test_no_source_puts_an_unquoted_value_into_a_command():
    assert unquoted_values('f"run ringlog log verify --repair {path}"') == ["path"]
    sources = [name for name in files() if name.endswith(".py") and not name.startswith("tests/")]
    texts = {name: (ROOT / name).read_text(encoding="utf-8") for name in sources}
    found = {
        (name, value)
        for name, text in texts.items()
        if re.search(f"ringlog (?:{COMMANDS})", text)
        for value in unquoted_values(text)
    }
    # `for_group` quotes this hint, and the other inserts a subcommand.
    found -= {
        ("broker/replicas/damage.py", "key.topic"),
        ("client/admin/dead_letters.py", "command"),
    }
    assert_none([f"{name}: pass {value} to shell_command" for name, value in sorted(found)])
