"""Tests for the validation of producer settings and the values derived from them."""

import inspect
from dataclasses import fields

import pytest

from ringlog.client.errors import InvalidArgument
from ringlog.client.producer.config import ProducerConfig, configure
from ringlog.client.producer.sync import BatchProducer
from ringlog.client.runtime.config import ClientConfig


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("acks", 2),
        ("acks", "1"),
        ("acks", True),
        ("compression", "brotli"),
        ("batch_size", 0),
        ("batch_bytes", 100),
        ("batch_bytes", 5 * 1024 * 1024),
        ("linger_ms", -1),
        ("buffer_memory", 1024),
        ("max_block_ms", -1),
        ("delivery_timeout_ms", 0),
        ("max_in_flight", 0),
        ("max_in_flight", 17),
    ],
)
def test_error_names_the_invalid_setting(field: str, value: object) -> None:
    with pytest.raises(InvalidArgument, match=field):
        ProducerConfig(**{field: value})  # type: ignore[arg-type]  # on purpose


def test_buffer_smaller_than_a_batch_names_both_settings() -> None:
    with pytest.raises(InvalidArgument, match="buffer_memory is 200000, less than batch_bytes"):
        ProducerConfig(buffer_memory=200_000)


def test_wire_value_of_acks() -> None:
    assert [ProducerConfig(acks=acks).wire_acks for acks in ("all", -1, 1, 0)] == [-1, -1, 1, 0]


def test_one_batch_in_flight_without_idempotence() -> None:
    assert ProducerConfig(max_in_flight=8).in_flight == 8
    assert ProducerConfig(max_in_flight=8, enable_idempotence=False).in_flight == 1
    assert ProducerConfig(max_in_flight=8, enable_idempotence=False, acks=0).in_flight == 1


def test_arguments_are_split_into_producer_and_client_settings() -> None:
    named = {field.name for field in [*fields(ProducerConfig), *fields(ClientConfig)]}
    parameters = inspect.signature(BatchProducer).parameters
    arguments = {name: parameters[name].default for name in named - {"bootstrap", "ping_ms"}}
    arguments |= {"bootstrap_servers": "a:1,b:2", "batch_size": 7, "client_id": "me"}
    config, connections = configure(arguments)
    assert (config, config.batch_size) == (ProducerConfig(batch_size=7), 7)
    assert (connections.bootstrap, connections.client_id) == (("a:1", "b:2"), "me")
    with pytest.raises(InvalidArgument):
        configure({**arguments, "batch_size": 0})


def test_minimum_values_are_accepted() -> None:
    config = ProducerConfig(
        batch_size=1, batch_bytes=1024, linger_ms=0, buffer_memory=1024, max_block_ms=0,
        delivery_timeout_ms=1, max_in_flight=1,
    )  # fmt: skip
    assert config.in_flight == 1
