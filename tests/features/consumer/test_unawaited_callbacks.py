"""A callback that returns an unexpected coroutine or generator is reported as an error.

This happens when a lambda wraps an `async def` function. The body has not run, so the call must not
count as a success.
"""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from ringlog.client import AsyncBatchProducer, AsyncConsumer, BatchProducer, InvalidArgument
from tests.fixtures.consumer_group import TIMEOUT_S, TOPIC, broker_with_topic, member


def returns_coroutine(*_arguments: object) -> Any:
    return asyncio.sleep(0)


def test_consumer_raises_and_skips_no_record(tmp_path: Path) -> None:
    async def with_a_generator(address: str) -> None:
        async with AsyncConsumer(bootstrap_servers=address) as consumer:
            await consumer.subscribe(TOPIC, lambda new: (one for one in new))

    with broker_with_topic(tmp_path, records=1) as address:
        for name in ("key_deserializer", "value_deserializer"):
            with (
                member(
                    address, deserialization_errors="skip", **{name: returns_coroutine}
                ) as consumer,
                pytest.raises(InvalidArgument, match=f"{name} returned a coroutine"),
            ):
                consumer.poll(TIMEOUT_S)
        with member(address) as consumer:
            consumer.subscribe(TOPIC, on_assign=returns_coroutine)
            with pytest.raises(InvalidArgument, match="callback returned a coroutine"):
                consumer.poll(TIMEOUT_S)
            assert [one.offset for one in consumer.poll(TIMEOUT_S)] == [0]
        with pytest.raises(InvalidArgument, match="callback returned a generator"):
            asyncio.run(with_a_generator(address))


def test_producer_raises_or_logs_the_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def call_back(address: str) -> None:
        async with AsyncBatchProducer(address) as producer:
            (await producer.send(TOPIC, b"x")).add_done_callback(returns_coroutine)

    with broker_with_topic(tmp_path, partitions=2) as address:
        with BatchProducer(address) as producer:
            producer.send(TOPIC, b"x").add_done_callback(returns_coroutine)
        asyncio.run(call_back(address))
        assert caplog.text.count("InvalidArgument: callback returned a coroutine") == 2
        for name in ("key_serializer", "value_serializer", "partitioner"):
            settings: dict[str, Any] = {name: returns_coroutine}
            with (
                BatchProducer(address, **settings) as producer,
                pytest.raises(InvalidArgument, match=f"{name}.* returned a coroutine"),
            ):
                producer.send(TOPIC, b"x", key=b"k").result(TIMEOUT_S)
