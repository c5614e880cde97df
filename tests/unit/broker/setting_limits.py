"""Looks up the maximum values of settings, for tests that exercise those limits."""

import dataclasses

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.topic import SETTINGS


def max_value_of(name: str) -> int:
    """Return the maximum allowed value of a broker or topic setting."""
    limits = {one.name: one.metadata["limits"] for one in dataclasses.fields(BrokerConfig)}
    limits |= {key: one.limits for key, one in SETTINGS.items()}
    return int(limits[name][1])
