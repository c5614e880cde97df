"""Defaults that differ from an equal given value are plain values in the user's data."""

import argparse
import copy
import dataclasses
import inspect
from multiprocessing.reduction import ForkingPickler

import msgspec
import pytest
import yaml

from ringlog.broker.config import BrokerConfig
from ringlog.client import AsyncConsumer, Consumer
from ringlog.pubsub import add_args


def parsed_flags():
    parser = argparse.ArgumentParser()
    add_args(parser)
    return vars(parser.parse_args([]))


def sent_to_a_process(value):
    return ForkingPickler.loads(ForkingPickler.dumps(value))


def signature_defaults(kind):
    return {
        name: parameter.default
        for name, parameter in inspect.signature(kind).parameters.items()
        if isinstance(parameter.default, int | str)
    }


@pytest.mark.parametrize(
    "settings",
    [
        parsed_flags,
        lambda: dataclasses.asdict(BrokerConfig()),
        lambda: signature_defaults(Consumer),
        lambda: signature_defaults(AsyncConsumer),
    ],
    ids=["flags", "broker", "consumer", "asyncio-consumer"],
)
def test_settings_can_be_written_as_yaml_and_json(settings):
    assert yaml.safe_load(yaml.safe_dump(settings())) == settings()
    assert msgspec.json.decode(msgspec.json.encode(settings())) == settings()


@pytest.mark.parametrize(
    "copied",
    [copy.copy, copy.deepcopy, dataclasses.replace, sent_to_a_process],
)
def test_a_copy_of_a_brokers_settings_deletes_idle_groups_only_if_the_original_does(copied):
    default, given = BrokerConfig(rack="a"), BrokerConfig(group_offsets_retention_ms=604_800_000)
    assert (copied(default), copied(given)) == (default, given)
    assert not copied(default).deletes_idle_groups
    assert copied(given).deletes_idle_groups
