"""A transaction commits or aborts as a whole, and says which."""

# ruff: noqa: PT012 it is the end of a block that raises

import contextlib
import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from ringlog.client import (
    BatchProducer,
    ClientClosed,
    ClientForked,
    Consumer,
    InvalidArgument,
    OutcomeUnknown,
    ProducerFenced,
    SerializationFailed,
    TransactionAborted,
)
from ringlog.client.protocol.transactions import EndTransactionRequest
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.transactions.native.pipeline import Pipeline
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import read
from tests.fixtures.cutting_proxy import TO_CLIENT, TO_SERVER, CuttingProxy
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.repo.source_tree import ROOT


def commit(producer, topic, *values):
    with producer.transaction() as tx:
        for value in values:
            tx.send(topic, value)


def test_readers_get_only_committed_records(pipeline):
    producer = pipeline.producer(batch_size=2, compression="gzip")
    commit(producer, pipeline.sink, b"0", b"1", b"2")
    for error in (KeyError("mine"), KeyboardInterrupt()):
        with pytest.raises(type(error)), producer.transaction() as tx:
            tx.send(pipeline.sink, b"-1").result(WAIT_TIMEOUT_S)
            queued = [tx.send(pipeline.sink, b"-2") for _ in range(200)]
            raise error
        assert isinstance(queued[-1].exception(WAIT_TIMEOUT_S), TransactionAborted | None)
    commit(producer, pipeline.sink)
    commit(producer, pipeline.sink, b"3")
    pipeline.wait_for_output(range(4))
    until(lambda: producer.health().state == "ok")


def test_batches_that_are_split_stay_in_the_transaction(pipeline):
    producer, padding = pipeline.producer(), b" " * 900
    with pytest.raises(KeyError), producer.transaction() as tx:
        [tx.send(pipeline.sink, b"-1" + padding) for _ in range(9)][-1].result(WAIT_TIMEOUT_S)
        raise KeyError
    commit(producer, pipeline.sink, *(b"%d" % number + padding for number in range(9)))
    pipeline.wait_for_output(range(9))


def test_refused_send_aborts_but_a_caught_serializer_error_does_not(pipeline):
    producer = pipeline.producer(value_serializer="json", raise_on_failure=True)
    with pytest.raises(TransactionAborted, match=r"max\.message\.bytes"):
        commit(producer, pipeline.sink, -1, "x" * 3000, -2)
    with producer.transaction() as tx:
        with pytest.raises(SerializationFailed):
            tx.send(pipeline.sink, object())
        tx.send(pipeline.sink, 0)
    pipeline.wait_for_output([0])


def test_topic_in_memory_refuses_transactions(pipeline):
    pipeline.admin.create_topic(pipeline.source, config={"storage": "memory"})
    with pytest.raises(TransactionAborted, match="storage=wal"):
        commit(pipeline.producer(), pipeline.source, b"0")


@pytest.mark.parametrize("sends_again", [False, True])
def test_newer_producer_fences_the_older_one(pipeline, sends_again):
    old, new = pipeline.producer(), pipeline.producer()
    with pytest.raises(ProducerFenced), old.transaction() as tx:
        tx.send(pipeline.sink, b"-1").result(WAIT_TIMEOUT_S)
        commit(new, pipeline.sink, b"0")
        if sends_again:
            tx.send(pipeline.sink, b"-2").exception(WAIT_TIMEOUT_S)
            tx.send(pipeline.sink, b"-3")
    with pytest.raises(ProducerFenced):
        commit(old, pipeline.sink, b"-4")
    commit(new, pipeline.sink, b"1")
    pipeline.wait_for_output([0, 1])


def test_close_aborts_an_open_transaction(pipeline):
    producer = pipeline.producer()
    with pytest.raises(TransactionAborted, match="closed"), producer.transaction() as tx:
        tx.send(pipeline.sink, b"-1").result(WAIT_TIMEOUT_S)
        producer.close()
    with pytest.raises(ClientClosed):
        commit(producer, pipeline.sink, b"-2")
    commit(pipeline.producer(transactional_id="another"), pipeline.sink, b"0")
    pipeline.wait_for_output([0])


def test_threads_take_turns(pipeline):
    producer = pipeline.producer()
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda one: commit(producer, pipeline.sink, b"%d" % one), range(6)))
    pipeline.wait_for_output(range(6), sorted)


def test_send_that_outlives_its_block_joins_no_later_transaction(pipeline):
    started, proceed = threading.Event(), threading.Event()

    def serializer(value):
        if value == b"-1":
            started.set()
            proceed.wait(WAIT_TIMEOUT_S)
        return value

    producer = pipeline.producer(value_serializer=serializer)
    with ThreadPoolExecutor(1) as pool:
        with pytest.raises(TransactionAborted, match="still running"), producer.transaction() as tx:
            late = pool.submit(tx.send, pipeline.sink, b"-1")
            started.wait(WAIT_TIMEOUT_S)
        threading.Timer(0.05, proceed.set).start()
        commit(producer, pipeline.sink, b"0")
        assert isinstance(late.result().exception(WAIT_TIMEOUT_S), TransactionAborted)
    pipeline.wait_for_output([0])


@pytest.mark.parametrize(
    "settings",
    [
        *({"transactional_id": name} for name in ("", "a b", "..", "x" * 250, 7, "a\n")),
        {"transactional_id": "a", "acks": 1},
        {"transactional_id": "a", "enable_idempotence": False},
        {"transactional_id": "a", "transaction_timeout_ms": 900_001},
    ],
)
def test_invalid_settings_are_refused(address, settings):
    with pytest.raises(InvalidArgument, match="transaction"):
        BatchProducer(address, **settings)


def test_mistakes_are_refused_and_leave_the_transaction_usable(pipeline):
    pipeline.fill(1)
    producer, consumer, sink = pipeline.producer(), pipeline.consumer(), pipeline.sink
    (record,) = read(consumer, 1)
    plain = pipeline.enter_context(Consumer(bootstrap_servers=pipeline.address))
    acks_after = pipeline.consumer(ack_policy="after")

    def refuses(text, call, *arguments, **named):
        with pytest.raises(InvalidArgument, match=text):
            call(*arguments, **named)

    refuses("no transactional_id", pipeline.producer(transactional_id=None).transaction)
    refuses("only through a transaction", producer.send, sink, b"-1")
    refuses("only through a transaction", producer.send_and_wait, sink, b"-1", timeout=1)
    refuses("not begun", producer.transaction().send, sink, b"-1")
    with producer.transaction() as tx:
        refuses("cannot schedule", producer.schedule, sink, b"-1", delay_ms=0)
        refuses("cannot schedule", producer.schedule_and_wait, sink, b"-1", delay_ms=0, timeout=1)
        refuses("nested", producer.transaction().__enter__)
        refuses("consumer first", tx.ack, record, consumer)
        refuses("one record", tx.ack, consumer, [record])
        refuses("requires a consumer group", tx.ack, plain, record)
        refuses("ack_policy", tx.ack, acks_after, record)
        tx.send(sink, b"0")
        tx.ack(consumer, record)
        tx.ack(consumer, record)
    refuses("has ended", tx.send, sink, b"-1")
    refuses("has ended", tx.ack, consumer, record)
    refuses("used once", tx.__enter__)
    with pytest.raises(TransactionAborted, match="already answered"), producer.transaction() as tx:
        tx.send(sink, b"-1")
        tx.ack(consumer, record)
    pipeline.wait_for_output([0])
    assert pipeline.is_finished()


def test_consumer_of_another_cluster_is_refused(pipeline, broker):
    with Pipeline(broker.address, "other") as other:
        other.fill(1)
        consumer = other.consumer()
        with pytest.raises(InvalidArgument, match="span"), pipeline.producer().transaction() as tx:
            tx.ack(consumer, *read(consumer, 1))


def test_forked_child_leaves_the_transaction_to_its_parent(pipeline):
    producer = pipeline.producer()
    with producer.transaction() as tx:
        tx.send(pipeline.sink, b"0")
        if not (child := os.fork()):
            refusals = 0
            try:
                for call in (
                    lambda: tx.send(pipeline.sink, b"-1"),
                    lambda: tx.__exit__(None, None, None),
                    lambda: commit(producer, pipeline.sink, b"-2"),
                ):
                    with pytest.raises(ClientForked):
                        call()
                    refusals += 1
                producer.close()
            finally:
                os._exit(refusals)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
    pipeline.wait_for_output([0])


def test_producer_follows_a_switch_of_sites_and_back(tmp_path):
    def commits(value):
        with contextlib.suppress(TransactionAborted):
            commit(producer, "t", value)
            return True
        return False

    with Pair(tmp_path) as pair, pair.mirror():
        pair.first.admin.create_topic("t")
        settings = {"transactional_id": "a", "standby_servers": pair.second.address}
        with BatchProducer(pair.first.address, **settings) as producer:
            commit(producer, "t", b"0")
            for value, site in ((b"1", pair.second), (b"2", pair.first)):
                pair.wait_for_copy("t")
                pair.promote(site)
                until(partial(commits, value))
        until(lambda: pair.first.values("t") == [b"0", b"1", b"2"])


def test_switch_fences_a_replaced_producer_but_not_its_successor(tmp_path):
    def commits(producer, value):
        with contextlib.suppress(TransactionAborted):
            commit(producer, "t", value)
            return True
        return False

    with Pair(tmp_path) as pair, pair.mirror():
        pair.first.admin.create_topic("t")
        settings = {"transactional_id": "a", "standby_servers": pair.second.address}
        create = partial(BatchProducer, pair.first.address, **settings)
        with create() as old, create() as new:
            commit(old, "t", b"0")
            pair.wait_for_copy("t")
            pair.promote(pair.second)
            until(partial(commits, old, b"1"))
            until(partial(commits, new, b"2"))
            pair.wait_for_copy("t")
            pair.promote(pair.first)  # which knows only the old producer
            until(partial(commits, new, b"3"))
            with pytest.raises(ProducerFenced):
                until(partial(commits, old, b"fenced"))
            commit(new, "t", b"4")
        until(lambda: pair.first.values("t") == [b"0", b"1", b"2", b"3", b"4"])


@pytest.mark.long
def test_producer_continues_after_the_brokers_forgot_its_id(tmp_path):
    listen = f"{HOST}:{free_port()}"
    with BatchProducer(listen, transactional_id="a") as producer:
        for folder in ("first", "second"):
            with (
                InProcessBroker(tmp_path / folder, listen=listen),
                Pipeline(listen, "p") as pipeline,
            ):

                def commits():
                    try:
                        commit(producer, pipeline.sink, b"0")
                    except TransactionAborted:
                        return False
                    return True

                until(commits)
                pipeline.wait_for_output([0])


@pytest.mark.parametrize(
    ("mode", "direction"),
    [
        ("ordered", TO_CLIENT),
        *(
            pytest.param(*one, marks=pytest.mark.long)
            for one in [("ordered", TO_SERVER), ("shared", TO_CLIENT)]
        ),
    ],
)
def test_unanswered_commit_is_repeated_and_processes_each_record_once(
    pipeline, monkeypatch, mode, direction
):
    pipeline.fill(6)
    proxy = pipeline.enter_context(CuttingProxy(pipeline.address))
    producer = pipeline.producer(proxy.address, request_timeout_ms=2000)
    consumer, outcomes = pipeline.consumer(group_mode=mode), []
    call_all = producer._client.call_all

    def pausing(requests, **named):
        if isinstance(requests[0][1], EndTransactionRequest) and not outcomes:
            proxy.pause(direction)
        return call_all(requests, **named)

    monkeypatch.setattr(producer._client, "call_all", pausing)
    for _ in pipeline.steps():
        try:
            with producer.transaction() as tx:
                for record in consumer.poll(0.1, 3):
                    assert record.attempt == 1
                    tx.send(pipeline.sink, record.value)
                    tx.ack(consumer, record)
        except OutcomeUnknown as error:
            outcomes.append(error)
            proxy.cut()
            proxy.restore()
    assert outcomes
    pipeline.wait_for_output(range(6), sorted)


def test_example_of_the_guide(broker, monkeypatch):
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
    page = (ROOT / "docs/guides/transactions.md").read_text()
    code = re.search(r"```python\n(.*?)```", page, re.DOTALL)[1]
    with Pipeline(broker.address, "billing") as pipeline:
        for topic in re.findall(r"ringlog topic create (\w+)", page):
            pipeline.admin.create_topic(topic)
        orders = [{"id": 1, "count": 2, "price": 3}, {"id": 2}, {"id": 3, "count": 1, "price": 5}]
        with BatchProducer(broker.address, value_serializer="json") as producer:
            for order in orders:
                producer.send("purchases", order)
        exec(code, {})
        (letter,) = pipeline.admin.list_dead_letters("purchases", "billing")
    assert (letter.offset, letter.attempts, letter.reason) == (1, 4, "KeyError: 'count'")
    with Consumer(bootstrap_servers=broker.address, value_deserializer="json") as reader:
        invoices = [record.value for record in reader.replay("invoices")]
    assert invoices == [{"order": 1, "cents": 6}, {"order": 3, "cents": 5}]
