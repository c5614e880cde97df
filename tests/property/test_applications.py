"""Random applications never make a group skip, reorder or wrongly dead-letter records, or stall.

The simulator combines disk and leader faults with members that only poll and ack. These tests
complement it: real consumers use a real coordinator, and the applications make all kinds of calls.
"""

import asyncio
import random
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.replicas.partition import Partition
from ringlog.client import TopicPartition, errors
from ringlog.client.consumer import poller
from ringlog.client.fetch.deserializing import TAKE_MS
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import messages as m
from ringlog.storage.types import Offset
from tests.property.applications import TOO_LATE, Application
from tests.property.group_witness import PARTITIONS, Witness
from tests.property.virtual_loop import VirtualLoop
from tests.unit.broker.groups.office_bench import GROUP, TOPIC, office

SHARES = 5
"""The number of tests that share the examples. One test could time out on a busy machine."""
STEP_S = 0.1
STEPS = 50
PATIENCE_STEPS = 200
"""Steps allowed without progress. Shorter than the ack timeout, which would hide many stalls."""
SESSION_MS = 3_000
MAX_CHORES = 5
"""Pending calls per application. Topic lookups are rate-limited, so more would look like a stall.
"""

WHIMS = (
    *("die", "err", "close", "join", "pause", "seek", "rewind", "commit", "subscribe"),
    *("delete", "cut", "outage", "crash", "reset", "vanish"),
)
RECORD_BY_RECORD = ["polls", "iterates", "runs"]


class Life:
    """One random run of a group, from the first record until all records are finished."""

    def __init__(self, seed: int) -> None:
        rng = self.rng = random.Random(seed)
        bench, _, self._topic_uuid = office(PARTITIONS)
        self.loop = VirtualLoop(bench, rng)
        settings: dict[str, Any] = {
            "group_mode": rng.choice(("ordered", "ordered", "ordered", "shared")),
            "retry_order": rng.choice(("continue", "key", "key", "block")),
            "max_attempts": rng.choice((1, 3)),
            "retry_backoff_ms": rng.choice((20, 300)),
            "session_timeout_ms": SESSION_MS,
            "buffer_memory": rng.choice((200, 1 << 20)),
            "deserialization_errors": rng.choice(("fail", "fail", "skip", "dead-letter")),
        }
        self.witness = Witness(self.loop, settings)
        self.whims = rng.sample(WHIMS, rng.choice((1, 2, 3, 4, 6, len(WHIMS))))
        self.styles = rng.sample([*RECORD_BY_RECORD, "sorts", "commits"], rng.choice((1, 1, 2, 5)))
        self._fails = self.witness.is_shared or rng.random() < 0.85
        if not self._fails:
            self.styles = [rng.choice(("commits_offsets", "commits_positions"))]
        if set(self.styles) <= set(RECORD_BY_RECORD) and rng.random() < 0.3:
            settings["ack_timeout_ms"] = 1_000
        self._spoils = self._fails and rng.random() < 0.5
        self.max_unsettled = rng.choice((4, 10_000))
        self.take_ms = 0 if seed % 4 == 3 else TAKE_MS
        """The time slice for deserializing. 0 simulates a slow deserializer."""
        self.vanished: set[TopicPartition] = set()
        """Partitions whose records and end offsets are unavailable. Never includes partition 0."""
        self.applications: list[Application] = []
        self._all: list[Application] = []
        self._errors: list[BaseException] = []
        self.loop.set_exception_handler(lambda _, said: self._errors.append(said["exception"]))

    async def live(self) -> None:
        rng = self.rng
        for number in range(STEPS):
            await self._step()
            one, partition = rng.choice(self.applications), rng.randrange(PARTITIONS)
            if number < 6 or rng.random() < 0.2:
                self.witness.fill(partition, spoils=self._spoils, fails=self._fails)
            if rng.random() < 0.15 and not one.is_closed:
                one.consumer.resume()
            if rng.random() < 0.4 and not one.is_closed and len(one.chores) < MAX_CHORES:
                with suppress(*TOO_LATE):
                    getattr(self, rng.choice(self.whims))(one, TopicPartition(TOPIC, partition))
        for count in (1, PARTITIONS):
            await self._await_end(range(count))
            self.vanished.clear()

    async def end(self) -> None:
        for one in self._all:
            self._kill(one)
        await asyncio.wait([one.task for one in self._all])
        await self.loop.shutdown_asyncgens()

    async def _step(self) -> None:
        await asyncio.sleep(STEP_S * self.rng.uniform(0.5, 1.5))
        for error in self._errors:
            raise error
        for one in [one for one in self.applications if one.task.done()]:
            one.task.result()
            self.applications.remove(one)
        self.witness.check_ledgers()
        if not self.applications:
            self.join()

    async def _await_end(self, partitions: range) -> None:
        """Wait until these partitions are finished, while the others are paused or unavailable."""
        witness = self.witness
        for one in (one for one in self.applications if not one.is_closed):
            one.consumer.resume()
            for partition in sorted(one.consumer.assignment):
                if partition.partition not in partitions and partition not in self.vanished:
                    self.pause(one, partition)
        left: set[tuple[int, int]] | None = None
        idle = 0
        while left != set():
            await self._step()
            if any(one.is_closed for one in self.applications):
                self.vanished.clear()  # `close()` waits for all acks to be confirmed
            committed = {one.partition: max(0, one.committed) for one in witness.ledgers()}
            owed = {at for one in self.applications for at in one.owed if at[0] in partitions}
            now = owed.union(*(witness.places(at, committed.get(at, 0)) for at in partitions))
            now -= owed & (witness.deleted | witness.parked)
            idle, left = idle + 1 if now == left else 0, now
            assert idle < PATIENCE_STEPS, f"stuck, with {len(owed & now)} owed: {min(now)}"

    @staticmethod
    def _kill(one: Application) -> None:
        one.client.cut_off(0)
        one.client.end(errors.ClientClosed("its process died"))
        one.task.cancel()

    # -- Random actions --------------------------------------------------------------------------

    def join(self, *_: object) -> None:
        if len(self.applications) < 3:
            self._all.append(Application(f"#{len(self._all)}", self.witness, self.styles))
            self.applications.append(self._all[-1])

    def die(self, one: Application, _: TopicPartition) -> None:
        if one.busy:
            one.tell("dies")
            self.witness.guilt.update((record.partition, record.offset) for record in one.busy)
            one.doubt()
            self._kill(one)
            self.applications.remove(one)

    def err(self, one: Application, _: TopicPartition) -> None:
        one.raises = True

    def close(self, one: Application, _: TopicPartition) -> None:
        one.chores.append(one.close)

    def subscribe(self, one: Application, _: TopicPartition) -> None:
        one.chores.append(one.subscribe)

    def pause(self, one: Application, partition: TopicPartition) -> None:
        one.consumer.pause(partition)
        one.tell(f"p{partition.partition} paused")

    def seek(self, one: Application, partition: TopicPartition) -> None:
        one.chores.append(partial(self._go_back, one, partition, self.rng.randrange(8)))

    def rewind(self, one: Application, partition: TopicPartition) -> None:
        one.chores.append(partial(self._go_back, one, partition, None))

    async def _go_back(self, one: Application, partition: TopicPartition, by: int | None) -> None:
        witness, consumer = self.witness, one.consumer
        if witness.is_shared:
            return
        offset = 0 if by is None else max(0, await consumer.position(*partition) - by)
        one.tell(f"p{partition.partition} seeks", offset, by)
        places = witness.places(partition.partition, offset)
        witness.repeatable |= places
        if partition in consumer.assignment and "commit" not in self.whims:
            one.owed |= places & witness.processed
        if by is None:
            await consumer.seek_to_beginning(partition)
        else:
            consumer.seek(*partition, offset)

    def commit(self, one: Application, partition: TopicPartition) -> None:
        async def chore() -> None:
            if partition in one.consumer.assignment and not self.witness.is_shared:
                offset = self.witness.first_open(partition.partition)
                if (
                    self.witness.guilt[partition.partition, offset]
                    >= self.witness.settings["max_attempts"]
                ):
                    return  # being dead-lettered; a commit would rewind and undo later acks
                one.tell(f"p{partition.partition} commits", offset)
                await one.consumer.commit({partition: offset})

        one.chores.append(chore)

    def delete(self, _: Application, partition: TopicPartition) -> None:
        self.witness.delete(partition.partition)

    def cut(self, one: Application, _: TopicPartition) -> None:
        if self._is_calm():
            one.tell("is cut")
            one.client.cut_off(0)

    def outage(self, one: Application, _: TopicPartition) -> None:
        if self.rng.random() < 0.3 and one.consumer.assignment:  # a first call would fail
            one.tell("is cut off")
            one.doubt()
            self.witness.is_fair = False
            one.client.cut_off(self.rng.randrange(2 * SESSION_MS))

    def crash(self, *_: object) -> None:
        if self._is_calm():
            self.witness.tell("the broker crashes")
            self.loop.crash_broker()

    def vanish(self, _: Application, partition: TopicPartition) -> None:
        if not partition.partition or any("commit" in one for one in (*self.styles, *self.whims)):
            return  # `commit()` would wait for acks that the coordinator may not accept yet
        if partition not in self.vanished or self.rng.random() < 0.3:
            self.vanished ^= {partition}
            self.witness.tell(f"p{partition.partition} is away", partition in self.vanished)

    _calm_from_s = 0.0

    def _is_calm(self) -> bool:
        """Allow one disconnect every 1.5 s, since more would expire the session."""
        is_calm = self.loop.time() >= self._calm_from_s
        if is_calm:
            self._calm_from_s = self.loop.time() + 1.5
        return is_calm

    def reset(self, _: Application, partition: TopicPartition) -> None:
        number = partition.partition
        offset = self.rng.randint(0, self.witness.first_open(number))
        self.witness.tell(f"p{number} reset to", offset)
        self.witness.repeatable |= {(number, at) for at in range(1_000)}
        for one in self.applications:
            one.owed.clear()
        rows = [ga.ResetPartition(number, offset)]
        body = ga.ResetGroupRequest(GROUP, TOPIC, self._topic_uuid, rows, force=True)
        self.loop.bench.send(m.ApiKey.RESET_GROUP, body)


def live(life: Life) -> None:
    def readable_from(partition: Partition, offset: Offset) -> object:
        if partition.key in life.vanished:
            raise errors.LeaderNotAvailable("its broker is away")
        return real(partition, offset)

    real = Partition.readable_from
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Partition, "readable_from", readable_from)
        patch.setattr(Ledger, "is_full", lambda one: one.unsettled_ranges >= life.max_unsettled)
        patch.setattr(poller, "TAKE_MS", life.take_ms)
        life.loop.install(patch)
        try:
            life.loop.run_until_complete(life.live())
        except Exception as error:
            told = [f"{life.witness.settings} {life.styles}", *life.witness.story[-100:]]
            error.add_note("\n".join(told))
            raise
        finally:
            life.loop.run_until_complete(life.end())
            life.loop.close()


@pytest.mark.parametrize("share", range(SHARES))
@settings(max_examples=settings().max_examples // SHARES)
@given(st.integers(0, 2**32))
def test_every_record_is_finished_in_the_required_order(share: int, seed: int) -> None:
    live(Life(seed * SHARES + share))


def test_forward_commit_does_not_duplicate_records_blocked_by_their_key() -> None:
    """Regression test for a seed in which the ledger was empty after the commit."""
    live(Life(16_409_781))
