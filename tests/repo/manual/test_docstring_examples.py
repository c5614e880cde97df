"""The examples in the docstrings of the clients' methods work against a real broker."""

import inspect
import re
import textwrap
from datetime import datetime, timedelta

import pyarrow as pa
import pytest

from ringlog.client import Admin, BatchProducer, Consumer

pytestmark = pytest.mark.cluster

EXAMPLE = re.compile(r"^Example::\n\n((?:    .*\n?)+)|^Example: `(.*)`", re.MULTILINE)


def run_examples(cls, **names):
    names |= {cls.__name__: cls, "pyarrow": pa, "datetime": datetime, "timedelta": timedelta}
    for _, method in inspect.getmembers(cls, callable):
        for block, line in EXAMPLE.findall(inspect.getdoc(method) or ""):
            exec(textwrap.dedent(block or line), dict(names))


def test_the_examples_send_process_and_redrive(broker, monkeypatch):
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
    shipped = []
    stored = []
    with Admin() as admin:
        admin.create_topic("orders")
        with BatchProducer() as producer:
            run_examples(BatchProducer, producer=producer)
        with Consumer("orders", group_id="readers") as consumer:
            run_examples(Consumer, consumer=consumer, ship=shipped.append, store_all=stored.extend)
        with Consumer("orders", group_id="billing") as consumer:
            consumer.run(consumer.reject, until_end=True)
        run_examples(Admin, admin=admin)
        assert len(shipped) == len(stored) == admin.count_dead_letters("orders", "billing") == 7
        assert admin.describe_dead_letters("orders", "billing").pending == 0
