"""The main components are in modules named after their roles."""

import importlib.util

import pytest


@pytest.mark.parametrize(
    "module",
    [
        "ringlog.broker.server",
        "ringlog.broker.replicas.partition",
        "ringlog.client.producer.sync",
        "ringlog.client.consumer.sync",
        "ringlog.registry.interface",
        "ringlog.storage.segments.segment",
        "tests.features",
    ],
)
def test_each_role_has_its_module(module: str) -> None:
    assert importlib.util.find_spec(module) is not None
