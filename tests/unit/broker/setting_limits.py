"""What settings may be at most, for tests of those who have to take it."""

import dataclasses

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.topic import SETTINGS


def most_of(name: str) -> int:
    """The upper limit of a setting of brokers or of topics."""
    limits = {one.name: one.metadata["limits"] for one in dataclasses.fields(BrokerConfig)}
    limits |= {key: one.limits for key, one in SETTINGS.items()}
    return int(limits[name][1])
