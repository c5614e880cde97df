"""`configure(locals())` ignores a name that it does not know, so a new setting could do nothing."""

import inspect

import pytest

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.consumer.config import configure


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
