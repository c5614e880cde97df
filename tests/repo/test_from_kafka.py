"""Every ringlog name, keyword and value in the table of docs/guides/from-kafka.md exists."""

import ast
import inspect
import re
from typing import Any, get_args

import pytest

from ringlog import client
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.groups.state.settings import CHOICES
from ringlog.client import BatchProducer, Consumer, Delivery, Record
from ringlog.client.consumer.config import OffsetReset
from ringlog.client.errors import InvalidArgument
from ringlog.client.producer.config import Compression
from ringlog.client.producer.partitioners import PartitionerName
from tests.repo.source_tree import ROOT, assert_none
from tests.repo.test_commands import ALL

PRODUCER = inspect.signature(BatchProducer).parameters
SETTINGS = {*PRODUCER, *inspect.signature(Consumer).parameters, *dir(BrokerConfig())}
VALUES = {*get_args(OffsetReset), *get_args(PartitionerName), *get_args(Compression)}
CALLBACKS = {"f", "g"}
"""Placeholder names that the page uses for the reader's own functions."""


def resolve(node: ast.expr) -> object:
    """Resolve an expression in ringlog's API. Raise AttributeError or TypeError if invalid."""
    match node:
        case ast.Name("record"):
            return Record
        case ast.Name(name):
            owners = (owner for owner in (Consumer, BatchProducer) if hasattr(owner, name))
            return getattr(next(owners, client), name)
        case ast.Attribute(owner, name):
            return getattr(resolve(owner), name)
        case ast.Call(called, arguments, keywords):
            found = resolve(called)
            itself = [] if inspect.isclass(found) else [None]
            by_name = {str(each.arg): None for each in keywords}
            inspect.signature(found).bind(*itself, *arguments, **by_name)
            return Delivery if found.__qualname__ == BatchProducer.send.__qualname__ else None
        case _:
            raise TypeError(f"{ast.unparse(node)} is not understood")


def is_valid(code: str) -> bool:
    """Return True if `code` is a valid ringlog command, setting, value, name or call."""
    if code.startswith("ringlog "):
        return tuple(code.split()[1:]) in ALL
    try:
        match ast.parse(code.replace("…", "...").replace("send(...)", "send(t, v)")).body:
            case [ast.Assign([ast.Name(name)], ast.Constant(choice))] if name in CHOICES:
                group_consumer({name: choice}).close()
                return choice in CHOICES[name]  # only the broker validates these values
            case [ast.Assign([ast.Name(name)], value)]:
                setting = {name: ast.literal_eval(value)}
                made = BatchProducer(**setting) if name in PRODUCER else group_consumer(setting)
                made.close()
            case [ast.Expr(ast.Constant(choice))]:
                return choice in VALUES
            case [ast.Expr(ast.Name(name) | ast.Call(ast.Name(name)))] if name in CALLBACKS:
                pass
            case [ast.Expr(ast.Name(name))] if name in SETTINGS:
                pass
            case [ast.Expr(value)]:
                resolve(value)
            case _:
                return False
    except AttributeError, TypeError, InvalidArgument:
        return False
    return True


def group_consumer(setting: dict[str, Any]) -> Consumer:
    """Create a group consumer. It has no topics, so it does not contact a broker."""
    return Consumer(group_id="g", **setting)


def test_table_mentions_only_existing_names() -> None:
    page = (ROOT / "docs/guides/from-kafka.md").read_text(encoding="utf-8")
    lines = page.partition("## Moving to ringlog's own client")[2].splitlines()
    ours = "".join(line.split("|")[2] for line in lines if line.startswith("| "))
    written = re.findall(r"`(.+?)`", ours)
    assert len(written) > 20
    assert_none([code for code in written if not is_valid(code)])


@pytest.mark.parametrize(
    "code",
    ["ringlog groups", "Producer", "Admin.make_topic", "record.payload", "send(...).get(timeout)",
     "poll(timeout_ms=…)", "ack()", "compression_type", '"brotli"', 'group_mode="share"',
     'partitioner="murmur"', 'enable_auto_commit=True'],
)  # fmt: skip
def test_nonexistent_name_is_detected(code: str) -> None:
    assert not is_valid(code)
