"""A new setting can do nothing in two ways: `configure` ignores it, or no code reads its field."""

import ast
import inspect
from dataclasses import fields
from pathlib import Path

import pytest

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.consumer.config import ConsumerConfig, configure
from ringlog.client.group.config import GroupConfig


class Watched(dict):
    def __init__(self, values):
        super().__init__(values)
        self.unread = set(values)

    def __getitem__(self, name):
        self.unread.discard(name)
        return super().__getitem__(name)


@pytest.mark.parametrize("client", [Consumer, AsyncConsumer])
def test_configure_reads_every_argument(client):
    defaults = {name: one.default for name, one in inspect.signature(client).parameters.items()}
    arguments = Watched(defaults | {"bootstrap_servers": "127.0.0.1:9", "group_id": "g"})
    configure(arguments)
    assert arguments.unread == {"topics", "on_lost"}


def attributes_read(node):
    """Yield the name of each attribute that is read, except to check its value."""
    if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
        yield node.attr
    if not (isinstance(node, ast.FunctionDef) and node.name == "__post_init__"):
        for child in ast.iter_child_nodes(node):
            yield from attributes_read(child)


def test_the_consumer_uses_every_field():
    unused = {one.name for config in (ConsumerConfig, GroupConfig) for one in fields(config)}
    package = Path(inspect.getfile(ConsumerConfig)).parent
    for path in (*package.glob("*.py"), Path(inspect.getfile(GroupConfig))):
        unused -= set(attributes_read(ast.parse(path.read_text("utf-8"))))
    assert unused == set()
