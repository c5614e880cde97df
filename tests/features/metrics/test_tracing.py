"""Tests of the OpenTelemetry spans, with the real SDK."""

import asyncio
import subprocess
import sys
import time

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ringlog.client import Admin, AsyncConsumer, Consumer, Record, RejectRecord, UnknownTopic
from ringlog.client.tracing import AsyncTracedProducer, TracedProducer, process_span, traced
from ringlog.tools.cli.worker.function import Function
from tests.fixtures.clients import make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S
from tests.repo.source_tree import ROOT

tracer = trace.get_tracer("application")


@pytest.fixture(scope="session")
def exporter():
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    return exporter


@pytest.fixture
def spans(exporter):
    """A function that returns the finished spans with a given name."""
    exporter.clear()
    return lambda name: [one for one in exporter.get_finished_spans() if one.name == name]


def work(record):
    with tracer.start_as_current_span("work"):
        assert [name for name, _ in record.headers] == ["tenant", "traceparent"]
    if record.attempt == 1:
        raise ValueError("first attempt")


HEADERS = {"tenant": "a", "traceparent": "copied from another record"}
GROUP = {"group_id": "billing", "retry_backoff_ms": 1}


def run_blocking(address):
    with TracedProducer(address) as producer, tracer.start_as_current_span("checkout"):
        producer.send("orders", b"secret", headers=HEADERS, partition=1)
    with Consumer("orders", bootstrap_servers=address, **GROUP) as consumer:
        consumer.run(traced(work), until_end=True)


def run_asyncio(address):
    @traced
    async def handle(record):
        await asyncio.sleep(0)
        work(record)

    async def main():
        async with AsyncTracedProducer(address) as producer:
            with tracer.start_as_current_span("checkout"):
                await producer.send("orders", b"secret", headers=HEADERS, partition=1)
        async with AsyncConsumer("orders", bootstrap_servers=address, **GROUP) as consumer:
            await consumer.run(handle, until_end=True)

    asyncio.run(main())


@pytest.mark.parametrize("run", [run_blocking, run_asyncio])
def test_one_trace_leads_from_the_sender_to_each_attempt(broker, spans, run):
    make_topic(broker.address, "orders", partitions=2)
    run(broker.address)
    (checkout,), (send,), attempts = (
        spans("checkout"),
        spans("send orders"),
        spans("process orders"),
    )
    assert send.parent.span_id == checkout.context.span_id
    assert [one.parent.span_id for one in attempts] == [send.context.span_id] * 2
    assert [one.parent for one in spans("work")] == [one.context for one in attempts]
    assert {one.context.trace_id for one in attempts} == {checkout.context.trace_id}
    assert [one.status.is_ok for one in attempts] == [False, True]
    assert ["error.type" in one.attributes for one in attempts] == [True, False]
    assert [one.attributes["messaging.ringlog.attempt"] for one in attempts] == [1, 2]
    for span in (send, *attempts):
        assert span.attributes["messaging.destination.partition.id"] == "1"
        assert span.attributes["messaging.ringlog.offset"] == 0
        assert "secret" not in span.to_json()


def test_failed_sends_end_their_spans_with_an_error(broker, spans):
    make_topic(broker.address, "orders")
    with TracedProducer(broker.address, raise_on_failure=False) as producer:
        with pytest.raises(UnknownTopic):
            producer.send("missing", b"x")
        producer.send("orders", b"x", timestamp_ms=int(time.time() + 86_400) * 1000)
    (refused,), (failed,) = spans("send missing"), spans("send orders")
    assert (refused.status.is_ok, failed.status.is_ok) == (False, False)
    assert failed.attributes["error.type"] == "INVALID_TIMESTAMP"


@pytest.mark.parametrize("headers", [(), (("traceparent", None),), (("traceparent", b"\xff"),)])
def test_record_without_a_valid_context_continues_the_current_trace(spans, headers):
    with tracer.start_as_current_span("poll") as poll, process_span(Record("t", headers=headers)):
        pass
    assert spans("process t")[0].parent == poll.get_span_context()


def test_missing_opentelemetry_names_the_extra():
    code = "import sys; sys.modules['opentelemetry'] = None; import ringlog.client.tracing"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert "pip install 'opentelemetry-api>=" in done.stderr.splitlines()[-1]


def send_in_every_way(address):
    with TracedProducer(address) as producer:
        producer.send_and_wait("orders", "1", timeout=WAIT_TIMEOUT_S)
        producer.send_many("orders", ["2"])
        producer.schedule("orders", "3", delay_ms=0)
        producer.schedule_and_wait("orders", "4", delay_ms=0, timeout=WAIT_TIMEOUT_S)
    with TracedProducer(address, transactional_id="a") as producer, producer.transaction() as tx:
        tx.send("orders", "5")
        tx.send_many("orders", ["6"])


async def send_in_every_way_async(address):
    async with AsyncTracedProducer(address) as producer:
        await producer.send_and_wait("orders", "1", timeout=WAIT_TIMEOUT_S)
        await producer.send_many("orders", ["2"])
        await producer.schedule("orders", "3", delay_ms=0)
        await producer.schedule_and_wait("orders", "4", delay_ms=0, timeout=WAIT_TIMEOUT_S)
    async with (
        AsyncTracedProducer(address, transactional_id="b") as producer,
        producer.transaction() as tx,
    ):
        await tx.send("orders", "5")
        await tx.send_many("orders", ["6"])


def test_a_batch_is_linked_to_every_way_of_sending(broker, spans):
    make_topic(broker.address, "orders")
    with tracer.start_as_current_span("request") as request:
        send_in_every_way(broker.address)
        asyncio.run(send_in_every_way_async(broker.address))
    function = Function(traced(sum), int, is_async=False)
    with Consumer("orders", bootstrap_servers=broker.address, value_type=int, **GROUP) as consumer:
        consumer.run_batches(function.handle_batch, 12, 1000 * WAIT_TIMEOUT_S, until_end=True)
    sends = spans("send orders")
    (batch,) = spans("process orders")
    assert [one.parent for one in sends] == [request.get_span_context()] * 12
    assert {one.context.span_id for one in batch.links} == {one.context.span_id for one in sends}
    assert batch.attributes["messaging.batch.message_count"] == 12


def test_a_typed_function_stays_in_the_trace_after_a_redrive(broker, spans):
    @traced
    def charge(total):
        raise RejectRecord(str(total + 1))

    make_topic(broker.address, "orders")
    with TracedProducer(broker.address) as producer:
        producer.send("orders", "12")
    with (
        Admin(broker.address) as admin,
        Consumer("orders", bootstrap_servers=broker.address, value_type=int, **GROUP) as consumer,
    ):
        for _ in range(2):
            consumer.run(Function(charge, int, is_async=False).handler(print), until_end=True)
            assert admin.redrive("orders", "billing", match=lambda one: one.reason == "13").redriven
    (send,) = spans("send orders")
    assert [one.parent.span_id for one in spans("process orders")] == [send.context.span_id] * 2


def test_a_cancelled_handler_has_an_error_type(spans):
    @traced
    async def hang(_record):
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(hang(Record("orders")), 0.01))
    (span,) = spans("process orders")
    assert span.attributes["error.type"] == "CancelledError"
    assert not span.status.is_ok


def test_the_links_of_a_batch_name_its_several_topics(spans):
    headers = (("traceparent", b"00-" + b"1" * 32 + b"-" + b"2" * 16 + b"-01"),)
    traced(len)([Record(topic, headers=headers) for topic in ("orders", "refunds")])
    (span,) = spans("process")
    topics = [link.attributes["messaging.destination.name"] for link in span.links]
    assert topics == ["orders", "refunds"]
