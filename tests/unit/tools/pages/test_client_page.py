"""Tests that the client reference covers the whole public API and that its example works."""

import ast
import dataclasses
import importlib
import inspect
import itertools
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ringlog import client
from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.runtime.config import ClientConfig
from ringlog.tools.pages import client_page
from tests.repo.source_tree import ROOT
from tests.unit.client.scripted_broker import ScriptedBroker

PAGES = client_page.client_pages(ROOT / "docs/reference")
PAGE = "\n".join(PAGES.values())
CLIENTS = ["Admin", "BatchProducer", "Consumer"]
RESULT_MODULES = {
    name: module
    for page in PAGES.values()
    for row in page.partition("## Result types")[2].split("\n| ")[2:]
    for module, *names in [re.findall(r"`([\w.]+)`", row)]
    for name in names
}


@pytest.mark.parametrize("name", CLIENTS)
def test_page_points_to_the_methods_on_the_site(name: str) -> None:
    assert f"`ringlog.client.{name}` on the site" in PAGE


@pytest.mark.parametrize(
    "name", [*CLIENTS, "Delivery", "BulkDelivery", "Transaction", "ImportJob", "JsonSerializer"]
)
def test_every_public_method_has_a_docstring(name):
    for method, value in inspect.getmembers(getattr(client, name)):
        is_public = not method.startswith("_") or method in {"__init__", "__iter__"}
        if is_public and (callable(value) or isinstance(value, property)):
            assert value.__doc__, method


@pytest.mark.parametrize("name", sorted(RESULT_MODULES.keys() - {"Delivery"}))
def test_every_field_of_a_result_has_a_docstring_for_the_site(name):
    cls = getattr(importlib.import_module(RESULT_MODULES[name]), name)
    body = ast.parse(inspect.getsource(cls)).body[0].body
    for field, following in itertools.pairwise([*body, None]):
        if isinstance(field, ast.AnnAssign):
            assert isinstance(following, ast.Expr), field.target.id


@pytest.mark.parametrize("settings", [ProducerConfig, ConsumerConfig, ClientConfig])
def test_every_setting_has_a_default_and_a_description(settings: type) -> None:
    assert dataclasses.is_dataclass(settings)
    page = {ProducerConfig: "producer.md", ConsumerConfig: "consumer.md"}.get(settings, "client.md")
    tables = PAGES[page].partition("## Settings of ")[2].partition("\n## Result")[0]
    for field in dataclasses.fields(settings):
        if field.name == "ping_ms":
            continue  # not an argument
        name = {"bootstrap": "bootstrap_servers", "group": "group_id"}.get(field.name, field.name)
        row = re.search(rf"^\| `{name}` \| (\S+) \|.* \| (.*) \|$", tables, re.MULTILINE)
        assert row is not None, name
        assert row[1] != "``"
        assert row[2].endswith((".", ")")), name


def test_every_group_setting_has_values_and_a_description() -> None:
    table = PAGE.partition("## Settings of a group")[2].partition("\n## ")[0]
    for name in (*GroupSettings.__struct_fields__, "ack_policy"):
        row = re.search(rf"^\| `{name}` \| (\S+) \| (.*) \|.*\| (.+\.) \|$", table, re.MULTILINE)
        assert row is not None, name
    assert "| `retry_order` | `'key'` | `continue`, `key`, `block` |" in table
    assert "| `max_attempts` | 4 | 1 to 1,000 |" in table


def test_every_exported_error_has_a_row() -> None:
    for name in client.__all__:
        value = getattr(client, name)
        if issubclass(value, client.RinglogError):
            assert re.search(rf"^\| (· )*`{name}` \| `{value.code}` ", PAGE, re.MULTILINE)


@pytest.mark.parametrize(
    ("name", "awaited", "plain"),
    [
        ("AsyncAdmin", {"create_topic", "redrive"}, set()),
        ("AsyncBatchProducer", {"send", "flush", "close"}, {"health"}),
        ("AsyncConsumer", {"poll", "run", "commit"}, {"ack", "nack", "seek", "pause", "replay"}),
        ("AsyncDelivery", {"result"}, {"done"}),
    ],
)
def test_page_lists_which_calls_are_awaited(name: str, awaited: set[str], plain: set[str]) -> None:
    row = re.search(rf"^\| `{name}` \| (.*) \|$", PAGE, re.MULTILINE)
    assert row is not None
    listed = set(re.findall(r"`(\w+)`", row[1]))
    assert plain <= listed
    assert not awaited & listed


def test_unit_comes_from_the_name_suffix_or_the_table() -> None:
    names = ("linger_ms", "batch_bytes", "batch_size", "acks")
    assert [client_page.unit_of(name) for name in names] == ["ms", "bytes", "records", ""]


def test_result_types_are_shown_with_a_public_import_path():
    snapshot = json.loads((ROOT / "tests/compat/api.json").read_text())
    assert RESULT_MODULES["Lost"] == "ringlog.client"
    for name, path in RESULT_MODULES.items():
        assert name in client.__all__ or path in snapshot
        assert hasattr(importlib.import_module(path), name)


def test_pages_name_the_types_that_admin_returns():
    """A release's snapshot pins a type that is not exported only if the manual names it."""
    for name, method in inspect.getmembers(client.Admin, inspect.isfunction):
        if not name.startswith("_"):
            returned = str(inspect.signature(method).return_annotation)
            for kind in re.findall(r"ringlog[\w.]+\.(\w+)", returned):
                assert kind in client.__all__ or re.search(rf"\b{kind}\b", PAGE), kind


BEFORE = """
import builtins

def print(offset):  # what the example does with a record
    builtins.print(offset)
    if offset == 599:
        raise SystemExit
"""


def test_offset_file_example_resumes_where_the_last_run_stopped(tmp_path: Path) -> None:
    _, _, example = PAGE.partition("cannot skip any:\n\n```python\n")
    code = BEFORE + example.partition("```")[0]
    runs: list[list[int]] = []
    kept: list[int] = []
    with ScriptedBroker({"orders": 1}) as broker:
        # More than one poll returns, so some offsets are saved before the last record ends the run.
        broker.fill("orders", 0, 600)
        for _run in range(2):
            done = subprocess.run(
                [sys.executable, "-c", code],
                cwd=tmp_path,
                env={**os.environ, "RINGLOG_BOOTSTRAP_SERVERS": broker.address},
                capture_output=True,
                text=True,
                check=False,
                timeout=60,
            )
            assert done.returncode == 0, done.stderr
            runs.append([int(line) for line in done.stdout.split()])
            kept.append(json.loads((tmp_path / "orders.offsets").read_text())["0"])
    assert 0 < kept[0] < 600
    assert runs == [list(range(600)), list(range(kept[0], 600))]
