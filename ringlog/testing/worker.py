"""`run_worker`, which runs a function as `ringlog worker --until-end` does, in the test's process.

The worker's own code and a real broker do the work. The broker runs on a thread, because a child
process takes too long to start. What belongs to a worker's process is left out: its signals, its
logging, and the watchdog that would end the process.
"""

import asyncio
import inspect
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any

import msgspec

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.server import Server
from ringlog.client import Admin, AsyncConsumer, BatchProducer, Consumer, Record
from ringlog.client.decisions import BadRecords, RetryLater, decision_in
from ringlog.client.errors import InvalidArgument, TooManyDeadLetters
from ringlog.client.group_info import DeadLetter
from ringlog.client.runtime import default_cluster
from ringlog.client.runtime.interpreter import check_not_windows
from ringlog.testing.redirect import named_in_environment, redirected
from ringlog.testing.servers import message_of
from ringlog.tools.cli.worker.keywords import worker_without_delays
from ringlog.tools.cli.worker.lifespan import AsyncOpenLifespan, OpenLifespan
from ringlog.tools.cli.worker.running import Worker
from ringlog.tools.cli.worker.unfinished import Handler
from ringlog.tools.launch.ports import HOST

_used_timestamps: set[int] = set()


@dataclass(frozen=True)
class WorkerResult:
    """What a function has made of the values that `run_worker` gave it."""

    dead_letters: list[DeadLetter]
    """In the order of the values. A dead letter's `offset` is the index of its value."""
    records: list[Record]
    """What the function has stored in any topic, ordered by topic and offset. Values are bytes."""
    _output: str | None

    @property
    def outputs(self) -> list[Any]:
        """The values in the output topic, decoded from JSON. A tombstone is None."""
        if self._output is None:
            raise InvalidArgument(
                "the worker has stored no results, because it had no output topic",
                hint='pass output="TOPIC" to run_worker',
            )
        values = [record.value for record in self.records if record.topic == self._output]
        try:
            return [None if value is None else msgspec.json.decode(value) for value in values]
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvalidArgument(
                f"an output is not JSON: {error}", hint="use result.records for text and bytes"
            ) from None


def run_worker(
    function: Callable[[Any], object] | str,
    values: Iterable[object],
    *,
    topic: str = "input",
    group: str = "test",
    lifespan: Callable[[], object] | str | None = None,
    **options: object,
) -> WorkerResult:
    """Run `function` as a worker until each value is acked or dead-lettered, without any delay.

    Example::

        result = run_worker(charge, [{"account": "a", "amount": 300}], output="fees")
        assert result.outputs == [{"account": "a", "fee": 3}]

    Args:
        function: The worker's function, or its `MODULE:NAME`.
        values: Stored in one partition of a new topic, as by `LocalBroker.produce`. A `Record`
            also gives its key, headers and timestamp.
        topic: The name of that topic.
        group: The name of the worker's group.
        lifespan: The function for `--lifespan`, or its `MODULE:NAME`.
        options: The worker's options, such as `batch=500`, `output="fees"` or `max_attempts=2`.

    Raises:
        InvalidArgument: The worker would refuse the function or an option, or an event loop is
            running on this thread.
    """
    _check_call(values)
    own: dict[str, object] = {
        "function": function,
        "topics": (topic,),
        "group": group,
        "lifespan": lifespan,
    }
    inputs = [one if isinstance(one, Record) else Record(value=one) for one in values]
    worker = worker_without_delays(options, own)
    with _private_broker() as address, Admin(address, credentials="") as admin:
        worker.settings |= {"bootstrap_servers": address, "credentials": ""}
        admin.create_topic(topic, 1)
        if worker.output is not None and worker.output != topic:
            policy = "compact" if _is_table(inputs) else "delete"
            admin.create_topic(worker.output, 1, config={"cleanup.policy": policy})
        _produce(address, topic, inputs)
        with suppress(TooManyDeadLetters):  # the result has them
            if worker.function.is_async:
                asyncio.run(_run_async(worker))
            else:
                copy_context().run(_run_blocking, worker)
        letters = sorted(admin.list_dead_letters(topic, group), key=lambda letter: letter.offset)
        written = set(admin.list_topics()) - {topic, *(one.record.topic for one in letters)}
        with Consumer(bootstrap_servers=address, credentials="") as consumer:
            consumer._poller.deserializing.passes_chunked = True  # noqa: SLF001 it is what is stored
            records = [one for name in sorted(written) for one in consumer.replay(name)]
    return WorkerResult(letters, records, worker.output)


def _check_call(values: object) -> None:
    check_not_windows("`run_worker`")
    if isinstance(values, str | bytes | dict) or not isinstance(values, Iterable):
        raise InvalidArgument(
            f"values is one {type(values).__name__}",
            hint="pass a list, with an item for each record",
        )
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        raise InvalidArgument(
            "run_worker would block this event loop",
            hint="make the test a plain def, which can also test an async function",
        )


@contextmanager
def _private_broker() -> Iterator[str]:
    """Yield the address of a new broker. It also gets what the function itself sends."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="ringlog-"))
        config = BrokerConfig(
            listen=f"{HOST}:0", data_dir=folder, disk_reserve_bytes=0, auto_create_topics=True
        )
        server = Server(config)
        stack.callback(server.stop)
        address = str(server.start())
        if not default_cluster.redirects:  # otherwise the test has a broker for those sends
            stack.enter_context(named_in_environment(address, ""))
            stack.enter_context(redirected(address, returns=True))
        yield address


def _is_table(records: list[Record]) -> bool:
    """Return True for the records of a compacted topic with a deletion."""
    has_keys = all(one.key is not None for one in records)
    return has_keys and any(one.value is None for one in records)


def _produce(address: str, topic: str, records: list[Record]) -> None:
    # Each run has the same offsets, so only the timestamp gives its records new ids for
    # `idempotent`. The clock may be frozen.
    now_ms = time.time_ns() // 1_000_000
    while now_ms in _used_timestamps:
        now_ms += 1
    _used_timestamps.add(now_ms)
    with BatchProducer(address, credentials="") as producer:
        deliveries = []
        for record in records:
            message = message_of(record.value)
            message["headers"] = [*message.get("headers", ()), *record.headers]
            timestamp_ms = now_ms if record.timestamp < 0 else record.timestamp
            deliveries.append(
                producer.send(topic, key=record.key, timestamp_ms=timestamp_ms, **message)
            )
        producer.flush()
        for delivery in deliveries:
            delivery.result()


def _run_blocking(worker: Worker) -> None:
    with (
        OpenLifespan(worker.lifespan, has_one_caller=worker.concurrency == 1),
        Consumer(worker.topics, **worker.settings) as consumer,
    ):
        worker.feed(consumer, _without_delays)


async def _run_async(worker: Worker) -> None:
    async with (
        AsyncOpenLifespan(worker.lifespan),
        AsyncConsumer(worker.topics, **worker.settings) as consumer,
    ):
        await worker.feed(consumer, _without_delays)


def _without_delays(handler: Handler) -> Handler:
    """Wrap a handler, so that its `RetryLater` gets the group's backoff, which is 0."""

    async def finish(result: Awaitable[object]) -> object:
        with _removing_delays():
            return await result

    def handle(given: object) -> object:
        with _removing_delays():
            result = handler(given)
        return finish(result) if inspect.iscoroutine(result) else result

    return handle


@contextmanager
def _removing_delays() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        for reason in error.reasons.values() if isinstance(error, BadRecords) else [error]:
            if isinstance(decision := decision_in(reason), RetryLater):
                decision.delay_ms = None
        raise
