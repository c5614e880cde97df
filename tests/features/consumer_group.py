"""Helpers for consumer group tests: a broker with one topic, and group members."""

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from ringlog.client import Admin, Consumer, Record
from ringlog.client.group_info import GroupInfo
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic

TOPIC, GROUP = "orders", "billing"
TIMEOUT_S = 90


@contextlib.contextmanager
def broker_with_topic(folder: Path, partitions: int = 1, records: int = 0) -> Iterator[str]:
    """Yield the address of a broker with the topic `orders`.

    The values `0`, `1`, ... are spread round-robin over its partitions.
    """
    with InProcessBroker(folder) as broker:
        make_topic(broker.address, TOPIC, records, partitions)
        yield broker.address


def member(address: str, **settings: object) -> Consumer:
    """Return a new group member with a retry backoff of 1 ms."""
    values: dict[str, object] = {
        "group_id": GROUP,
        "retry_backoff_ms": 1,
        "retry_backoff_max_ms": 1,
        **settings,
    }
    return Consumer(TOPIC, bootstrap_servers=address, **values)


def read(consumer: Consumer, done: Callable[[list[Record]], bool]) -> list[Record]:
    """Poll until `done` accepts the records received so far, and return them."""
    found: list[Record] = []
    until = time.monotonic() + TIMEOUT_S
    while not done(found):
        assert time.monotonic() < until, found
        found += consumer.poll(0.2)
    return found


def wait_for_group(address: str, done: Callable[[GroupInfo], bool], *idle: Consumer) -> GroupInfo:
    """Wait until `done` accepts the group's description, and return that description.

    The `idle` members are polled during the wait and must receive no records.
    """
    until = time.monotonic() + TIMEOUT_S
    with Admin(address) as admin:
        while not done(found := admin.describe_group(GROUP)):
            assert time.monotonic() < until, found
            for consumer in idle:
                assert consumer.poll(0) == []
            time.sleep(0.02)
    return found
