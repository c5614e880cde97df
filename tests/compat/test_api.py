"""Everything in the API snapshots of the releases still exists and has the same defaults."""

import importlib
import subprocess
import sys
from pathlib import Path

import click
import pytest

import ringlog.client
from tests.compat import snapshot
from tests.compat.snapshot import RELEASES, breaking_changes, describe, describe_command

FIRST = RELEASES["0_1_0"]
# A higher limit refuses nothing that a release accepted.
RAISED_LIMITS = {
    "BrokerConfig: default of max_connections changed from 1000 to 10000",
    "max_connections: default changed from 1000 to 10000",
}
# These were async generators. Calling one still returns an async iterator, without `await`.
ITERATORS = {
    f"{name}: kind changed from async def to def"
    for name in ("AsyncConsumer.__aiter__", "MemoryBackend.get_stream", "PulsingBackend.get_stream")
}


@pytest.mark.parametrize(
    ("release", "section"),
    [(r, s) for r in RELEASES for s in RELEASES[r] if s not in ("exports", "python -m")],
)
def test_release_keeps_its_names_and_defaults(release, section):
    old = RELEASES[release][section]
    if section in snapshot.SECTIONS:
        current = snapshot.SECTIONS[section]()
    else:
        current = snapshot.describe_module(section, {name.partition(".")[0] for name in old})
    problems = [
        one for one in breaking_changes(old, current) if one not in RAISED_LIMITS | ITERATORS
    ]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize("path", ["ringlog.client.consumer", "ringlog.storage.log"])
def test_star_import_of_a_module_that_became_a_package(path):
    namespace = {}
    exec(f"from {path} import *", namespace)
    assert {name for name in FIRST[path] if "." not in name} <= set(namespace)


def test_client_package_exports_the_same_objects():
    for name, path in FIRST["exports"].items():
        assert name in ringlog.client.__all__
        assert getattr(ringlog.client, name) is getattr(importlib.import_module(path), name)


def test_top_package_has_the_classes_of_the_client_package():
    """Release 0.8.0 offers `from ringlog import Consumer`, and so on for each of those names."""
    for name in ringlog.client.__all__:
        if name[0].isupper():
            assert getattr(ringlog, name) is getattr(ringlog.client, name)


@pytest.mark.parametrize("module", FIRST["python -m"])
def test_python_dash_m_finds_the_module(module):
    # Load it as `python -m` does, but not as `__main__`: some of these programs write files.
    code = f"import runpy; runpy.run_module({module!r}, run_name='loaded')"
    subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parents[2], check=True)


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
