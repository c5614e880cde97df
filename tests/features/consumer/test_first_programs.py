"""What a first handler expects of its thread, and the mistakes that get a warning."""

import asyncio
import contextvars
import decimal
import sqlite3
import subprocess
import threading
from contextlib import closing
from pathlib import Path

import pytest

from ringlog.client import BatchProducer, InvalidArgument, Record, RetryLater, TopicPartition
from ringlog.idempotency import MemoryStore, idempotent
from tests.fixtures.clients import consumer_of, make_topic, read
from tests.fixtures.processes import command, environment
from tests.fixtures.waiting import WAIT_TIMEOUT_S

BOTH_RUNS = pytest.mark.parametrize("method", ["run", "run_batches"])
tenant = contextvars.ContextVar("tenant", default=None)


@pytest.fixture
def member(broker):
    make_topic(broker.address, "t", records=4)
    return lambda **settings: consumer_of(broker.address, "t", group_id="g", **settings)


@BOTH_RUNS
def test_a_handler_has_a_copy_of_the_callers_context(member, method):
    seen = set()

    def handle(_):
        seen.add((tenant.get(), decimal.getcontext().rounding))
        decimal.getcontext().prec = 3

    def main():
        tenant.set("anna")
        with decimal.localcontext(rounding=decimal.ROUND_HALF_UP, prec=9) as own, member() as one:
            getattr(one, method)(handle, until_end=True)
        assert own.prec == 9

    contextvars.Context().run(main)
    assert seen == {("anna", decimal.ROUND_HALF_UP)}


def test_threads_do_not_share_decimals_settings(member):
    together, seen = threading.Barrier(4), {}

    def handle(record):
        decimal.getcontext().prec = record.offset + 1
        together.wait(WAIT_TIMEOUT_S)
        seen[record.offset] = decimal.getcontext().prec

    with decimal.localcontext(), member() as consumer:
        consumer.run(handle, 4, until_end=True)
    assert seen == {0: 1, 1: 2, 2: 3, 3: 4}


@BOTH_RUNS
@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_refused_thread_ends_the_run_and_uses_no_attempt(member, method, mode):
    def handle(_):
        try:
            database.execute("SELECT 1")
        except sqlite3.Error as error:
            raise RuntimeError("as a library wraps it") from error

    with (
        closing(sqlite3.connect(":memory:")) as database,
        pytest.raises(InvalidArgument, match="check_same_thread=False"),
        member(group_mode=mode, max_attempts=1) as consumer,
    ):
        getattr(consumer, method)(handle, until_end=True)
    with member() as consumer:
        assert {(one.offset, one.attempt) for one in read(consumer, 4)} == {
            (n, 1) for n in range(4)
        }


@pytest.mark.parametrize("answer", ["none", "ack", "nack", "commit", "offsets", "transaction"])
@pytest.mark.parametrize("iterates", [False, True])
def test_closing_without_any_answer_warns(broker, member, caplog, answer, iterates):
    member().close()  # it has received nothing
    with member() as consumer:
        record = next(iter(consumer)) if iterates else read(consumer, 4)[0]
        if answer in {"ack", "nack"}:
            getattr(consumer, answer)(record)
        elif answer == "transaction":
            with (
                BatchProducer(broker.address, transactional_id="x") as out,
                out.transaction() as tx,
            ):
                tx.ack(consumer, record)
        elif answer != "none":
            consumer.commit({TopicPartition("t", 0): 1} if answer == "offsets" else [record])
    assert caplog.text.count("acknowledged none of its records") == (answer == "none")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
@pytest.mark.usefixtures("member")
def test_a_command_that_cannot_write_gives_no_advice_about_acks(broker):
    words = command("consume", "t", "--group=g", "--until-end", "-b", broker.address)
    with Path("/dev/full").open("wb") as full:
        done = subprocess.run(
            words, stdout=full, stderr=subprocess.PIPE, env=environment(), check=False
        )
    assert b"No space left" in done.stderr
    assert b"acknowledged none" not in done.stderr


@pytest.mark.usefixtures("member")
def test_an_acked_false_warns_once(broker, clients, caplog):
    with clients.consumer(broker.address, "t", group_id="g") as consumer:
        consumer.run(lambda _: False, until_end=True)
        assert consumer.committed("t", 0) == 4
    assert caplog.text.count("the handler returned False") == 1


def test_idempotent_can_retry_a_false_but_not_a_reject(member, caplog):
    calls = []

    @idempotent(MemoryStore(), retry_on_false=True, name="test")
    def handle(record):
        calls.append(record.offset)
        if record.offset == 0:
            consumer.reject(record)
        return record.attempt > 1

    with member(retry_backoff_ms=1) as consumer:
        consumer.run(handle, until_end=True)
    assert sorted(calls) == [0, 1, 1, 2, 2, 3, 3]
    assert "returned False" not in caplog.text


def test_idempotent_can_retry_the_false_of_a_coroutine():
    @idempotent(MemoryStore(), retry_on_false=True, name="test")
    async def handle(_):
        return False

    with pytest.raises(RetryLater):
        asyncio.run(handle(Record("t")))
