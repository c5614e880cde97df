"""OpenTelemetry spans from `send` to the handler. Needs the extra `tracing`.

The trace context travels in the record's headers, written by the global propagator, which by
default sets W3C `traceparent`. It therefore survives retries, dead-lettering and redrives. Spans
use the global tracer provider and OpenTelemetry's `messaging.*` attribute names. They never contain
keys or values.
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, cast

from ringlog import __version__
from ringlog._extras import install_command
from ringlog.client import RecordMetadata
from ringlog.client.aio.delivery import AsyncDelivery
from ringlog.client.aio.producer import AsyncBatchProducer, AsyncTransaction
from ringlog.client.producer.delivery import Delivery, call_at_end, failure, outcome
from ringlog.client.producer.serializers import Headers, HeadersLike, to_headers
from ringlog.client.producer.sync import BatchProducer, Transaction
from ringlog.client.protocol.scheduled import SUFFIX
from ringlog.client.record import Record
from ringlog.client.runtime.config import check_function
from ringlog.client.runtime.current_records import records_of_call

try:
    from opentelemetry import context, propagate, trace
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"ringlog.client.tracing needs OpenTelemetry; run: {install_command('tracing')}",
        name=error.name,
    ) from error


_tracer = trace.get_tracer("ringlog", __version__)


def _with_span[H: Callable[..., object]](method: H) -> H:
    """Wrap a method that sends one record. Its span lasts until the record is stored or fails."""

    def send(
        self: object,
        topic: str,
        value: object,
        key: object = None,
        headers: HeadersLike | None = None,
        *others: object,
        **named: object,
    ) -> object:
        with _send_span(topic) as span:
            result = method(self, topic, value, key, _with_context(headers), *others, **named)
            _end_when_stored(span, result)
            return result

    async def send_async(
        self: object,
        topic: str,
        value: object,
        key: object = None,
        headers: HeadersLike | None = None,
        *others: object,
        **named: object,
    ) -> object:
        with _send_span(topic) as span:
            call = method(self, topic, value, key, _with_context(headers), *others, **named)
            result = await cast("Awaitable[object]", call)
            _end_when_stored(span, result)
            return result

    wrapper = send_async if inspect.iscoroutinefunction(method) else send
    return cast("H", functools.wraps(method)(wrapper))


class _TracedTransaction(Transaction):
    send = _with_span(Transaction.send)


class _AsyncTracedTransaction(AsyncTransaction):
    send = _with_span(AsyncTransaction.send)


class TracedProducer(BatchProducer):
    """A `BatchProducer` with a span for each record, however it is sent or scheduled."""

    send_and_wait = _with_span(BatchProducer.send_and_wait)
    schedule = _with_span(BatchProducer.schedule)
    schedule_and_wait = _with_span(BatchProducer.schedule_and_wait)

    def transaction(self) -> Transaction:
        """Like `BatchProducer.transaction`, with a span for each record."""
        return _TracedTransaction(self)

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
            _end_when_stored(span, delivery)
            return delivery


class AsyncTracedProducer(AsyncBatchProducer):
    """An `AsyncBatchProducer` with a span for each record, like `TracedProducer`."""

    send_and_wait = _with_span(AsyncBatchProducer.send_and_wait)
    schedule = _with_span(AsyncBatchProducer.schedule)
    schedule_and_wait = _with_span(AsyncBatchProducer.schedule_and_wait)

    def transaction(self) -> AsyncTransaction:
        """Like `AsyncBatchProducer.transaction`, with a span for each record."""
        return _AsyncTracedTransaction(self)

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
            _end_when_stored(span, delivery)
            return delivery


@contextmanager
def process_span(record: Record) -> Iterator[trace.Span]:
    """Run the block in a span that continues the trace of the record's `send`.

    If the record has no valid trace context, the span is a child of the current one.
    """
    attributes = {
        **_attributes("process", record.topic),
        **_position(record.partition, record.offset),
        "messaging.ringlog.attempt": record.attempt,
    }
    token = context.attach(propagate.extract(_carrier(record), context.get_current()))
    try:
        with _consumer_span(f"process {record.topic}", attributes, [record]) as span:
            yield span
    finally:
        context.detach(token)


def _batch_span(records: Sequence[Record]) -> AbstractContextManager[object]:
    """Return a span with a link to each record's send, since it can have only one parent."""
    attributes = _attributes("process", records[0].topic)
    attributes["messaging.batch.message_count"] = len(records)
    name = f"process {records[0].topic}"
    if len({record.topic for record in records}) > 1:
        del attributes["messaging.destination.name"]
        name = "process"
    return _consumer_span(name, attributes, records)


@contextmanager
def _consumer_span(
    name: str, attributes: dict[str, str | int], records: Sequence[Record]
) -> Iterator[trace.Span]:
    with _tracer.start_as_current_span(
        name, kind=trace.SpanKind.CONSUMER, attributes=attributes, links=_links(records)
    ) as span:
        try:
            yield span
        except GeneratorExit:
            raise  # a generator with this span in it was closed, which is no failure
        except BaseException as error:
            span.set_attribute("error.type", type(error).__name__)
            span.set_status(trace.StatusCode.ERROR)  # OpenTelemetry omits it for a cancellation
            raise


def _links(records: Sequence[Record]) -> list[trace.Link]:
    links = []
    has_one_topic = len({record.topic for record in records}) == 1
    for record in records:
        sent = trace.get_current_span(propagate.extract(_carrier(record), context.Context()))
        if (sender := sent.get_span_context()).is_valid:
            attributes = _position(record.partition, record.offset)
            if not has_one_topic:  # the span itself cannot name the topic
                attributes["messaging.destination.name"] = record.topic
            links.append(trace.Link(sender, attributes))
    return links


def _carrier(record: Record) -> dict[str, str]:
    return {name: value.decode(errors="replace") for name, value in record.headers if value}


def _span_for(arguments: Sequence[object]) -> AbstractContextManager[object]:
    """Return the span for a handler's call. A typed function outside a worker gets none."""
    for given in (*arguments, records_of_call()):
        if isinstance(given, Record):
            return process_span(given)
        if isinstance(given, list) and given and isinstance(given[0], Record):
            return _batch_span(given)
    return nullcontext()


def traced[H: Callable[..., object]](handler: H) -> H:
    """Wrap a handler, blocking or async, so that each call is in a span.

    It may be a handler for `run` or `run_batches`, or any function for `ringlog worker`. For a
    lambda that returns a coroutine, wrap the `async def` function instead.
    """
    check_function("handler", handler, awaited=True)

    def call(*arguments: object, **named: object) -> object:
        with _span_for([*arguments, *named.values()]):
            return handler(*arguments, **named)

    async def call_async(*arguments: object, **named: object) -> object:
        with _span_for([*arguments, *named.values()]):
            return await cast("Awaitable[object]", handler(*arguments, **named))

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
    except BaseException as error:
        span.set_attribute("error.type", type(error).__name__)
        span.end()
        raise


def _with_context(headers: HeadersLike | None) -> Headers:
    """Return the headers with the current trace context, which replaces any that they had."""
    carrier: dict[str, str] = {}
    propagate.inject(carrier)
    given = () if headers is None else to_headers(headers)
    return (*(pair for pair in given if pair[0] not in carrier), *to_headers(carrier))


def _span_headers() -> Headers:
    """Return the headers that name the current span, without baggage, for the outbox."""
    carrier: dict[str, str] = {}
    if (span := trace.get_current_span()).get_span_context().is_valid:
        propagate.inject(carrier, trace.set_span_in_context(span, context.Context()))
    return to_headers(carrier)


def _end_when_stored(span: trace.Span, result: object) -> None:
    if isinstance(result, Delivery | AsyncDelivery):
        call_at_end(result.batch, functools.partial(_end_send, span, result))
        return
    if isinstance(result, RecordMetadata):
        span.set_attributes(_position(result.partition, result.offset))
    span.end()


def _end_send(span: trace.Span, delivery: Delivery | AsyncDelivery) -> None:
    # `exception` would make a failure count as seen by the program.
    if (error := failure(delivery.batch, delivery.index)) is None:
        stored = outcome(delivery.batch, delivery.index)
        if not stored.topic.endswith(SUFFIX):  # a scheduled record has no position yet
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
