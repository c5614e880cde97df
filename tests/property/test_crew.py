"""Handlers of one `run` that end in any order, well or not or too late, against simple rules.

One at a time of an order key, in order; nobody overtakes a failure that has to be waited for;
nothing runs twice at once; everything ends; nothing is begun after the end.
"""

import contextlib
import random
from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from ringlog.client.consumer.scheduler import Crew
from ringlog.client.fetch.prefetch import MAX_ASIDE, Turn
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition
from tests.unit.client.group.group_world import joined

ORDERS = ["continue", "key", "block", "shared"]
"""Values of `retry_order`, and the mode that has none."""

MAX_ATTEMPTS = 3
MAX_PROCESSING_MS = 1_000


class Word(contextlib.AbstractContextManager[bool]):
    """Stands for the consumer's lock and for the bell: nobody waits here."""

    is_mine = False

    def __enter__(self) -> bool:
        return True

    def __exit__(self, *_: object) -> None:
        """Nothing is held."""

    def wait(self, timeout: float | None = None) -> bool:
        raise AssertionError(f"a wait of {timeout} s")

    def notify_all(self) -> None:
        """The reader looks anyway."""

    def release(self) -> None:
        """So do the handlers."""


class World:
    """A member with some handlers; `step` lets one of them, the reader or the time go on."""

    def __init__(self, rng: random.Random, order: str, keys: int, handlers: int) -> None:
        self.rng = rng
        self.order = order
        self.group, self.client = joined(
            0,
            partitions=2,
            group_mode="shared" if order == "shared" else "ordered",
            retry_order="continue" if order == "shared" else order,
            max_attempts=MAX_ATTEMPTS,
            max_processing_ms=MAX_PROCESSING_MS,
        )
        self.group.leader.keys = keys
        self.crew = Crew(self.client.core, self.client.ahead, Word(), Word(), handlers)
        self.handlers: list[Turn | None] = [None] * handlers
        self.begun: Counter[tuple[int, int, int]] = Counter()
        self.acked: set[tuple[int, int]] = set()
        """By handlers; the coordinator may not know yet."""
        self.has_hung = False
        """In mode `shared` it has given records back then, which come again behind others."""
        self.last: dict[object, int] = {}
        """By partition and key: the newest record whose first delivery was begun."""

    def step(self) -> None:
        what = self.rng.randrange(12)
        if what == 0:
            self.group.append(self.rng.randrange(1, 30), self.rng.randrange(2))
        elif what == 1:
            self.group.run(self.rng.choice((50, 500, MAX_PROCESSING_MS)))
        elif what == 2:
            self.pause()
        elif what < 6:
            self.read()
        else:
            self.go_on(self.rng.randrange(len(self.handlers)), self.rng.random() < 0.8)

    def read(self) -> None:
        """What the reader of `run` does when it is woken."""
        self.crew.look(self.group.now_ms)
        self.has_hung |= self.client.core.member.hanging is not None
        self.client.attend()
        if not self.client.ahead:
            self.client.fill()
        assert self.client.ahead._aside_count <= MAX_ASIDE

    def pause(self) -> None:
        core = self.client.core
        if core.paused:
            core.paused.clear()
        else:
            core.paused.add(TopicPartition("t", self.rng.randrange(2)))
            core.shut(self.client.ahead)
        self.group.run()

    def go_on(self, handler: int, is_well: bool) -> None:
        """A handler ends what it is busy with, and begins with something else."""
        before = self.handlers[handler]
        if before is not None:
            self.judge(before.record, is_well)
        turn = self.handlers[handler] = self.crew.next(before, self.group.now_ms)
        if turn is not None:
            self.check(turn.record, [one for one in self.handlers if one not in (None, turn)])

    def judge(self, record: Record, is_well: bool) -> None:
        held = self.client.core.held
        if is_well:
            if held.ack(record):
                self.acked.add((record.partition, record.offset))
        elif held.fail(record, 0, -1, "bad"):
            self.client.core.failed(record)
        self.group.run()

    def waits_for(self, record: Record) -> object:
        """What others do not have in common with it while it runs."""
        if self.order == "block":
            return record.partition
        return record.offset if record.key is None else record.key

    def check(self, record: Record, busy: list[Turn]) -> None:
        place = record.partition, record.offset
        assert all((one.record.partition, one.record.offset) != place for one in busy), "twice"
        lost_ms = self.group.now_ms - MAX_ATTEMPTS * MAX_PROCESSING_MS
        others = [one.record for one in busy if one.since_ms > lost_ms]
        if self.order == "block":
            assert all(one.partition != record.partition for one in others)
        elif record.key is not None:
            assert all(one.key != record.key for one in others)
        self.begun[(*place, record.attempt)] += 1
        assert self.begun[(*place, record.attempt)] == 1, "the same delivery twice"
        if record.attempt == 1 and not (self.has_hung and self.order == "shared"):
            lane = record.partition, self.waits_for(record)
            assert self.last.get(lane, -1) < record.offset, "out of order"
            self.last[lane] = record.offset
        retries = self.group.coordinator.ledger(record.partition).retries
        retrying = [at for at in retries if (record.partition, at) not in self.acked]
        if self.order == "key" and record.key is not None:
            keys = self.group.leader.keys
            retrying = [at for at in retrying if at % keys == record.offset % keys]
        if self.order == "block" or (self.order == "key" and record.key is not None):
            assert all(record.offset <= at for at in retrying), f"{record} overtakes {retrying}"

    def finish(self, hung: int = 0) -> None:
        """Everything goes well from now on, but for the first handlers: all of it comes through."""
        self.client.core.paused.clear()
        for _ in range(20_000):
            ledgers = [self.group.coordinator.ledger(partition) for partition in range(2)]
            if [max(0, one.committed) for one in ledgers] == self.group.leader.end:
                return
            self.group.run(50)
            self.read()
            for handler in range(hung, len(self.handlers)):
                self.go_on(handler, is_well=True)
        raise AssertionError("it comes to no end")


@given(
    st.sampled_from(ORDERS),
    st.sampled_from([0, 1, 3, 50]),
    st.integers(1, 5),
    st.integers(0, 2**32),
)
def test_records_are_begun_in_turn_once_at_a_time_and_all_end(
    order: str, keys: int, handlers: int, seed: int
) -> None:
    world = World(random.Random(seed), order, keys, handlers)
    for _ in range(150):
        world.step()
    world.finish()


@given(st.sampled_from(ORDERS), st.integers(1, 4), st.integers(0, 2**32))
def test_a_handler_that_never_ends_holds_up_nothing_for_ever(
    order: str, others: int, seed: int
) -> None:
    world = World(random.Random(seed), order, 3, 1 + others)
    for _ in range(60):
        world.step()
    world.finish(hung=1)


@given(st.sampled_from(ORDERS), st.integers(1, 5), st.integers(0, 2**32))
def test_nothing_is_begun_after_the_end(order: str, handlers: int, seed: int) -> None:
    world = World(random.Random(seed), order, 3, handlers)
    for _ in range(60):
        world.step()
    world.client.core.stop()
    for handler in range(handlers):
        world.read()
        world.go_on(handler, is_well=True)
    assert world.handlers == [None] * handlers
    assert world.client.ahead.running == 0
