"""`run_worker` calls a function as the worker does, and waits out no delay."""

import asyncio
import os
import re
import runpy
import sqlite3
import threading
from collections import Counter
from dataclasses import dataclass

import pytest
from freezegun import freeze_time

from ringlog.client import (
    BadRecords,
    BatchProducer,
    InvalidArgument,
    Output,
    Record,
    RejectRecord,
    RetryLater,
)
from ringlog.envelope import Envelope
from ringlog.idempotency import MemoryStore, idempotent
from ringlog.testing import run_worker
from tests.fixtures.paths import ROOT

DAY_MS = 86_400_000


@dataclass
class Order:
    total: int


def test_the_readmes_stages(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = re.search(r"(# stages\.py\n.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[1]
    (tmp_path / "stages.py").write_text(source)
    stages = runpy.run_path("stages.py")
    with stages["store"] as store:
        fees = run_worker(stages["charge"], [{"account": "a", "amount": 200}] * 2, output="fees")
        assert fees.outputs == [{"account": "a", "fee": 2}] * 2
        run_worker(stages["add_up"], fees.outputs, batch=500)
        result = run_worker(stages["add_up"], [*fees.records, {"fee": 1}], batch=500)
        assert [letter.offset for letter in result.dead_letters] == [2]
        assert store.connection.execute("SELECT * FROM totals").fetchall() == [("a", 8)]


@pytest.mark.parametrize("kind", ["plain", "async", "batch"])
def test_decodes_retries_and_dead_letters_without_delays(kind):
    calls = Counter()

    def plain(order: Order):
        calls[order.total] += 1
        if order.total == 1 and calls[1] < 3:
            raise RetryLater("not yet", delay_ms=DAY_MS)
        if order.total == 2:
            raise ConnectionError("down")
        if order.total == 3:
            raise RejectRecord("never")
        return order

    async def awaiting(order: Order):
        await asyncio.sleep(0)
        return plain(order)

    def batch(orders: list[Order]):
        if len(orders) > 1:
            raise ValueError("split it")
        try:
            return [plain(orders[0])]
        except Exception as error:
            raise BadRecords({0: error}) from error

    function = {"plain": plain, "async": awaiting, "batch": batch}[kind]
    values = [*map(Order, range(4)), {"total": "many"}]
    options = {"retry_backoff": 3600, "pause_on": [OSError], "max_attempts": 3}
    result = run_worker(
        function, values, output="o", batch=9 if kind == "batch" else None, **options
    )
    assert sorted(one["total"] for one in result.outputs) == [0, 1]
    assert [(one.offset, one.attempts) for one in result.dead_letters] == [(2, 3), (3, 1), (4, 1)]
    assert result.dead_letters[0].reason == "ConnectionError: down"
    assert (calls[0], calls[1], calls[3]) == (1, 3, 1)


@pytest.mark.parametrize("batch", [None, 10])
@pytest.mark.parametrize("error", [RuntimeError, TimeoutError])
def test_returns_the_dead_letters_if_everything_fails(batch, error):
    def fail(_value):
        raise error

    result = run_worker(fail, range(30), batch=batch)
    assert [letter.offset for letter in result.dead_letters] == list(range(30))


def test_batches_are_full():
    batches = []
    run_worker(batches.append, range(250), batch=100)
    assert [len(one) for one in batches] == [100, 100, 50]


@pytest.mark.own_process
def test_the_lifespan_is_open_during_the_calls_and_nothing_is_left_running():
    events, opened = [], []

    def lifespan():
        opened.append(sqlite3.connect(":memory:"))
        yield
        opened.pop().close()
        events.append("closed")

    def handle(value: int):
        events.extend(opened[0].execute("SELECT ?", [value]).fetchone())

    threads, variables = set(threading.enumerate()), dict(os.environ)
    run_worker(handle, [1, 2], lifespan=lifespan)
    assert events == [1, 2, "closed"]
    assert dict(os.environ) == variables
    for thread in set(threading.enumerate()) - threads:
        thread.join(10)
        assert not thread.is_alive()


@pytest.mark.parametrize("now", ["2020-01-01", "2037-01-01"])
def test_each_run_has_new_ids_under_a_frozen_clock_unless_the_records_have_timestamps(now):
    seen = []

    @idempotent(MemoryStore(), name="seen")
    def note(value: str):
        seen.append(value)

    with freeze_time(now):
        for value in ("new", "new", *[Record(value="old", timestamp=5)] * 2):
            assert not run_worker(note, [value]).dead_letters
        result = run_worker(abs, [-1, {}], output="o")
        assert (result.outputs, len(result.dead_letters)) == ([1], 1)
    assert seen == ["new", "new", "old"]


def test_keys_headers_envelopes_and_other_output_topics():
    def route(record: Record):
        yield Output(record.value, headers=record.headers)
        yield Output(None, topic="other")

    given = Record(key="k", value="text", headers=(("h", b"1"),))
    result = run_worker(route, [given], output="o")
    found = [(one.topic, one.key, one.value, one.headers) for one in result.records]
    assert found == [("o", b"k", b"text", given.headers), ("other", b"k", None, ())]
    with pytest.raises(InvalidArgument, match="for text and bytes"):
        _ = result.outputs

    def open_envelope(envelope: Envelope):
        return [envelope.id]

    envelope = Envelope(payload={"a": 1}, type="t", source="s")
    assert run_worker(open_envelope, [envelope], output="o").outputs == [[envelope.id]]


def test_the_functions_own_sends_never_reach_the_shells_cluster(broker, monkeypatch):
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
    with BatchProducer() as producer:
        result = run_worker(lambda _: producer.send("audit", "x"), [1])
    assert [(one.topic, one.value) for one in result.records] == [("audit", b"x")]


def test_the_functions_own_sends_reach_the_tests_broker(ringlog_broker):
    ringlog_broker.create_topic("audit")
    with BatchProducer() as producer:
        run_worker(lambda _: producer.send("audit", "x"), [1])
    assert [one.value for one in ringlog_broker.records("audit")] == [b"x"]


def test_mistakes_are_refused_with_the_next_step():
    def store(orders: list[Order]):
        return orders

    async def in_a_loop():
        run_worker(store, [], batch=1)

    for call, hint in [
        (lambda: run_worker(store, [Order(1)]), "add --batch"),
        (lambda: run_worker(store, {"total": 1}, batch=1), "pass a list"),
        (lambda: run_worker(store, [], batch=0), "invalid batch"),
        (lambda: run_worker(store, [], batch=2, concurrency=2), "must be 1"),
        (lambda: run_worker(store, [], processes=2), "valid options"),
        (lambda: run_worker(store, [], batch=1).outputs, "pass output="),
        (lambda: asyncio.run(in_a_loop()), "plain def"),
    ]:
        with pytest.raises(InvalidArgument, match=hint):
            call()
