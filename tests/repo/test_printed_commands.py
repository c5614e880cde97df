"""Tests that the manual prints commands, settings and install hints that exist."""

import configparser
import re
import shlex
import tomllib
from collections.abc import Sequence
from dataclasses import fields

import click
import pytest

from ringlog.broker.config import BrokerConfig
from tests.repo.source_tree import ROOT, assert_none, files, python_files
from tests.repo.test_commands import ALL

PAGES = [name for name in files() if name.endswith(".md") and name != "CHANGELOG.md"]
CODE = re.compile(r"^ *```(?:sh|console)\n(.*?)^ *```|^ *```.*?^ *```|`([^`]+)`", re.M | re.S)
COMMAND = re.compile(r"(?:^|\$ |\| |&& |/bin/)ringlog ((?:'[^'\n]*'|[^|&;#\n])*)", re.M)
WORD = re.compile(r"[a-z][a-z-]*")


def printed_commands(text: str) -> list[str]:
    """Return the arguments of each `ringlog` command in a page's shell blocks and code spans."""
    return [
        arguments
        for block, span in CODE.findall(text)
        for arguments in COMMAND.findall(block.replace("\\\n", " ") or span.replace("\n", " "))
    ]


def unknown_parts(arguments: str) -> list[str]:
    """Find the subcommand or the long options that do not exist."""
    words = arguments.split()
    path: tuple[str, ...] = ()
    while isinstance(ALL[path], click.Group) and words and WORD.fullmatch(words[0]):
        path = (*path, words.pop(0))
        if path not in ALL:
            return [path[-1]]
    known = {"--help", "--"}
    for option in ALL[path].params:
        known.update(option.opts, option.secondary_opts)
    options = [word.partition("=")[0] for word in words if word.startswith("--")]
    return [option for option in options if option not in known]


def test_printed_commands_and_options_exist() -> None:
    printed = [(name, one) for name in PAGES for one in printed_commands((ROOT / name).read_text())]
    assert len(printed) > 100
    assert_none(
        [f"{name}: {part} in ringlog {one}" for name, one in printed for part in unknown_parts(one)]
    )


@pytest.mark.parametrize(
    ("page", "unknown"),
    [
        ("```sh\nringlog backup check\n```", "check"),
        ("```console\n$ yes | ringlog produce x \\\n    --fast\n```", "--fast"),
        ("Run `ringlog topic\nalter --replicas 3`.", "--replicas"),
    ],
)
def test_unknown_command_or_option_is_detected(page: str, unknown: str) -> None:
    assert [unknown_parts(one) for one in printed_commands(page)] == [[unknown]]


def test_commands_in_hints_and_messages_exist() -> None:
    first = "|".join(path[0] for path in ALL if len(path) == 1)
    hint = re.compile(
        rf"(?:`|[Rr]un:? |Example: |command\(f?\")ringlog ((?:{first})\b[^`\"|;,:)\n]*)"
    )
    sources = [name for name in python_files() if not name.startswith("tests/")]
    sources.append("deploy/alerts.yml")
    printed = [(name, one) for name in sources for one in hint.findall((ROOT / name).read_text())]
    assert len(printed) > 100
    assert_none(
        [f"{name}: {part} in ringlog {one}" for name, one in printed for part in unknown_parts(one)]
    )


def usage_errors(arguments: str) -> list[str]:
    """Parse a command, unless it only names an option or two. Values may be placeholders."""
    words = shlex.split(re.split(r" \d?[<>]", arguments)[0])
    path = max((one for one in ALL if list(one) == words[: len(one)]), key=len)
    command, rest = ALL[path], words[len(path) :]
    if not path or "..." in rest or all(word.startswith("-") for word in rest):
        return []
    try:
        values, extra, _ = command.make_parser(click.Context(command)).parse_args(rest)
    except click.UsageError as error:
        return [str(error)]
    errors = [f"unexpected {word}" for word in extra]
    for parameter in command.params:
        value = values.get(parameter.name)
        choices = getattr(parameter.type, "choices", None)
        if choices and isinstance(value, str) and value not in choices:
            errors.append(f"invalid {value}")
        if parameter.required and not parameter.envvar and not isinstance(value, Sequence):
            errors.append(f"missing {parameter.opts[0]}")
    return errors


def test_printed_commands_parse() -> None:
    printed = [(name, one) for name in PAGES for one in printed_commands((ROOT / name).read_text())]
    assert_none(
        [f"{name}: ringlog {one}: {error}" for name, one in printed for error in usage_errors(one)]
    )


@pytest.mark.parametrize(
    "arguments",
    [
        "restore --topics events",
        "produce orders --format xml",
        "topic create orders 6",
        "topic create orders --partitions",
        "topic add-partitions orders",
    ],
)
def test_wrong_usage_is_detected(arguments: str) -> None:
    assert usage_errors(arguments) != []


def test_settings_of_the_production_checklist_exist() -> None:
    page = (ROOT / "docs/operations/production.md").read_text()
    (block,) = re.findall(r"```toml\n(.*?)```", page, re.S)
    assert set(tomllib.loads(block)) <= {one.name for one in fields(BrokerConfig)}


FROM_INDEX = re.compile(r"""pip install (?:-\S+ )*['"]?ringlog\b(?!\S* @)|ringlog\[\S+\](?! @)""")
EXTRAS = re.compile(r"""(?:ringlog|['"]\.|/source)\[([a-z0-9,]+)\]""")
UNQUOTED = re.compile(r"pip install (?:-\S+ )*\.\[")


def wrong_install_hints(text: str) -> list[str]:
    """Find hints that ask an index for ringlog, name an unknown extra, or fail in zsh."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    named = [extra for found in EXTRAS.findall(text) for extra in found.split(",")]
    unknown = [extra for extra in named if extra not in setup["options.extras_require"]]
    return [*FROM_INDEX.findall(text), *UNQUOTED.findall(text), *unknown]


def test_install_hints_work_without_a_package_index_that_has_ringlog() -> None:
    sources = [name for name in files() if name.endswith(".py") and not name.startswith("tests/")]
    assert_none(
        [
            f"{name}: {hint}"
            for name in (*PAGES, *sources, "deploy/Dockerfile")
            for hint in wrong_install_hints((ROOT / name).read_text(encoding="utf-8"))
        ]
    )


@pytest.mark.parametrize(
    "hint",
    ["pip install ringlog", "install 'ringlog[s3]'", "pip install '.[s4]'", "pip install .[s3]"],
)
def test_wrong_install_hint_is_detected(hint: str) -> None:
    assert wrong_install_hints(hint) != []


def test_reference_names_every_top_level_module_as_public() -> None:
    page = (ROOT / "docs/reference/client.md").read_text()
    section = page.partition("\n## Public API\n")[2].partition("\n## ")[0]
    sources = [name for name in files() if name.startswith("ringlog/") and name.endswith(".py")]
    modules = {name.split("/")[1].removesuffix(".py") for name in sources}
    public = {module for module in modules if not module.startswith("_")} - {"speedups"}
    assert "pubsub" in public
    assert_none([module for module in sorted(public) if f"`ringlog.{module}`" not in section])
