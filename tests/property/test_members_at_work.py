"""Whatever applications do: nothing is passed over, overtaken or blamed in vain, and all ends."""

import random
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.broker.groups.ledger import Ledger
from ringlog.client.group_messages import GroupSettings
from ringlog.storage.types import TopicPartition
from tests.property.members_at_work import PARTITIONS, Shop, Worker
from tests.unit.broker.groups.office_bench import TOPIC

STEPS = 300
PATIENCE_STEPS = 1_200
"""Without a committed offset that moves: less than an ack timeout, which mends much by itself."""


def die(shop: Shop, worker: Worker, _partition: TopicPartition) -> None:
    if worker.busy is not None:
        shop.suspects.add((worker.busy.partition, worker.busy.offset))
        shop.workers.remove(worker)


WHIMS: dict[str, Callable[[Shop, Worker, TopicPartition], None]] = {
    "die": die,
    "close": lambda _, worker, __: worker.close() if worker.core.is_joined else None,
    "join": lambda shop, *_: shop.workers.append(Worker(shop)) if len(shop.workers) < 3 else None,
    "pause": lambda _, worker, partition: worker.pause(partition),
    "seek": lambda _, worker, partition: worker.seek_back(partition),
    "commit": lambda _, worker, partition: worker.commit(partition),
    "delete": lambda shop, _, partition: shop.delete(partition.partition),
}


def step(shop: Shop) -> None:
    shop.step()
    if not shop.workers:
        shop.workers.append(Worker(shop))


def make_trouble(shop: Shop, whims: list[str]) -> None:
    rng = shop.rng
    for number in range(STEPS):
        step(shop)
        worker, partition = rng.choice(shop.workers), rng.randrange(PARTITIONS)
        if number < 8 or rng.random() < 0.03:
            shop.fill(partition)
        if rng.random() < 0.03:
            worker.core.paused.clear()
        if whims and rng.random() < 0.12 and not worker.is_in_call:
            WHIMS[rng.choice(whims)](shop, worker, TopicPartition(TOPIC, partition))


def await_end(shop: Shop, partitions: range) -> None:
    """These partitions get through, while all others are paused."""
    ends = {number: len(shop.keys[number]) for number in partitions}
    reached: dict[int, int] = {}
    idle = 0
    for worker in shop.workers:
        worker.core.paused.clear()
        for number in range(partitions.stop, PARTITIONS):
            worker.pause(TopicPartition(TOPIC, number))
    while reached != ends:
        step(shop)
        now = {one.partition: one.committed for one in shop.ledgers() if one.partition in ends}
        idle, reached = idle + 1 if now == reached else 0, now
        assert idle < PATIENCE_STEPS, f"stuck at {reached} of {ends}"


def live(seed: int) -> None:
    rng = random.Random(seed)
    group = GroupSettings(
        group_mode=rng.choice(("ordered", "ordered", "ordered", "shared")),
        retry_order=rng.choice(("continue", "key", "key", "block")),
        max_attempts=rng.choice((1, 3)),
        retry_backoff_ms=rng.choice((20, 300)),
        session_timeout_ms=2_000,
    )
    whims = rng.sample(list(WHIMS), rng.randint(0, len(WHIMS)))
    most = rng.choice((4, 10_000))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Ledger, "is_full", lambda ledger: ledger.unsettled_ranges >= most)
        shop = Shop(seed, group, buffer_bytes=rng.choice((200, 1 << 20)))
        shop.loses = rng.choice((0, 0.03))
        shop.may_repeat = bool(shop.loses or set(whims) - {"join", "pause"})
        make_trouble(shop, whims)
        shop.loses = 0
        for count in (1, PARTITIONS):
            await_end(shop, range(count))


@given(st.integers(0, 2**32))
def test_every_record_gets_through_in_its_order(seed: int) -> None:
    live(seed)
