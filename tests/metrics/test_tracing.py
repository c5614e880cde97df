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

from ringlog.client import AsyncConsumer, Consumer, Record, UnknownTopic
from ringlog.client.tracing import AsyncTracedProducer, TracedProducer, process_span, traced
from tests.fixtures.clients import make_topic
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
    assert [one.attributes["messaging.ringlog.attempt"] for one in attempts] == [1, 2]
    for span in (send, *attempts):
        assert span.attributes["messaging.destination.partition.id"] == "1"
        assert span.attributes["messaging.ringlog.offset"] == 0
        assert "secret" not in span.to_json()


def test_failed_sends_end_their_spans_with_an_error(broker, spans):
    make_topic(broker.address, "orders")
    with TracedProducer(broker.address) as producer:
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
    assert "pip install 'opentelemetry-api>=1.20'" in done.stderr.splitlines()[-1]
