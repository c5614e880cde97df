"""`run_batches`: sizes, the search for bad records, outages, order and shutdown."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from ringlog.client import (
    Admin,
    AsyncConsumer,
    BadRecords,
    BatchProducer,
    InvalidArgument,
    RejectRecord,
    RetryLater,
)
from ringlog.tools.cli.worker.function import Function
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

GROUP = {
    "group_id": "g",
    "max_attempts": 2,
    "retry_backoff_ms": 10,
    "retry_backoff_max_ms": 20,
    "value_deserializer": int,
}
KEYS = 7


def fill(broker, count, partitions=3):
    make_topic(broker.address, "t", partitions=partitions)
    with BatchProducer(broker.address) as producer:
        for number in range(count):
            producer.send("t", str(number), key=str(number % KEYS))


def dead_letters(broker):
    with Admin(broker.address) as admin:
        return {int(one.record.value): one for one in admin.list_dead_letters("t", "g")}


def work_off(broker, handler, *arguments, **settings):
    with consumer_of(broker.address, "t", **GROUP | settings) as consumer:
        consumer.run_batches(handler, *arguments, until_end=True)


@contextmanager
def running(broker, handler, *arguments, **settings):
    with ThreadPoolExecutor() as pool:
        with consumer_of(broker.address, "t", **GROUP | settings) as consumer:
            run = pool.submit(consumer.run_batches, handler, *arguments)
            yield consumer
        run.result()


class Table:
    """A handler that stores a whole batch or, if `check` raises, nothing."""

    def __init__(self, check=lambda values: None):
        self.check = check
        self.sizes = []
        self.rows = []
        self.attempts = set()

    def __call__(self, records):
        values = [one.value for one in records]
        self.sizes.append(len(values))
        self.check(values)
        self.rows += values
        self.attempts.update(one.attempt for one in records)
        records.clear()

    def assert_keys_in_order(self):
        for key in range(KEYS):
            own = [row for row in self.rows if row % KEYS == key]
            assert own == sorted(own)


def refusing(bad, error=ValueError):
    def check(values):
        if bad.intersection(values):
            raise error("refused")

    return Table(check)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_only_bad_records_use_attempts(broker, clients, mode):
    bad = {0, 333, 340, 347, 999}
    table = refusing(bad)
    fill(broker, 1000)
    with clients.consumer(broker.address, "t", **GROUP, group_mode=mode) as consumer:
        consumer.run_batches(table, 128, until_end=True)
    assert sorted(table.rows) == sorted(set(range(1000)) - bad)
    assert table.attempts == {1}
    assert max(table.sizes) <= 128
    assert len(table.sizes) < 200
    letters = dead_letters(broker)
    assert letters.keys() == bad
    assert {(one.attempts, one.reason) for one in letters.values()} == {(2, "ValueError: refused")}
    assert "in check" in letters[0].traceback
    if mode == "ordered":
        table.assert_keys_in_order()


@pytest.mark.parametrize("error", [TimeoutError, RuntimeError, RejectRecord])
def test_any_error_that_follows_some_records_is_blamed_on_them(broker, error):
    table = refusing({5, 150}, error)
    fill(broker, 300)
    work_off(broker, table, 100, max_pause_ms=50, pause_on_outage=False)
    assert dead_letters(broker).keys() == {5, 150}
    assert len(table.rows) == 298
    table.assert_keys_in_order()


def test_a_batch_waits_until_it_is_full(broker):
    table = Table()
    fill(broker, 0)
    with running(broker, table, 5, 3_600_000), BatchProducer(broker.address) as producer:
        for number in range(12):
            producer.send_and_wait("t", str(number), timeout=WAIT_TIMEOUT_S)
        until(lambda: len(table.rows) == 10)
    assert table.sizes == [5, 5]


def test_a_smaller_batch_starts_after_the_wait(broker):
    table = Table()
    fill(broker, 7, partitions=1)
    with running(broker, table, 5, 50):
        until(lambda: table.rows == list(range(7)))


def test_named_records_need_no_splits(broker):
    def check(values):
        reasons = {3: "no such account", 8: RejectRecord("fraud")}
        if named := {at: reasons[one] for at, one in enumerate(values) if one in reasons}:
            raise BadRecords(named)

    table = Table(check)
    fill(broker, 50, partitions=1)
    work_off(broker, table)
    letters = {value: (one.attempts, one.reason) for value, one in dead_letters(broker).items()}
    assert letters == {3: (2, "no such account"), 8: (1, "fraud")}
    assert len(table.rows) == 48
    assert len(table.sizes) <= 4


def test_the_handlers_own_answers_stand(broker):
    def handle(records):
        for record in records:
            if record.value == 4:
                consumer.reject(record, "unwanted")

    fill(broker, 10)
    with consumer_of(broker.address, "t", **GROUP) as consumer:
        consumer.run_batches(handle, until_end=True)
    assert dead_letters(broker).keys() == {4}


def test_retry_later_postpones_the_whole_batch(broker):
    def check(_):
        if len(table.sizes) == 1:
            raise RetryLater(delay_ms=10)

    table = Table(check)
    fill(broker, 20, partitions=1)
    work_off(broker, table, 20, 60_000)
    assert (table.sizes, table.attempts) == ([20, 20], {2})


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_batch_waits_whole_and_keeps_the_order(broker, mode):
    def check(_):
        if table.rows and not is_back.is_set():
            raise ConnectionError("refused")

    is_back = threading.Event()
    table = Table(check)
    fill(broker, 300)
    with running(broker, table, 100, max_attempts=1, group_mode=mode) as consumer:
        until(lambda: len(table.sizes) > 5)
        until(lambda: "slowed down" in consumer.health().why)
        assert min(table.sizes[2:]) > 1
        is_back.set()
        until(lambda: len(table.rows) == 300)
    assert sorted(table.rows) == list(range(300))
    assert dead_letters(broker) == {}
    if mode == "ordered":
        table.assert_keys_in_order()


def test_an_outage_of_no_known_kind_pauses_after_one_search(broker, caplog):
    def check(_):
        if len(table.sizes) < 15:
            raise RuntimeError("503")

    table = Table(check)
    fill(broker, 300)
    work_off(broker, table, 128, max_attempts=4, retry_order="continue")
    assert sorted(table.rows) == list(range(300))
    assert caplog.text.count("has slowed down") == 1


def test_a_pause_ends_if_every_record_is_bad(broker):
    fill(broker, 4)
    settings = {"pause_on_outage": False, "max_pause_ms": 200}
    work_off(broker, refusing(set(range(4)), ConnectionError), **settings)
    assert len(dead_letters(broker)) == 4


@pytest.mark.parametrize("order", ["key", "block"])
@pytest.mark.parametrize("names_it", [False, True])
def test_retry_order_holds_later_records_back(broker, order, names_it):
    def handle(records):
        for index, record in enumerate(records):
            if (record.value, record.attempt) == (30, 1):
                raise BadRecords({index: "not yet"}) if names_it else ValueError
        table(records)

    table = Table()
    fill(broker, 100, partitions=1)
    work_off(broker, handle, retry_order=order)
    assert sorted(table.rows) == list(range(100))
    table.assert_keys_in_order()


def test_a_rebalance_waits_for_the_running_batch(broker):
    may_finish = threading.Event()
    first = Table(lambda _: may_finish.wait(WAIT_TIMEOUT_S))
    second = Table()
    fill(broker, 300)
    with running(broker, first, 250, 1_000) as consumer:
        until(lambda: first.sizes)
        with running(broker, second):
            until(lambda: len(consumer.assignment) < 3)
            may_finish.set()
            until(lambda: len(set(first.rows + second.rows)) == 300)
    assert len(first.rows + second.rows) == 300


def test_a_hung_batch_outlasts_its_time_limits_and_uses_no_attempt(broker):
    fill(broker, 5, partitions=1)
    table = Table(lambda values: time.sleep(2))
    work_off(broker, table, 5, max_attempts=1, ack_timeout_ms=500, max_processing_ms=500)
    assert (table.sizes, dead_letters(broker)) == ([5], {})


def test_cancellation_returns_the_whole_batch(broker):
    async def main():
        async def hang(_):
            run.cancel()
            await asyncio.Event().wait()

        async with AsyncConsumer("t", bootstrap_servers=broker.address, **GROUP) as consumer:
            run = asyncio.create_task(consumer.run_batches(hang, 20))
            await asyncio.wait([run])
            await consumer.run_batches(table, until_end=True)

    table = Table()
    fill(broker, 50)
    asyncio.run(main())
    assert (sorted(table.rows), table.attempts) == (list(range(50)), {1})
    table.assert_keys_in_order()


def test_a_transaction_for_each_batch(broker):
    def handle(records):
        with producer.transaction() as transaction:
            for record in records:
                transaction.send("out", str(record.value + 0 // (record.value - 9)))
                transaction.ack(consumer, record)

    fill(broker, 16)
    make_topic(broker.address, "out")
    with (
        BatchProducer(broker.address, transactional_id="copy") as producer,
        consumer_of(broker.address, "t", **GROUP) as consumer,
    ):
        consumer.run_batches(handle, until_end=True)
        assert sorted(one.value for one in consumer.replay("out")) == [*range(9), *range(10, 16)]
    assert dead_letters(broker).keys() == {9}


def test_mistakes_are_named(broker):
    fill(broker, 0)
    with pytest.raises(InvalidArgument, match="max_records"):
        work_off(broker, print, 0)
    with pytest.raises(TypeError, match="for example"):
        BadRecords([3])


@pytest.mark.parametrize("is_typed", [False, True])
def test_an_index_in_a_reordered_list_blames_no_good_record(broker, is_typed):
    def handle(items):
        items.reverse()
        values = items if is_typed else [one.value for one in items]
        if 3 in values:
            raise BadRecords({values.index(3): RejectRecord("fraud")})

    fill(broker, 20, partitions=1)
    work_off(broker, Function(handle, int, is_async=False).handle_batch if is_typed else handle)
    assert {value: one.reason for value, one in dead_letters(broker).items()} == {3: "fraud"}


def test_retry_later_for_one_record_dead_letters_no_other(broker):
    table = refusing({7}, RetryLater)
    fill(broker, 20, partitions=1)
    work_off(broker, table)
    assert dead_letters(broker).keys() == {7}
    assert len(table.rows) == 19


@pytest.mark.parametrize("count", [2, 16])
def test_an_outage_that_returns_after_one_probe_uses_no_attempts(broker, count):
    def check(_):
        if len(table.sizes) in {1, *range(3, 9)}:
            raise ConnectionError("refused")

    table = Table(check)
    fill(broker, count, partitions=1)
    work_off(broker, table, max_attempts=1)
    assert sorted(table.rows) == list(range(count))
    table.assert_keys_in_order()
