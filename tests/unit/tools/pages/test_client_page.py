"""The page of the Python API names everything public, and its example does what it says."""

import dataclasses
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
from tests.unit.client.scripted_broker import ScriptedBroker

PAGE = client_page.client_page()


@pytest.mark.parametrize("name", ["Admin", "BatchProducer", "Consumer", "Delivery"])
def test_each_public_method_has_its_signature(name: str) -> None:
    cls = getattr(client, name)
    section = PAGE.partition(f"class {name}:")[2]
    for method, value in vars(cls).items():
        if not method.startswith("_") and method != "on_forked" and callable(value):
            assert f"\ndef {method}(" in section


@pytest.mark.parametrize("settings", [ProducerConfig, ConsumerConfig, ClientConfig])
def test_each_setting_has_its_default_and_its_meaning(settings: type) -> None:
    assert dataclasses.is_dataclass(settings)
    tables = PAGE.partition("## Settings of BatchProducer")[2]
    for field in dataclasses.fields(settings):
        name = {"bootstrap": "bootstrap_servers", "group": "group_id"}.get(field.name, field.name)
        row = re.search(rf"^\| `{name}` \| (\S+) \|.* \| (.*) \|$", tables, re.MULTILINE)
        assert row is not None, name
        assert row[1] != "``"
        assert row[2].endswith((".", ")")), name


def test_each_setting_of_a_group_has_its_values_and_its_meaning() -> None:
    table = PAGE.partition("## Settings of a group")[2].partition("\n## ")[0]
    for name in (*GroupSettings.__struct_fields__, "ack_policy"):
        row = re.search(rf"^\| `{name}` \| (\S+) \| (.*) \|.*\| (.+\.) \|$", table, re.MULTILINE)
        assert row is not None, name
    assert "| `retry_order` | `'continue'` | `continue`, `key`, `block` |" in table
    assert "| `max_attempts` | 4 | 1 to 1,000 |" in table


def test_each_error_of_the_package_has_a_row() -> None:
    for name in client.__all__:
        value = getattr(client, name)
        if issubclass(value, client.RinglogError):
            assert re.search(rf"^\| (· )*`{name}` \| `{value.code}` \|", PAGE, re.MULTILINE)


@pytest.mark.parametrize(
    ("name", "awaited", "plain"),
    [
        ("AsyncAdmin", {"create_topic", "redrive"}, set()),
        ("AsyncBatchProducer", {"send", "flush", "close"}, {"health"}),
        ("AsyncConsumer", {"poll", "run", "commit"}, {"ack", "nack", "seek", "pause", "replay"}),
        ("AsyncDelivery", {"result"}, {"done"}),
    ],
)
def test_the_page_says_which_calls_are_awaited(
    name: str, awaited: set[str], plain: set[str]
) -> None:
    row = re.search(rf"^\| `{name}` \| (.*) \| (.*) \|$", PAGE, re.MULTILINE)
    assert row is not None
    columns = [set(re.findall(r"`(\w+)`", column)) for column in row.groups()]
    assert awaited <= columns[0]
    assert plain <= columns[1]
    assert not columns[0] & columns[1]


def test_a_unit_is_taken_from_the_name_or_from_the_list() -> None:
    names = ("linger_ms", "batch_bytes", "batch_size", "acks")
    assert [client_page.unit_of(name) for name in names] == ["ms", "bytes", "records", ""]


BEFORE = """
from ringlog.client import Consumer

def work(record):
    print(record.offset)
    if record.offset == 599:
        raise SystemExit
"""


def test_the_example_goes_on_where_the_last_run_ended(tmp_path: Path) -> None:
    _, _, example = PAGE.partition("loses none:\n\n```python\n")
    code = BEFORE + example.partition("```")[0]
    runs: list[list[int]] = []
    kept: list[int] = []
    with ScriptedBroker({"orders": 1}) as broker:
        # More than one poll gives: the first is kept when the last record ends the run.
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
