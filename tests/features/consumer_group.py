"""A broker with a topic, and members of a group, for the rows about consumers."""

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from ringlog.client import Admin, Consumer, Record
from ringlog.client.group_info import GroupInfo
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic

TOPIC, GROUP = "orders", "billing"
PATIENCE_S = 90


@contextlib.contextmanager
def broker_with_topic(folder: Path, partitions: int = 1, records: int = 0) -> Iterator[str]:
    """The address of a broker with topic `orders`, filled in turns with `0`, `1`, ..."""
    with InProcessBroker(folder) as broker:
        make_topic(broker.address, TOPIC, records, partitions)
        yield broker.address


def member(address: str, **settings: object) -> Consumer:
    """A member of the group; retries come at once."""
    values: dict[str, object] = {
        "group_id": GROUP,
        "retry_backoff_ms": 1,
        "retry_backoff_max_ms": 1,
        **settings,
    }
    return Consumer(TOPIC, bootstrap_servers=address, **values)  # type: ignore[arg-type]  # by name


def read(consumer: Consumer, done: Callable[[list[Record]], bool]) -> list[Record]:
    """What comes until it is enough."""
    found: list[Record] = []
    until = time.monotonic() + PATIENCE_S
    while not done(found):
        assert time.monotonic() < until, found
        found += consumer.poll(0.2)
    return found


def group_when(address: str, done: Callable[[GroupInfo], bool], *idle: Consumer) -> GroupInfo:
    """The group, once it is as wanted. `idle`: members that poll meanwhile, and get nothing."""
    until = time.monotonic() + PATIENCE_S
    with Admin(address) as admin:
        while not done(found := admin.describe_group(GROUP)):
            assert time.monotonic() < until, found
            for consumer in idle:
                assert consumer.poll(0) == []
            time.sleep(0.02)
    return found
