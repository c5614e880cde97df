"""A lambda around `async def`, wherever a function is given: never taken for having run."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from ringlog.client import AsyncBatchProducer, AsyncConsumer, BatchProducer, InvalidArgument
from tests.features.consumer_group import PATIENCE_S, TOPIC, broker_with_topic, member


def unrun(*_arguments: object) -> Any:
    return asyncio.sleep(0)


def test_consumers_say_so_and_pass_no_record(tmp_path: Path) -> None:
    async def with_a_generator(address: str) -> None:
        async with AsyncConsumer(bootstrap_servers=address) as consumer:
            await consumer.subscribe(TOPIC, lambda new: (one for one in new))

    with broker_with_topic(tmp_path, records=1) as address:
        for name in ("key_deserializer", "value_deserializer"):
            with (
                member(address, deserialization_errors="skip", **{name: unrun}) as consumer,
                pytest.raises(InvalidArgument, match=f"{name} gave a coroutine"),
            ):
                consumer.poll(PATIENCE_S)
        with member(address) as consumer:
            consumer.subscribe(TOPIC, on_assign=unrun)
            with pytest.raises(InvalidArgument, match="callback gave a coroutine"):
                consumer.poll(PATIENCE_S)
            assert [one.offset for one in consumer.poll(PATIENCE_S)] == [0]
        with pytest.raises(InvalidArgument, match="callback gave a generator"):
            asyncio.run(with_a_generator(address))


def test_producers_say_so(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def call_back(address: str) -> None:
        async with AsyncBatchProducer(address) as producer:
            (await producer.send(TOPIC, b"x")).add_done_callback(unrun)

    with broker_with_topic(tmp_path, partitions=2) as address:
        with BatchProducer(address) as producer:
            producer.send(TOPIC, b"x").add_done_callback(unrun)
        asyncio.run(call_back(address))
        assert caplog.text.count("InvalidArgument: callback gave a coroutine") == 2
        for name in ("key_serializer", "value_serializer", "partitioner"):
            settings: dict[str, Any] = {name: unrun}
            with (
                BatchProducer(address, **settings) as producer,
                pytest.raises(InvalidArgument, match=f"{name}.* gave a coroutine"),
            ):
                producer.send(TOPIC, b"x", key=b"k").result(PATIENCE_S)
