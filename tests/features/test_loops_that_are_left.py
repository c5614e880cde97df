"""A loop over a member is left at a record, and the program goes on with the same member."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from ringlog.client import AsyncConsumer, Consumer
from tests.features.group_on_loopback import (
    GROUP,
    PATIENCE_S,
    TOPIC,
    broker_with_topic,
    member,
)

IN_ORDER = [(0, 1), (1, 2), (2, 1), (3, 1)]


def loop(consumer: Consumer, done: list[tuple[int, int]]) -> None:
    for record in consumer:
        if (record.offset, record.attempt) == (1, 1):
            raise LookupError
        done.append((record.offset, record.attempt))
        if record.offset == 3:
            return


@pytest.mark.parametrize("goes_on_by", ["loop", "poll"])
def test_with_after_it_has_failed_before_any_other_comes(tmp_path: Path, goes_on_by: str) -> None:
    done: list[tuple[int, int]] = []
    with (
        broker_with_topic(tmp_path, records=4) as address,
        member(address, ack_policy="after", retry_order="block") as consumer,
    ):
        with pytest.raises(LookupError):
            loop(consumer, done)
        if goes_on_by == "loop":
            loop(consumer, done)
        while done[-1][0] < 3:
            done += [(one.offset, one.attempt) for one in consumer.poll(PATIENCE_S)]
    assert done == IN_ORDER


def test_so_it_has_in_asyncio(tmp_path: Path) -> None:
    done: list[tuple[int, int]] = []

    async def work(address: str) -> None:
        async with AsyncConsumer(
            TOPIC,
            bootstrap_servers=address,
            group_id=GROUP,
            ack_policy="after",
            retry_order="block",
            retry_backoff_ms=1,
        ) as consumer:
            while True:
                with contextlib.suppress(LookupError):
                    async for record in consumer:
                        if (record.offset, record.attempt) == (1, 1):
                            raise LookupError
                        done.append((record.offset, record.attempt))
                        if record.offset == 3:
                            return

    with broker_with_topic(tmp_path, records=4) as address:
        asyncio.run(work(address))
    assert done == IN_ORDER


@pytest.mark.parametrize("policy", ["after", "manual"])
def test_a_record_that_somebody_may_still_work_on_is_left_alone(
    tmp_path: Path, policy: str
) -> None:
    with (
        broker_with_topic(tmp_path, records=2) as address,
        member(address, ack_policy=policy) as consumer,
    ):
        beside = iter(consumer)
        first = next(beside)
        if policy == "manual":
            del beside
        assert next(iter(consumer)).offset == 1
        assert consumer.ack(first)
