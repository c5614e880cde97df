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
from ringlog.client.fetch.deserializing import DESERIALIZE_SLICE_MS
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import messages as m
from ringlog.storage.types import Offset
from tests.property.applications import OWNERSHIP_ERRORS, Application
from tests.property.group_checker import PARTITIONS, DeliveryChecker
from tests.property.virtual_loop import VirtualLoop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, group_broker

SHARDS = 5
"""The number of tests that share the examples. One test could time out on a busy machine."""
STEP_S = 0.1
STEPS = 50
MAX_IDLE_STEPS = 200
"""Steps allowed without progress. Shorter than the ack timeout, which would hide many stalls."""
SESSION_MS = 3_000
MAX_PENDING_CALLS = 5
"""Pending calls per application. Topic lookups are rate-limited, so more would look like a stall.
"""

ACTIONS = (
    *("die", "err", "close", "join", "pause", "seek", "rewind", "commit", "subscribe"),
    *("delete", "cut", "outage", "crash", "reset", "vanish"),
)
RECORD_BY_RECORD = ["polls", "iterates", "runs"]


class Scenario:
    """One random run of a group, from the first record until all records are finished."""

    def __init__(self, seed: int) -> None:
        rng = self.rng = random.Random(seed)
        bench, _, self._topic_uuid = group_broker(PARTITIONS)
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
        self.checker = DeliveryChecker(self.loop, settings)
        self.actions = rng.sample(ACTIONS, rng.choice((1, 2, 3, 4, 6, len(ACTIONS))))
        self.styles = rng.sample([*RECORD_BY_RECORD, "sorts", "commits"], rng.choice((1, 1, 2, 5)))
        self._fails = self.checker.is_shared or rng.random() < 0.85
        if not self._fails:
            self.styles = [rng.choice(("commits_offsets", "commits_positions"))]
        if set(self.styles) <= set(RECORD_BY_RECORD) and rng.random() < 0.3:
            settings["ack_timeout_ms"] = 1_000
        self._has_bad_records = self._fails and rng.random() < 0.5
        self.max_unsettled = rng.choice((4, 10_000))
        self.take_ms = 0 if seed % 4 == 3 else DESERIALIZE_SLICE_MS
        """The time slice for deserializing. 0 simulates a slow deserializer."""
        self.vanished: set[TopicPartition] = set()
        """Partitions whose records and end offsets are unavailable. Never includes partition 0."""
        self.applications: list[Application] = []
        self._all: list[Application] = []
        self._errors: list[BaseException] = []
        self.loop.set_exception_handler(lambda _, output: self._errors.append(output["exception"]))

    async def run(self) -> None:
        rng = self.rng
        for number in range(STEPS):
            await self._step()
            one, partition = rng.choice(self.applications), rng.randrange(PARTITIONS)
            if number < 6 or rng.random() < 0.2:
                self.checker.fill(partition, spoils=self._has_bad_records, fails=self._fails)
            if rng.random() < 0.15 and not one.is_closed:
                one.consumer.resume()
            if (
                rng.random() < 0.4
                and not one.is_closed
                and len(one.pending_calls) < MAX_PENDING_CALLS
            ):
                with suppress(*OWNERSHIP_ERRORS):
                    getattr(self, rng.choice(self.actions))(one, TopicPartition(TOPIC, partition))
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
        self.checker.check_ledgers()
        for one in (one for one in self.applications if not one.is_closed):
            health = one.consumer.health()
            assert health.state == "ok" or health.why, f"{one.name} gives no reason: {health}"
        if not self.applications:
            self.join()

    async def _await_end(self, partitions: range) -> None:
        """Wait until these partitions are finished, while the others are paused or unavailable."""
        checker = self.checker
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
            committed = {one.partition: max(0, one.committed) for one in checker.ledgers()}
            owed = {
                at
                for one in self.applications
                for at in one.expected_redeliveries
                if at[0] in partitions
            }
            now = owed.union(*(checker.positions(at, committed.get(at, 0)) for at in partitions))
            now -= owed & (checker.deleted | checker.dead_lettered)
            idle, left = idle + 1 if now == left else 0, now
            assert idle < MAX_IDLE_STEPS, f"stuck, with {len(owed & now)} owed: {min(now)}"

    @staticmethod
    def _kill(one: Application) -> None:
        one.client.cut_off(0)
        one.client.end(errors.ClientClosed("its process died"))
        one.task.cancel()

    # -- Random actions --------------------------------------------------------------------------

    def join(self, *_: object) -> None:
        if len(self.applications) < 3:
            self._all.append(Application(f"#{len(self._all)}", self.checker, self.styles))
            self.applications.append(self._all[-1])

    def die(self, one: Application, _: TopicPartition) -> None:
        if one.busy:
            one.trace("dies")
            self.checker.failures.update((record.partition, record.offset) for record in one.busy)
            one.risk_session_expiry()
            self._kill(one)
            self.applications.remove(one)

    def err(self, one: Application, _: TopicPartition) -> None:
        one.raises = True

    def close(self, one: Application, _: TopicPartition) -> None:
        one.pending_calls.append(one.close)

    def subscribe(self, one: Application, _: TopicPartition) -> None:
        one.pending_calls.append(one.subscribe)

    def pause(self, one: Application, partition: TopicPartition) -> None:
        one.consumer.pause(partition)
        one.trace(f"p{partition.partition} paused")

    def seek(self, one: Application, partition: TopicPartition) -> None:
        one.pending_calls.append(partial(self._go_back, one, partition, self.rng.randrange(8)))

    def rewind(self, one: Application, partition: TopicPartition) -> None:
        one.pending_calls.append(partial(self._go_back, one, partition, None))

    async def _go_back(self, one: Application, partition: TopicPartition, by: int | None) -> None:
        checker, consumer = self.checker, one.consumer
        if checker.is_shared:
            return
        offset = 0 if by is None else max(0, await consumer.position(*partition) - by)
        one.trace(f"p{partition.partition} seeks", offset, by)
        places = checker.positions(partition.partition, offset)
        checker.repeatable |= places
        if partition in consumer.assignment and "commit" not in self.actions:
            one.expected_redeliveries |= places & checker.processed
        if by is None:
            await consumer.seek_to_beginning(partition)
        else:
            consumer.seek(*partition, offset)

    def commit(self, one: Application, partition: TopicPartition) -> None:
        async def chore() -> None:
            if partition in one.consumer.assignment and not self.checker.is_shared:
                offset = self.checker.first_unfinished(partition.partition)
                if (
                    self.checker.failures[partition.partition, offset]
                    >= self.checker.settings["max_attempts"]
                ):
                    return  # being dead-lettered; a commit would rewind and undo later acks
                one.trace(f"p{partition.partition} commits", offset)
                await one.consumer.commit({partition: offset})

        one.pending_calls.append(chore)

    def delete(self, _: Application, partition: TopicPartition) -> None:
        self.checker.delete(partition.partition)

    def cut(self, one: Application, _: TopicPartition) -> None:
        if self._may_disconnect():
            one.trace("is cut")
            one.client.cut_off(0)

    def outage(self, one: Application, _: TopicPartition) -> None:
        if self.rng.random() < 0.3 and one.consumer.assignment:  # a first call would fail
            one.trace("is cut off")
            one.risk_session_expiry()
            self.checker.crashes_only_while_busy = False
            one.client.cut_off(self.rng.randrange(2 * SESSION_MS))

    def crash(self, *_: object) -> None:
        if self._may_disconnect():
            self.checker.trace("the broker crashes")
            self.loop.crash_broker()

    def vanish(self, _: Application, partition: TopicPartition) -> None:
        if not partition.partition or any("commit" in one for one in (*self.styles, *self.actions)):
            return  # `commit()` would wait for acks that the coordinator may not accept yet
        if partition not in self.vanished or self.rng.random() < 0.3:
            self.vanished ^= {partition}
            self.checker.trace(f"p{partition.partition} is away", partition in self.vanished)

    _next_disconnect_s = 0.0

    def _may_disconnect(self) -> bool:
        """Allow one disconnect every 1.5 s, since more would expire the session."""
        is_quiescent = self.loop.time() >= self._next_disconnect_s
        if is_quiescent:
            self._next_disconnect_s = self.loop.time() + 1.5
        return is_quiescent

    def reset(self, _: Application, partition: TopicPartition) -> None:
        number = partition.partition
        offset = self.rng.randint(0, self.checker.first_unfinished(number))
        self.checker.trace(f"p{number} reset to", offset)
        # If the reset withdraws a slow record, the timeout hits the next record of its poll.
        affected = range(PARTITIONS) if "ack_timeout_ms" in self.checker.settings else [number]
        self.checker.repeatable |= {(one, at) for one in affected for at in range(1_000)}
        for one in self.applications:
            one.expected_redeliveries.clear()
        rows = [ga.ResetPartition(number, offset)]
        body = ga.ResetGroupRequest(GROUP, TOPIC, self._topic_uuid, rows, force=True)
        self.loop.bench.send(m.ApiKey.RESET_GROUP, body)


def run_scenario(scenario: Scenario) -> None:
    def readable_from(partition: Partition, offset: Offset, **options: bool) -> object:
        if partition.key in scenario.vanished:
            raise errors.LeaderNotAvailable("its broker is away")
        return real(partition, offset, **options)

    real = Partition.readable_from
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Partition, "readable_from", readable_from)
        patch.setattr(
            Ledger, "is_full", lambda one, _limit=0: one.waiting_ranges >= scenario.max_unsettled
        )
        patch.setattr(poller, "DESERIALIZE_SLICE_MS", scenario.take_ms)
        scenario.loop.install(patch)
        try:
            scenario.loop.run_until_complete(scenario.run())
        except Exception as error:
            reported = [
                f"{scenario.checker.settings} {scenario.styles}",
                *scenario.checker.trace_lines[-100:],
            ]
            error.add_note("\n".join(reported))
            raise
        finally:
            scenario.loop.run_until_complete(scenario.end())
            scenario.loop.close()


@pytest.mark.parametrize(
    "share", [pytest.param(n, marks=() if n < 3 else pytest.mark.long) for n in range(SHARDS)]
)
@settings(max_examples=settings().max_examples // SHARDS)
@given(st.integers(0, 2**32))
def test_every_record_is_finished_in_the_required_order(share: int, seed: int) -> None:
    run_scenario(Scenario(seed * SHARDS + share))


def test_forward_commit_does_not_duplicate_records_blocked_by_their_key() -> None:
    """Regression test for a seed in which the ledger was empty after the commit."""
    run_scenario(Scenario(16_409_781))


def test_retries_of_other_partitions_are_not_delivered_during_isolation() -> None:
    """In this seed, a crash on such a retry dead-lettered the healthy, isolated record."""
    run_scenario(Scenario(900_003_377))
