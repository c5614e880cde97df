"""The documented names of the last release still exist, with the same defaults.

`api_changes.txt` lists the exceptions. Each needs its upgrade step in the changelog.
"""

import importlib
import json
import subprocess
import sys
from pathlib import Path

import click
import pytest

import ringlog.client
from tests.compat import snapshot
from tests.compat.snapshot import breaking_changes, describe, describe_command

RELEASED = json.loads(snapshot.SNAPSHOT.read_text())
CHANGES = set(Path(__file__).with_name("api_changes.txt").read_text().splitlines())


@pytest.mark.parametrize("section", RELEASED)
def test_the_release_keeps_its_names_and_defaults(section):
    old = RELEASED[section]
    if section in snapshot.SECTIONS:
        current = snapshot.SECTIONS[section]()
    else:
        current = snapshot.describe_module(section, {name.partition(".")[0] for name in old})
    problems = [one for one in breaking_changes(old, current) if one not in CHANGES]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    ("package", "name"),
    [
        ("client.admin", "Admin"),
        ("client.consumer", "Consumer"),
        ("client.producer", "BatchProducer"),
        ("broker.config", "BrokerConfig"),
        ("storage.log", "PartitionLog"),
    ],
)
def test_a_package_exports_its_documented_class(package, name):
    # In a new process, because the order of earlier imports could hide a cycle.
    subprocess.run([sys.executable, "-c", f"from ringlog.{package} import {name}"], check=True)
    assert name in importlib.import_module(f"ringlog.{package}").__all__


def test_top_package_has_the_classes_of_the_client_package():
    for name in ringlog.client.__all__:
        if name[0].isupper():
            assert getattr(ringlog, name) is getattr(ringlog.client, name)


@pytest.mark.parametrize(
    ("definition", "compatible"),
    [
        ("def f(a, b=1, *, c=2)", True),
        ("def f(a, b=1, d=0, *, e=0, c=2)", True),
        ("def f(a=0, b=1, c=2)", True),
        ("def f(a, b=1)", False),
        ("def f(a, b=5, *, c=2)", False),
        ("def f(a, b, *, c=2)", False),
        ("def f(a, d=0, b=1, *, c=2)", False),
        ("def f(a, *, b=1, c=2)", False),
        ("def f(a, /, b=1, *, c=2)", False),
        ("def f(a, b=1, *, c=2, d)", False),
        ("async def f(a, b=1, *, c=2)", False),
    ],
)
def test_only_additions_to_a_signature_are_compatible(definition, compatible):
    namespace = {}
    exec(f"{definition}: pass", namespace)
    old = describe("f", lambda a, b=1, *, c=2: None)
    assert (not breaking_changes(old, describe("f", namespace["f"]))) == compatible


def test_changes_to_a_class_are_reported():
    def error(base, **members):
        return describe("E", type("E", (base,), members))

    old = error(OSError, code="A", retry=lambda self: None)
    assert not breaking_changes(old, error(TimeoutError, code="A", retry=lambda self: None, new=1))
    assert breaking_changes(old, error(Exception, code="B")) == [
        "E.retry: removed",
        "E: bases lost OSError",
        "E: .code changed from 'A' to 'B'",
    ]


def test_changes_to_a_command_are_reported():
    def command(*params):
        return describe_command(click.Command("c", params=list(params)), "c")

    count = click.Option(["-n", "--count"], default=1)
    assert not breaking_changes(command(count), command(count, click.Option(["--new"])))
    changed = command(click.Option(["--count"], default=2), click.Argument(["name"]))
    assert breaking_changes(command(count), changed) == [
        "c -n: removed",
        "c: <argument 1> is now required",
        "c --count: default changed from 1 to 2",
    ]
