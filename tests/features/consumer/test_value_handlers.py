"""A handler that gets values without records has the same guarantees as any other."""

import threading
from collections import Counter
from contextlib import suppress

import pytest

from ringlog.client import Admin, BadRecords, BatchProducer, ClientClosed, RejectRecord
from ringlog.client.consumer.handlers import batch_scheduler, call_series, worker_threads
from ringlog.client.consumer.handlers.value_handler import ValueHandler
from ringlog.client.fetch.parsed_values import CHUNKS_HEADER
from ringlog.client.fetch.value_records import ValueRecords
from ringlog.client.group import batches
from ringlog.client.runtime import current_records
from tests.features.consumer.test_batch_slices import (
    CHOSEN,
    GROUP,
    KEYS,
    PARTITIONS,
    RECORDS,
    fill,
    is_ordered,
    number,
)
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.software import COMPILER, require
from tests.fixtures.waiting import until

BATCH = 100
ALL = list(range(RECORDS))
BOTH = pytest.mark.parametrize("is_batch", [False, True], ids=["single", "batch"])


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    """Let every handler count as quick, however busy the machine is."""
    require(*COMPILER)
    for module in (call_series, batch_scheduler):
        monkeypatch.setattr(module, "QUICK_NS", 10**12)
    monkeypatch.setattr(call_series, "QUICK_ALONE_NS", 10**12)
    monkeypatch.setattr(call_series, "SERIES_WITH_SLICES_MS", 200)
    for module in (call_series, worker_threads):
        monkeypatch.setattr(module, "SERIES_MS", 200)
    monkeypatch.setattr(batches, "QUICK_RECORDS_PER_MS", 0)
    monkeypatch.setattr(current_records, "_has_reader", False)


class Run:
    """Works off the topic. `event` happens once, in a call that has no records."""

    def __init__(self, broker, is_batch, event=None, **settings):
        self.values = []
        """The values of the calls that have returned."""
        self.without_records = 0
        self.at_event = []
        """The numbers in the call that had the event."""
        self._event = event
        self._is_batch = is_batch
        handler = ValueHandler(self._handle_records, self._handle_values)
        settings = GROUP | {"deserialization_errors": "dead-letter"} | settings
        with consumer_of(broker.address, "t", **settings) as self.consumer:
            if is_batch:
                self.consumer.run_batches(handler, BATCH, until_end=True)
            else:
                self.consumer.run(handler, until_end=True)
        assert self.without_records
        assert self.at_event or event is None

    @property
    def numbers(self):
        return [value["n"] for value in self.values]

    def _handle_records(self, given):
        self.values += [record.value for record in (given if self._is_batch else [given])]

    def _handle_values(self, given):
        values = given.copy() if self._is_batch else [given]
        self.without_records += len(values)
        if self._event is not None and not self.at_event and self.without_records > 150:
            self.at_event = [value["n"] for value in values]
            self._event(self.consumer, given)
        self.values += values


def dead_letters(broker):
    with Admin(broker.address) as admin:
        return [letter.record.value for letter in admin.list_dead_letters("t", "g")]


@BOTH
@pytest.mark.parametrize("compression", [None, "zstd"])
def test_each_value_comes_once_and_in_order(broker, is_batch, compression):
    fill(broker, compression=compression)
    run = Run(broker, is_batch)
    assert sorted(run.numbers) == ALL
    assert is_ordered(run.numbers, 2)
    assert run.consumer.metrics().records_acked == RECORDS


@BOTH
def test_a_call_that_returns_needs_no_record(broker, is_batch, monkeypatch):
    def spy(self):
        on_threads.add(threading.current_thread().name)
        return records(self)

    on_threads, records = set(), ValueRecords.records
    monkeypatch.setattr(ValueRecords, "records", spy)

    def handle_values(_given):
        is_spared.append("ringlog-handler" not in on_threads)
        on_threads.clear()

    fill(broker)
    is_spared = []
    handler = ValueHandler(lambda _: None, handle_values)
    with consumer_of(broker.address, "t", **GROUP) as consumer:
        (consumer.run_batches if is_batch else consumer.run)(handler, until_end=True)
    assert is_spared.count(True) > len(is_spared) / 2


@BOTH
@pytest.mark.parametrize("retry_order", ["continue", "key", "block"])
def test_a_failure_repeats_only_its_call_with_unchanged_values(broker, is_batch, retry_order):
    def fail(_consumer, given):
        (given[0] if is_batch else given).clear()
        raise ValueError("bad")

    fill(broker)
    run = Run(broker, is_batch, fail, retry_order=retry_order)
    assert sorted(run.numbers) == ALL
    assert retry_order == "continue" or is_ordered(run.numbers, KEYS if retry_order == "key" else 2)
    assert dead_letters(broker) == []


@BOTH
def test_only_the_rejected_value_becomes_a_dead_letter(broker, is_batch):
    def reject(_consumer, given):
        raise BadRecords({len(given) - 1: RejectRecord("no")}) if is_batch else RejectRecord("no")

    fill(broker)
    run = Run(broker, is_batch, reject)
    assert sorted([run.at_event[-1], *run.numbers]) == ALL
    assert dead_letters(broker) == [b'{"n": %d}' % run.at_event[-1]]


def test_an_index_into_a_changed_list_blames_no_record(broker):
    def reject(_consumer, given):
        given.reverse()
        raise BadRecords({0: RejectRecord("no")})

    fill(broker)
    assert sorted(Run(broker, is_batch=True, event=reject).numbers) == ALL
    assert dead_letters(broker) == []


@BOTH
def test_a_tombstone_is_delivered_and_an_invalid_value_is_not(broker, is_batch):
    fill(broker, None)
    with BatchProducer(broker.address, linger_ms=1_000) as producer:
        for n in range(1_000):
            producer.send("t", b"{" if n == 500 else b"7", partition=0)
    values = Run(broker, is_batch).values
    assert (len(values), values.count(None), values.count(7)) == (RECORDS + 999, 1, 999)
    assert dead_letters(broker) == [b"{"]


@BOTH
def test_the_empty_record_of_a_chunked_message_is_not_delivered(broker, is_batch):
    make_topic(broker.address, "t")
    with BatchProducer(broker.address, linger_ms=1_000) as producer:
        for n in ALL:
            name = CHUNKS_HEADER if n == CHOSEN else "other"
            producer.send("t", b"" if n == CHOSEN else b"v", headers={"n": str(n), name: "0"})
    assert Run(broker, is_batch, value_deserializer=None).values == [b"v"] * (RECORDS - 1)
    assert len(dead_letters(broker)) == 1


@BOTH
def test_the_values_of_aborted_transactions_are_left_out(broker, is_batch):
    make_topic(broker.address, "t")
    with BatchProducer(broker.address, transactional_id="x", value_serializer="json") as producer:
        for thousand in range(12):
            with suppress(LookupError), producer.transaction() as transaction:
                for n in range(1_000 * thousand, 1_000 * (thousand + 1)):
                    transaction.send("t", {"n": n})
                producer.flush()
                if thousand % 4 == 3:
                    raise LookupError
    assert Run(broker, is_batch).numbers == [n for n in ALL if n // 1_000 % 4 != 3]


@BOTH
def test_a_close_leaves_exactly_the_rest(broker, is_batch):
    fill(broker)
    first = Run(broker, is_batch, lambda consumer, _: consumer.close())
    assert first.numbers[-1] == first.at_event[-1]
    assert sorted(first.numbers + Run(broker, is_batch).numbers) == ALL


@BOTH
def test_a_pause_starts_no_further_call(broker, is_batch):
    def pause(consumer, _given):
        def resume():
            until(lambda: not consumer.metrics().running_calls)
            positions.extend(map(consumer.position, PARTITIONS))
            consumer.resume(*PARTITIONS)

        consumer.pause(*PARTITIONS)
        threads.append(threading.Thread(target=resume))
        threads[0].start()

    fill(broker)
    threads, positions = [], []
    run = Run(broker, is_batch, pause)
    threads[0].join()
    assert sum(positions) == run.numbers.index(run.at_event[-1]) + 1
    assert sorted(run.numbers) == ALL
    assert is_ordered(run.numbers, 2)


@BOTH
def test_calls_from_another_thread_lose_and_repeat_nothing(broker, is_batch):
    def disturb(consumer):
        with suppress(ClientClosed):
            while not done.wait(0.002):
                consumer.health()
                consumer.pause(PARTITIONS[0])
                consumer.resume(PARTITIONS[0])
                consumer.position(PARTITIONS[1])

    def start(consumer, _given):
        threads.append(threading.Thread(target=disturb, args=(consumer,)))
        threads[0].start()

    fill(broker)
    done, threads = threading.Event(), []
    try:
        numbers = Run(broker, is_batch, start).numbers
    finally:
        done.set()
    threads[0].join()
    assert sorted(numbers) == ALL
    assert is_ordered(numbers, 2)


@BOTH
def test_a_second_member_takes_over_without_repeats(broker, is_batch):
    def second_member():
        with consumer_of(broker.address, "t", **GROUP) as consumer:
            consumer.run(lambda record: second.append(number(record)), until_end=True)

    def rebalance(_consumer, _given):
        thread.start()
        with Admin(broker.address) as admin:
            until(lambda: len(admin.describe_group("g").members) == 2)

    fill(broker)
    second, thread = [], threading.Thread(target=second_member)
    first = Run(broker, is_batch, rebalance)
    thread.join()
    assert sorted(first.numbers + second) == ALL


def test_a_late_call_times_out_only_its_own_record(broker):
    def hang(consumer, _given):
        until(lambda: consumer.metrics().records_nacked + consumer.metrics().records_rejected)

    fill(broker)
    run = Run(broker, is_batch=False, event=hang, max_processing_ms=1_000, max_attempts=1)
    assert Counter(run.numbers) == Counter(ALL)
    assert dead_letters(broker) == [b'{"n": %d}' % run.at_event[0]]


@BOTH
def test_a_call_can_still_get_its_records(broker, is_batch):
    def look(_consumer, given):
        records = current_records.records_of_call()
        found.extend(zip(records, given, strict=True) if is_batch else [(records, given)])

    fill(broker)
    found = []
    assert sorted(Run(broker, is_batch, look).numbers) == ALL
    for record, value in found:
        assert record.value is value
        assert (number(record), record.key) == (value["n"], b"%d" % (value["n"] % KEYS))


@BOTH
def test_a_failed_send_fails_its_call(broker, is_batch):
    def send(_consumer, _given):
        producer.send("small", b"v" * 5_000)

    fill(broker)
    with Admin(broker.address) as admin:
        admin.create_topic("small", 1, config={"max.message.bytes": "2000"})
    with BatchProducer(broker.address) as producer:
        run = Run(broker, is_batch, send, retry_order="continue", max_attempts=1)
    if is_batch:  # it is split, and its parts succeed
        assert Counter(run.numbers) == Counter(ALL + run.at_event)
    else:
        assert dead_letters(broker) == [b'{"n": %d}' % run.at_event[0]]
