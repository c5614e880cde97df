"""`run` acks a record only when its call has finished, and what the call has sent is stored."""

import asyncio
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from contextvars import copy_context
from functools import partial

import pytest

from ringlog.client import (
    Admin,
    AsyncBatchProducer,
    AsyncConsumer,
    BatchProducer,
    Consumer,
    DeliveryFailed,
    InvalidArgument,
    RinglogError,
)
from ringlog.client.group.acks import held_acks
from ringlog.client.group.failures import causes
from ringlog.client.runtime import unattributed_sends
from ringlog.idempotency import MemoryStore, idempotent
from ringlog.tools.launch.broker_process import BrokerProcess
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.waiting import until

TOO_LARGE = bytes(5000)
YEAR_2200_MS = 7_258_118_400_000


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as client:
        client.create_topic("out", config={"max.message.bytes": 2048})
        yield client


@pytest.fixture
def producer(broker, admin):
    make_topic(broker.address, "in", 20)
    with BatchProducer(broker.address) as made:
        yield made


def settings_of(broker, **settings):
    return {"bootstrap_servers": broker.address, "group_id": "g", "retry_backoff_ms": 1} | settings


def outputs(broker):
    with Consumer(bootstrap_servers=broker.address) as reader:
        return [int(record.value) for record in reader.replay("out")]


def output_of(record):
    """Offset 5 is refused once, and offset 9 always."""
    is_refused = record.offset == 9 or (record.offset == 5 and record.attempt == 1)
    return TOO_LARGE if is_refused else str(record.offset)


def assert_outcome(broker, admin):
    assert set(outputs(broker)) == set(range(20)) - {9}
    assert [one.offset for one in admin.list_dead_letters("in", "g")] == [9]


@pytest.mark.parametrize("form", ["send", "send_many", "flush", "idempotent", "batches"])
def test_a_failed_send_fails_its_record_and_raises_nowhere_else(broker, admin, producer, form):
    def forward(record):
        if form == "send_many":
            producer.send_many("out", [str(19), output_of(record)])
        else:
            producer.send("out", output_of(record))
        if form == "flush":
            producer.flush()

    with Consumer("in", **settings_of(broker)) as consumer:
        if form == "batches":
            consumer.run_batches(lambda batch: list(map(forward, batch)), until_end=True)
        elif form == "idempotent":
            consumer.run(idempotent(MemoryStore(), name="forward")(forward), until_end=True)
        else:
            consumer.run(forward, until_end=True)
    assert_outcome(broker, admin)


@pytest.mark.parametrize("is_blocking", [False, True])
def test_the_same_holds_in_asyncio(broker, admin, producer, is_blocking):
    async def main():
        async with (
            AsyncBatchProducer(broker.address) as own,
            AsyncConsumer("in", **settings_of(broker)) as consumer,
        ):

            async def forward(record):
                if is_blocking:
                    producer.send("out", output_of(record))
                else:
                    await asyncio.gather(own.send("out", output_of(record)))  # in another task

            await consumer.run(forward, concurrency=3, until_end=True)

    asyncio.run(main())
    assert_outcome(broker, admin)


def test_an_async_idempotent_handler_commits_its_id_after_its_sends(broker, admin, producer):
    @idempotent(MemoryStore(), name="forward")
    async def forward(record):
        producer.send("out", output_of(record))

    async def main():
        async with AsyncConsumer("in", **settings_of(broker)) as consumer:
            await consumer.run(forward, until_end=True)

    asyncio.run(main())
    assert_outcome(broker, admin)


def test_refused_sends_are_judged_as_the_handlers_errors_and_not_as_nacks(
    broker, admin, producer, monkeypatch, caplog
):
    # As an error of no known kind, which makes records wait. A nack without an error would not.
    monkeypatch.setattr(causes, "_DATA_ERRORS", ())

    def forward(_record):
        producer.send("out", "0", timestamp_ms=YEAR_2200_MS)

    with ThreadPoolExecutor(1) as pool, Consumer("in", **settings_of(broker)) as consumer:
        pool.submit(consumer.run, forward)
        until(lambda: "slowed down after" in caplog.text)


def test_a_failure_that_the_handler_has_seen_is_its_own_decision(broker, admin, producer):
    with Consumer("in", **settings_of(broker)) as consumer:
        consumer.run(lambda _: producer.send("out", TOO_LARGE).exception(), until_end=True)
    assert admin.count_dead_letters("in", "g") == 0


@pytest.mark.parametrize("is_added_late", [False, True])
def test_a_callback_that_has_seen_a_failure_releases_no_ack(broker, admin, producer, is_added_late):
    def forward(record):
        delivery = producer.send("out", output_of(record))
        if is_added_late:
            until(delivery.done)
        errors = []
        delivery.add_done_callback(lambda _: errors.append(delivery.exception()))
        until(lambda: errors)

    with Consumer("in", **settings_of(broker)) as consumer:
        consumer.run(forward, until_end=True)
    assert_outcome(broker, admin)


def test_after_the_handlers_own_ack_a_failed_send_raises_in_the_producer(broker, producer):
    def forward(record):
        if record.offset == 19:
            producer.send("out", TOO_LARGE)
            consumer.ack(record)

    with Consumer("in", **settings_of(broker)) as consumer:
        consumer.run(forward, until_end=True)
    with pytest.raises(DeliveryFailed):
        producer.flush()


FORMS = pytest.mark.parametrize("form", ["run", "threads", "batches", "asyncio", "idempotent"])


def run_as(form, broker, handle, **settings):
    async def main():
        async def call(record):
            handle(record)

        async with AsyncConsumer("in", **settings_of(broker, **settings)) as consumer:
            await consumer.run(call, until_end=True)

    if form == "asyncio":
        return asyncio.run(main())
    with Consumer("in", **settings_of(broker, **settings)) as consumer:
        if form == "batches":
            return consumer.run_batches(lambda batch: list(map(handle, batch)), 4, until_end=True)
        if form == "idempotent":
            handle = idempotent(MemoryStore(), name="f")(handle)
        return consumer.run(handle, 3 if form == "threads" else 1, until_end=True)


@pytest.fixture
def short_grace(monkeypatch):
    monkeypatch.setattr(unattributed_sends, "GRACE_S", 0.2)


def assert_repeats(form, broker, admin, producer, send):
    """Record 5 is hit once, when its first call has `send` fail in another thread."""
    calls = []

    def handle(record):
        calls.append(record)
        if record.offset == 5 and [one.offset for one in calls].count(5) == 1:
            send()

    run_as(form, broker, handle)
    with suppress(DeliveryFailed):
        producer.flush()
    counts = Counter(one.offset for one in calls)
    assert (counts[5], set(counts)) == (2, set(range(20)))
    if form not in {"threads", "batches"}:
        assert counts.total() == 21
    assert {one.attempt for one in calls} == {1}
    assert admin.count_dead_letters("in", "g") == 0


@FORMS
@pytest.mark.usefixtures("short_grace")
def test_an_unhandled_failure_of_another_thread_repeats_the_call(
    broker, admin, producer, form, caplog
):
    def send():
        pool.submit(producer.send, "out", TOO_LARGE).result()

    with ThreadPoolExecutor() as pool:
        assert_repeats(form, broker, admin, producer, send)
    assert "copy_context().run" in caplog.text
    assert "raise_on_failure=False" in caplog.text


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@FORMS
@pytest.mark.usefixtures("short_grace")
def test_only_the_record_whose_pool_always_fails_becomes_a_dead_letter(
    broker, admin, producer, form, mode
):
    def forward(record):
        # The handler does not look at the future, so a `send` that raised would lose its record.
        wait([pool.submit(producer.send, "out", TOO_LARGE if record.offset == 9 else b"1")])
        time.sleep(0.01)  # so that the calls of several threads overlap
        attempts[record.offset] = record.attempt

    attempts = {}
    with ThreadPoolExecutor() as pool:
        run_as(form, broker, forward, group_mode=mode, max_attempts=2)
    with pytest.raises(DeliveryFailed):  # the sends may have been another thread's after all
        producer.flush()
    assert [one.offset for one in admin.list_dead_letters("in", "g")] == [9]
    assert attempts == dict.fromkeys(range(20), 1) | {9: 2}
    assert len(outputs(broker)) >= 19


@pytest.mark.usefixtures("short_grace")
def test_later_records_of_a_key_follow_the_record_that_is_hit(broker, admin):
    def forward(record):
        calls.append(record.offset)
        if len(calls) == 2:
            pool.submit(producer.send, "out", TOO_LARGE).result()

    calls = []
    make_topic(broker.address, "in")
    with ThreadPoolExecutor() as pool, BatchProducer(broker.address) as producer:
        producer.send_many("in", [b""] * 4, ["key"] * 4).result()
        run_as("run", broker, forward)
        with pytest.raises(DeliveryFailed):
            producer.flush()
    assert calls[-3:] == [1, 2, 3]
    assert calls.count(1) == 2


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_failure_that_overlaps_no_call_changes_nothing(broker, admin, producer, is_batch):
    calls = []
    with ThreadPoolExecutor() as pool, Consumer("in", **settings_of(broker)) as consumer:
        if is_batch:
            run = pool.submit(consumer.run_batches, calls.extend)
        else:
            run = pool.submit(consumer.run, calls.append)
        until(lambda: len(calls) == 20 and not admin.describe_group("g").lag)
        until(producer.send("out", TOO_LARGE).done)
        producer.send("in", b"")
        until(lambda: len(calls) > 20 and not admin.describe_group("g").lag)
        assert (len(calls), run.done()) == (21, False)
    with pytest.raises(DeliveryFailed):
        producer.flush()


@pytest.mark.parametrize("look", ["callback", "handler's flush", "third thread's flush"])
@pytest.mark.usefixtures("short_grace")
def test_looks_that_do_not_handle_a_failure(broker, admin, producer, look):
    def send():
        delivery = producer.send("out", TOO_LARGE)
        if look == "callback":
            delivery.add_done_callback(lambda one: one.exception())

    def forward():
        pool.submit(send).result()
        if look == "handler's flush":
            producer.flush()
        elif look == "third thread's flush":
            assert third.submit(producer.flush).exception()

    with ThreadPoolExecutor(1) as pool, ThreadPoolExecutor(1) as third:
        assert_repeats("run", broker, admin, producer, forward)


@FORMS
@pytest.mark.parametrize("look", ["result", "failures", "flush", "close"])
def test_a_failure_that_its_sender_handles_fails_no_call(broker, admin, producer, form, look):
    calls, reports, has_sent = [], [], threading.Event()

    def report():
        own = BatchProducer(broker.address) if look == "close" else producer
        if look == "failures":
            delivery = own.send_many("out", [b"0", TOO_LARGE])
        else:
            delivery = own.send("out", TOO_LARGE)
        has_sent.set()
        until(delivery.done)
        time.sleep(0.1)  # the ack is waiting by now
        return getattr(own if look in {"flush", "close"} else delivery, look)()

    def handle(record):
        calls.append(record.offset)
        if record.offset == 5:
            reports.append(pool.submit(report))
            has_sent.wait()

    with ThreadPoolExecutor() as pool:
        run_as(form, broker, handle)
    assert reports[0].result() if look == "failures" else reports[0].exception()
    assert sorted(calls) == list(range(20))


def test_a_senders_flush_raises_what_another_flush_has_raised(broker, producer):
    def handle(record):
        if record.offset == 5:
            sender.submit(producer.send, "out", TOO_LARGE).result()
            errors.extend(one.submit(producer.flush).exception() for one in (other, sender, sender))

    errors = []
    with ThreadPoolExecutor(1) as sender, ThreadPoolExecutor(1) as other:
        run_as("run", broker, handle)
    assert [type(one) for one in errors] == [DeliveryFailed, DeliveryFailed, type(None)]


def test_a_handlers_send_leaves_a_failure_to_its_sender(broker, producer):
    def handle(record):
        if record.offset == 5:
            sender.submit(lambda: until(producer.send("out", TOO_LARGE).done)).result()
            producer.send("out", "5")
            assert sender.submit(producer.flush).exception()

    with ThreadPoolExecutor(1) as sender:
        run_as("run", broker, handle)
    assert outputs(broker) == [5]


@pytest.mark.parametrize("is_own_flush", [True, False])
@pytest.mark.usefixtures("short_grace")
def test_only_the_flush_of_the_sending_task_counts(broker, producer, is_own_flush):
    async def main():
        asked, done = asyncio.Event(), asyncio.Event()

        async def report():
            await asked.wait()
            await own.send("out", TOO_LARGE)
            with suppress(DeliveryFailed):
                await (own.flush() if is_own_flush else asyncio.create_task(own.flush()))
            done.set()

        async def handle(record):
            calls.append(record.offset)
            asked.set()
            await done.wait()

        async with (
            AsyncBatchProducer(broker.address) as own,
            AsyncConsumer("in", **settings_of(broker)) as consumer,
        ):
            task = asyncio.create_task(report())
            await consumer.run(handle, until_end=True)
            await task

    calls = []
    asyncio.run(main())
    assert calls.count(0) == (1 if is_own_flush else 2)


def test_a_pool_with_the_calls_context_fails_its_record(broker, admin, producer):
    def forward(record):
        pool.submit(copy_context().run, producer.send, "out", output_of(record)).result()

    with ThreadPoolExecutor() as pool:
        run_as("run", broker, forward)
    assert_outcome(broker, admin)


@pytest.fixture
def frozen(tmp_path):
    """A producer whose broker answers nothing until `thaw` is called."""
    target = BrokerProcess(tmp_path, name="target")
    thaw = partial(target.signal, signal.SIGCONT)
    target.start()
    try:
        make_topic(target.address, "out")
        with BatchProducer(target.address) as made:
            made.send_and_wait("out", "-1", timeout=30)
            target.signal(signal.SIGSTOP)
            try:
                yield made, thaw
            finally:
                thaw()
    finally:
        target.stop()


def test_the_worker_goes_on_and_close_waits(broker, admin, producer, frozen, monkeypatch):
    monkeypatch.setattr(held_acks, "SLOW_MS", 50)
    slow, thaw = frozen
    calls = []

    def forward(record):
        if record.offset == 3:
            slow.send("out", "3")
        calls.append(record.offset)

    with ThreadPoolExecutor() as pool, Consumer("in", **settings_of(broker)) as consumer:
        pool.submit(consumer.run, forward)
        until(lambda: len(calls) == 20 and admin.describe_group("g").lag == 17)
        until(lambda: "the acks of 17 records are stuck" in consumer.health().why)
        threading.Timer(0.2, thaw).start()
    assert admin.describe_group("g").lag == 0


@pytest.mark.parametrize(
    ("order", "is_bad_data", "again"),
    [
        ("key", False, [3, 5, 7]),
        ("block", False, [3, 4, 5, 6, 7]),
        ("key", True, []),
        ("block", True, []),
        ("continue", True, [3]),
    ],
)
def test_records_that_ran_ahead_of_a_failed_send_follow_its_retry_unless_it_is_bad_data(
    broker, admin, frozen, monkeypatch, order, is_bad_data, again
):
    if not is_bad_data:
        monkeypatch.setattr(causes, "_DATA_ERRORS", ())
    slow, thaw = frozen
    make_topic(broker.address, "in")
    with BatchProducer(broker.address) as producer:
        producer.send_many("in", [b""] * 8, ["even", "odd"] * 4)
    calls = []

    def forward(record):
        if record.offset == 3 and record.attempt == 1:
            slow.send("out", "3", timestamp_ms=YEAR_2200_MS)
        calls.append(record.offset)
        if len(calls) == 8:
            thaw()

    with Consumer("in", **settings_of(broker, retry_order=order)) as consumer:
        consumer.run(forward, until_end=True)
    assert calls[8:] == again
    assert admin.count_dead_letters("in", "g") == (0 if again else 1)


@FORMS
@pytest.mark.usefixtures("short_grace")
def test_an_ack_waits_for_the_sends_of_other_threads(broker, admin, producer, frozen, form):
    slow, thaw = frozen

    def forward():
        pool.submit(slow.send, "out", "5", timestamp_ms=YEAR_2200_MS).result()
        threading.Timer(0.4, thaw).start()

    with ThreadPoolExecutor() as pool:
        assert_repeats(form, broker, admin, slow, forward)


def test_without_dead_letters_a_refused_send_drops_no_record(broker, admin):
    make_topic(broker.address, "in")

    def forward(record):
        is_refused = record.offset == 1 and record.attempt < 3
        producer.send("out", str(record.offset), timestamp_ms=YEAR_2200_MS if is_refused else None)

    with BatchProducer(broker.address) as producer:
        producer.send_many("in", [b""] * 3, ["key"] * 3).failures()
        with Consumer("in", **settings_of(broker, dead_letter_topic=None)) as consumer:
            consumer.run(forward, until_end=True)
    assert set(outputs(broker)) == {0, 1, 2}


def test_the_worker_waits_when_too_many_acks_are_held(broker, producer, frozen, monkeypatch):
    monkeypatch.setattr("ringlog.client.consumer.handlers.call_ends.MAX_HELD", 4)
    slow, thaw = frozen
    sent, pending = [], []

    def forward(record):
        pending.append(sum(not one.done() for one in sent))
        sent.append(slow.send("out", "0"))
        if record.offset == 4:
            threading.Timer(0.2, thaw).start()

    with Consumer("in", **settings_of(broker)) as consumer:
        consumer.run(forward, until_end=True)
    assert max(pending) == 4


@pytest.mark.parametrize("is_async", [False, True])
def test_a_returned_future_is_waited_for(broker, admin, producer, is_async):
    def work(record):
        if record.offset == 9:
            raise ValueError

    async def main():
        async def submit(record):
            return pool.submit(work, record)

        async with AsyncConsumer("in", **settings_of(broker)) as consumer:
            await consumer.run(submit, until_end=True)

    with ThreadPoolExecutor() as pool:
        if is_async:
            asyncio.run(main())
        else:
            with Consumer("in", **settings_of(broker)) as consumer:
                consumer.run(lambda record: pool.submit(work, record), until_end=True)
    assert [one.offset for one in admin.list_dead_letters("in", "g")] == [9]


def test_an_idempotent_handler_that_returns_false_is_retried(broker, producer):
    attempts = Counter()

    @idempotent(MemoryStore(), name="book")
    def book(record):
        attempts[record.offset] += 1
        return record.offset != 5 or record.attempt > 1

    with Consumer("in", **settings_of(broker)) as consumer:
        consumer.run(book, until_end=True)
    assert attempts[5] == 2


def test_bare_commit_during_an_exception_acks_nothing(broker, admin, producer):
    with suppress(InvalidArgument), Consumer("in", **settings_of(broker)) as consumer:
        try:
            until(lambda: consumer.poll(0.1))
            raise KeyError
        finally:
            consumer.commit()
    assert admin.describe_group("g").lag == 20


@pytest.mark.parametrize("seed", range(3))
def test_refusals_outages_and_stops_lose_no_output_and_keep_each_keys_order(
    tmp_path, broker, monkeypatch, seed
):
    monkeypatch.setattr(causes, "_DATA_ERRORS", ())  # so that the refused records are retried
    rng = random.Random(seed)
    count, keys = 600, 7
    refused = set(rng.sample(range(count), 8))
    outage_at, *stops = rng.sample(range(count), 4)
    make_topic(broker.address, "in")
    with BatchProducer(broker.address) as producer:
        producer.send_many("in", [b""] * count, [str(n % keys) for n in range(count)])
    target = InProcessBroker(tmp_path / "target").__enter__()
    with Admin(target.address) as admin:
        admin.create_topic("out", config={"max.message.bytes": 2048})
    must_stop, must_restart = threading.Event(), threading.Event()

    def forward(record):
        nonlocal outage_at
        offset = record.offset
        if offset in stops:
            stops.remove(offset)
            must_stop.set()
        if offset == outage_at:
            outage_at = None
            must_restart.set()
        # Only the broker can refuse this, so the handler has long returned by then.
        producer.send("out", str(offset), timestamp_ms=YEAR_2200_MS if offset in refused else None)
        refused.discard(offset)

    def run_once(pool):
        nonlocal target
        options = settings_of(broker, retry_order="key", max_attempts=100)
        with Consumer("in", **options) as consumer:
            run = pool.submit(consumer.run, forward, concurrency=1 + seed, until_end=True)
            until(lambda: run.done() or must_stop.is_set() or must_restart.is_set())
            if must_restart.is_set():
                must_restart.clear()
                address = target.address
                target.__exit__()
                with suppress(RinglogError):
                    consumer.close(0.3)  # it gives up on the held acks
                target = InProcessBroker(tmp_path / "target", listen=address).__enter__()
            must_stop.clear()
        with suppress(RinglogError):
            run.result()

    try:
        with (
            BatchProducer(target.address, linger_ms=5, delivery_timeout_ms=30_005) as producer,
            ThreadPoolExecutor() as pool,
            Admin(broker.address) as admin,
        ):
            run_once(pool)
            while (group := admin.describe_group("g")).lag:
                assert set(range(group.partitions[0].committed)) <= set(outputs(target))
                run_once(pool)
        stored = outputs(target)
    finally:
        target.__exit__()
    assert_complete_and_in_order(stored, count, keys)


def assert_complete_and_in_order(stored, count, keys):
    assert set(stored) == set(range(count))
    last_copies = list(reversed(dict.fromkeys(reversed(stored))))
    for key in range(keys):
        own = [one for one in last_copies if one % keys == key]
        assert own == sorted(own)
