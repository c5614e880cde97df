"""The usual Kafka loops lose no record and keep each key's order, whatever happens around them.

Each seed chooses one program, and runs several copies of it on virtual time. They join, leave and
crash. The test knows what the programs have written, and compares that with the group's progress.
"""

import asyncio
import contextlib
import logging
import random
from collections import Counter
from dataclasses import dataclass

import pytest

from ringlog.client import AsyncConsumer, TopicPartition
from ringlog.client.errors import FencedMember
from ringlog.storage.records.codec import encode_batch
from tests.features.failures.world import virtual_loop
from tests.fixtures.seeds import seeds
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, records_of

PARTITIONS = 2
COUNT = 40
"""The records of each partition."""
PATIENCE_S = 200


class Interrupted(Exception):
    """Ends a loop before its current record is processed."""


@dataclass
class Program:
    ack_policy: str
    finish: str
    """`ack`, `commit`, `last offsets`, `highest offsets` or `next poll`."""
    polls: int
    """Over how many polls it collects records before it writes them. 0 writes each at once."""
    on_revoke: str
    leaves_by: str
    """How a loop ends early: `break`, or an exception with the commit `after` or `in except`."""
    leave_chance: float
    fail_chance: float
    max_records: int

    @classmethod
    def choose(cls, rng):
        policy = rng.choice(("manual", "commit", "commit", "after"))
        finishes = ["commit", "commit", "last offsets", "highest offsets", "ack"]
        is_after = policy == "after"
        return cls(
            ack_policy=policy,
            finish=rng.choice(("next poll", "commit") if is_after else finishes),
            polls=0 if is_after else rng.choice((0, 0, 1, 3)),
            on_revoke=rng.choice(("write", "nothing", *["drop"] * 2 * (policy == "commit"))),
            leaves_by=rng.choice(("break", "after", "in except")),
            leave_chance=rng.choice((0, 0.05)),
            fail_chance=rng.choice((0, 0.1)),
            max_records=rng.choice((1, 7, 500)),
        )


class Member:
    """One process that runs the program."""

    def __init__(self, world):
        self.world = world
        self.program = world.program
        self.is_stopping = False
        self.buffer = []
        self.offsets = {}
        self.latest = {}
        """The last offset received from each partition since it was assigned."""
        self.consumer = AsyncConsumer(
            bootstrap_servers="127.0.0.1:1",
            group_id=GROUP,
            ack_policy=self.program.ack_policy,
            session_timeout_ms=3_000,
            retry_backoff_ms=200,
        )
        self.task = asyncio.create_task(self.run())

    async def run(self):
        async with self.consumer as consumer:
            await consumer.subscribe([TOPIC], on_revoke=self.on_revoke)
            while not self.is_stopping:
                await self.collect()
                await self.write()

    def crash(self):
        self.world = None
        self.consumer._client.cut_off(10**9)
        self.task.cancel()

    async def on_revoke(self, partitions):
        if self.world is None:
            return
        if self.program.on_revoke == "write":
            await self.write()
        elif self.program.on_revoke == "drop":
            self.buffer = [one for one in self.buffer if place_of(one) not in partitions]
        for one in partitions:
            self.latest.pop(one, None)
            if self.program.on_revoke != "nothing":
                self.offsets.pop(one, None)

    async def collect(self):
        for _ in range(max(1, self.program.polls)):
            try:
                self.go_through(await self.consumer.poll(0.3, self.program.max_records))
            except Interrupted:
                if self.program.leaves_by == "in except":
                    await self.write()
            await asyncio.sleep(self.world.rng.choice((0, 0.02, 0.2)))

    def go_through(self, records):
        program, rng = self.program, self.world.rng
        for record in records:
            place = place_of(record)
            if record.offset <= self.latest.get(place, -1):
                self.world.out_of_offset_order.append(record)
            self.latest[place] = record.offset
            if rng.random() < program.leave_chance:
                if program.leaves_by == "break":
                    break
                raise Interrupted
            if program.finish == "highest offsets":
                self.offsets[place] = max(self.offsets.get(place, 0), record.offset + 1)
            else:
                self.offsets[place] = record.offset + 1
            if (record.partition, record.offset) in self.world.bad:
                (self.consumer.nack if record.offset % 2 else self.consumer.reject)(record)
            elif rng.random() < program.fail_chance:
                self.consumer.nack(record)
            else:
                self.buffer.append(record)
                if not program.polls:
                    self.store()

    def store(self):
        for record in self.buffer:
            self.world.written.append((record.partition, record.offset))
            if self.program.finish == "ack":
                self.consumer.ack(record)
        self.buffer = []

    async def write(self):
        self.store()
        offsets, self.offsets = self.offsets, {}
        if self.program.finish == "commit":
            await self.consumer.commit()
        elif self.program.finish.endswith("offsets") and offsets:
            with contextlib.suppress(FencedMember):
                await self.consumer.commit(offsets)


def place_of(record):
    return TopicPartition(record.topic, record.partition)


class World:
    def __init__(self, loop, rng):
        self.loop = loop
        self.rng = rng
        self.program = Program.choose(rng)
        self.everything = [(at, offset) for at in range(PARTITIONS) for offset in range(COUNT)]
        keys = rng.choice((1, 3, 8))
        self.key_of = {one: b"%d-%d" % (one[0], rng.randrange(keys)) for one in self.everything}
        self.bad = set(rng.sample(self.everything, 3 if self.program.fail_chance else 0))
        self.written = []
        self.out_of_offset_order = []
        self.events = Counter()
        self.members = []
        self.gone = []
        self.sent = 0

    def send(self, count):
        offsets = range(self.sent, min(COUNT, self.sent + count))
        self.sent = offsets.stop
        for at in range(PARTITIONS) if offsets else ():
            batch = encode_batch(
                [b"%d" % offset for offset in offsets],
                keys=[self.key_of[at, offset] for offset in offsets],
                timestamps=self.loop.bench.wall_ms,
            )
            self.loop.bench.produce(batch, topic=TOPIC, partition=at)

    @property
    def dead(self):
        return {
            (int(letter.key.split(b"-")[0]), int(letter.value))
            for at in range(PARTITIONS)
            for letter in records_of(self.loop.bench, f"{TOPIC}.{GROUP}.dlq", at)
        }

    def change_members(self):
        event = self.rng.choice(("join", "leave", "crash")) if self.members else "join"
        if event == "join" and len(self.members) < 3:
            self.members.append(Member(self))
        elif event == "leave":
            self.gone.append(self.members.pop(self.rng.randrange(len(self.members))))
            self.gone[-1].is_stopping = True
        elif event == "crash":
            self.members.pop(self.rng.randrange(len(self.members))).crash()
        self.events[event] += 1

    async def is_finished(self):
        for member in self.members:
            if member.task.done():
                member.task.result()
        consumer = self.members[0].consumer
        return [await consumer.committed(TOPIC, at) for at in range(PARTITIONS)] == [COUNT] * 2

    async def run(self):
        for _ in range(6):
            self.change_members()
            self.send(self.rng.choice((0, 5, 15)))
            await asyncio.sleep(self.rng.choice((0.1, 0.5, 1, 4)))
        self.send(COUNT)
        self.members.append(Member(self))
        until_s = self.loop.time() + PATIENCE_S
        await asyncio.sleep(1)
        while not await self.is_finished():
            assert self.loop.time() < until_s, f"the group has stalled: {self.program}"
            await asyncio.sleep(1)
        for member in self.members:
            member.is_stopping = True
        await asyncio.gather(*(one.task for one in self.members + self.gone))
        if crashed := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(crashed, timeout=10)

    def check(self):
        program, dead = self.program, self.dead
        assert set(self.everything) - set(self.written) - dead == set(), program
        latest = {}
        for place in dict.fromkeys(self.written):
            key = self.key_of[place]
            assert place in dead or place > latest.get(key, (0, -1)), (place, program)
            latest[key] = max(place, latest.get(key, place))
        if not (program.fail_chance or program.leave_chance):
            assert (self.out_of_offset_order, dead) == ([], set()), program


def run_seed(seed):
    with virtual_loop(PARTITIONS, seed) as loop:
        world = World(loop, random.Random(seed))
        loop.run_until_complete(world.run())
        world.check()


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.CRITICAL, "ringlog")


@seeds(*range(30), 201, 285)
def test_every_finished_record_was_processed_or_dead_lettered_in_key_order(seed):
    run_seed(seed)
