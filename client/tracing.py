"""OpenTelemetry spans from `send` to the handler. Needs the extra `tracing`.

The trace context travels in the record's headers, written by the global propagator, which by
default sets W3C `traceparent`. It therefore survives retries, dead-lettering and redrives. Spans
use the global tracer provider and OpenTelemetry's `messaging.*` attribute names. They never contain
keys or values.
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar, cast

from ringlog import __version__
from ringlog._extras import install_command
from ringlog.client.aio.delivery import AsyncDelivery
from ringlog.client.aio.producer import AsyncBatchProducer
from ringlog.client.producer.delivery import Delivery, failure, outcome
from ringlog.client.producer.serializers import Headers, HeadersLike, to_headers
from ringlog.client.producer.sync import BatchProducer
from ringlog.client.record import Record
from ringlog.client.runtime.config import check_function

try:
    from opentelemetry import context, propagate, trace
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"ringlog.client.tracing needs OpenTelemetry; run: {install_command('tracing')}",
        name=error.name,
    ) from error

H = TypeVar("H", bound=Callable[[Record], object])

_tracer = trace.get_tracer("ringlog", __version__)


class TracedProducer(BatchProducer):
    """A `BatchProducer` with a span for each record, from `send` until its delivery completes."""

    def send(
        self,
        topic: str,
        value: object,
        key: object = None,
        headers: HeadersLike | None = None,
        *others: Any,  # noqa: ANN401  passed on unchanged
        **named: Any,  # noqa: ANN401  passed on unchanged
    ) -> Delivery:
        """Like `BatchProducer.send`, and add the trace context to the headers."""
        with _send_span(topic) as span:
            delivery = super().send(topic, value, key, _with_context(headers), *others, **named)
            delivery.add_done_callback(functools.partial(_end_send, span))
            return delivery


class AsyncTracedProducer(AsyncBatchProducer):
    """An `AsyncBatchProducer` with a span for each record, like `TracedProducer`."""

    async def send(
        self,
        topic: str,
        value: object,
        key: object = None,
        headers: HeadersLike | None = None,
        *others: Any,  # noqa: ANN401  passed on unchanged
        **named: Any,  # noqa: ANN401  passed on unchanged
    ) -> AsyncDelivery:
        """Like `AsyncBatchProducer.send`, and add the trace context to the headers."""
        with _send_span(topic) as span:
            headers = _with_context(headers)
            delivery = await super().send(topic, value, key, headers, *others, **named)
            delivery.add_done_callback(functools.partial(_end_send, span))
            return delivery


@contextmanager
def process_span(record: Record) -> Iterator[trace.Span]:
    """Run the block in a span that continues the trace of the record's `send`.

    If the record has no valid trace context, the span is a child of the current one.
    """
    carrier = {name: value.decode(errors="replace") for name, value in record.headers if value}
    attributes = {
        **_attributes("process", record.topic),
        **_position(record.partition, record.offset),
        "messaging.ringlog.attempt": record.attempt,
    }
    token = context.attach(propagate.extract(carrier, context.get_current()))
    try:
        with _tracer.start_as_current_span(
            f"process {record.topic}", kind=trace.SpanKind.CONSUMER, attributes=attributes
        ) as span:
            yield span
    finally:
        context.detach(token)


def traced(handler: H) -> H:
    """Wrap a handler for `run`, blocking or async, so that each call is in a `process_span`.

    For a lambda that returns a coroutine, wrap the `async def` function instead.
    """
    check_function("handler", handler, awaited=True)

    def call(record: Record) -> object:
        with process_span(record):
            return handler(record)

    async def call_async(record: Record) -> object:
        with process_span(record):
            return await cast("Awaitable[object]", handler(record))

    is_async = any(map(inspect.iscoroutinefunction, (handler, type(handler).__call__)))
    return cast("H", functools.wraps(handler)(call_async if is_async else call))


@contextmanager
def _send_span(topic: str) -> Iterator[trace.Span]:
    """Make a new span current during the block. It ends here only if the block raises."""
    span = _tracer.start_span(
        f"send {topic}", kind=trace.SpanKind.PRODUCER, attributes=_attributes("send", topic)
    )
    try:
        with trace.use_span(span):
            yield span
    except BaseException:
        span.end()
        raise


def _with_context(headers: HeadersLike | None) -> Headers:
    """Return the headers with the current trace context, which replaces any that they had."""
    carrier: dict[str, str] = {}
    propagate.inject(carrier)
    given = () if headers is None else to_headers(headers)
    return (*(pair for pair in given if pair[0] not in carrier), *to_headers(carrier))


def _end_send(span: trace.Span, delivery: Delivery | AsyncDelivery) -> None:
    if (error := failure(delivery.batch, delivery.index)) is None:
        stored = outcome(delivery.batch, delivery.index)
        span.set_attributes(_position(stored.partition, stored.offset))
    else:
        span.set_attribute("error.type", error.code)
        span.set_status(trace.StatusCode.ERROR, error.cause)
    span.end()


def _attributes(operation: str, topic: str) -> dict[str, str | int]:
    return {
        "messaging.system": "ringlog",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic,
    }


def _position(partition: int, offset: int) -> dict[str, str | int]:
    return {
        "messaging.destination.partition.id": str(partition),
        "messaging.ringlog.offset": offset,
    }
