"""A record is finished only if the program named it, and a key's records take effect in order.

Each seed chooses one program, and runs several copies of it on virtual time. They join, leave and
crash. The test knows what the programs have written and named, and compares that with the group's
progress after every poll and commit.
"""

import asyncio
import contextlib
import itertools
import logging
import random
from collections import Counter
from dataclasses import dataclass

import pytest

from ringlog.client import AsyncConsumer, TopicPartition
from ringlog.client.errors import FencedMember, InvalidArgument
from ringlog.client.group.offset_ranges import pairs
from ringlog.storage.records.codec import encode_batch
from tests.features.failures.world import virtual_loop
from tests.fixtures.seeds import seeds
from tests.property.group_checker import ledgers_of, position_of
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, records_of

PARTITIONS = 2
COUNT = 40
"""The records of each partition."""
PATIENCE_S = 5_000
"""The records that a program forgets time out in turn, after 30 s each."""

IN_STEP = ("loop", "generator")
"""Ways through a polled list that take each record from it just when they process it."""
COPIES = ("sorted", "sorted in place", "batched", "filtered", "comprehension")
"""Ways through a polled list that do not show the consumer how far the program has come."""


class Interrupted(Exception):
    """Ends a loop before its current record is processed."""


@dataclass
class Program:
    ack_policy: str
    finish: str
    """`ack`, `commit`, `last offsets`, `highest offsets` or `next poll`."""
    shape: str
    """One of `IN_STEP` or `COPIES`, or `iteration` for a loop over the consumer."""
    polls: int
    """Over how many polls it collects records before it writes them. 0 writes each at once."""
    on_revoke: str | None
    leaves_by: str
    """`break`, or an exception with the commit `after` it, `in except` or `in finally`."""
    after_leaving: str
    """`polls` again, `nacks` the rest first, or `exits` and is restarted."""
    confirms: bool
    """Whether a bare `commit()` follows the calls that name records."""
    leave_chance: float
    fail_chance: float
    max_records: int

    @classmethod
    def choose(cls, rng):
        policy = rng.choice(("manual", "manual", "commit", "commit", "commit", "after"))
        if policy == "after":
            finish = rng.choice(("next poll", "commit"))
        else:
            finish = rng.choice((*["commit"] * 4, "ack", "ack", "last offsets", "highest offsets"))
        names_records = finish in ("ack", "commit") and policy != "after"
        shape = rng.choice((*IN_STEP, *COPIES, "iteration") if names_records else IN_STEP)
        leaves_by = rng.choice(("break", "after", "in except", "in finally"))
        after_leaving = rng.choice(("polls", "polls", "nacks", "exits"))
        if leaves_by == "break" and after_leaving == "exits":
            after_leaving = "nacks"
        forgets = shape in COPIES and after_leaving == "polls"
        polls = 0 if policy == "after" or shape == "iteration" else rng.choice((0, 0, 1, 3))
        if finish == "last offsets":
            polls = min(polls, 1)  # a later poll's retry would lower the offset to commit
        return cls(
            ack_policy=policy,
            finish=finish,
            shape=shape,
            polls=polls,
            on_revoke=rng.choice((None, "write", "nothing", *["drop"] * (policy == "commit"))),
            leaves_by=leaves_by,
            after_leaving=after_leaving,
            # Without an ack timeout, only this call tells a program that it has forgotten records.
            confirms=names_records and (rng.random() < 0.2 or (forgets and policy == "commit")),
            leave_chance=rng.choice((0, 0.05, 0.05)),
            fail_chance=rng.choice((0, 0.1)),
            max_records=rng.choice((1, 7, 500)),
        )

    @property
    def forgets_records(self):
        """Whether it has a bug: it drops the rest of a copied list, and goes on polling."""
        return self.leave_chance and self.shape in COPIES and self.after_leaving == "polls"

    @property
    def may_be_refused(self):
        return self.forgets_records or (self.leave_chance and self.confirms)

    @property
    def ignores_revocations(self):
        """Whether it keeps records that it was told to write or drop."""
        return self.ack_policy == "commit" and self.on_revoke == "nothing"


class Member:
    """One process that runs the program, and is restarted when an exception ends it."""

    def __init__(self, world):
        self.world = world
        self.program = world.program
        self.is_stopping = self.has_crashed = False
        self.start()
        self.task = asyncio.create_task(self.supervise())

    def start(self):
        self.buffer = []
        self.done = []
        """The records that are written or ignored, and are still to be named."""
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

    async def supervise(self):
        while True:
            try:
                return await self.run()
            except Interrupted:
                pass
            except InvalidArgument:
                if not self.program.may_be_refused:
                    raise
            self.start()

    async def run(self):
        async with self.consumer as consumer:
            on_revoke = self.on_revoke if self.program.on_revoke else None
            await consumer.subscribe([TOPIC], on_revoke=on_revoke)
            while not self.is_stopping:
                for _ in range(max(1, self.program.polls)):
                    await self.collect()
                    self.world.check_finished()
                    await asyncio.sleep(self.world.rng.choice((0, 0.02, 0.2)))
                await self.write()

    def crash(self):
        self.has_crashed = True
        self.consumer._client.cut_off(10**9)
        self.task.cancel()

    async def on_revoke(self, partitions):
        if self.has_crashed:
            return
        if self.program.on_revoke == "write":
            await self.write(confirms=False)
        elif self.program.on_revoke == "drop":
            self.buffer = [one for one in self.buffer if place_of(one) not in partitions]
        if self.program.on_revoke != "nothing":
            for one in partitions:
                self.offsets.pop(one, None)

    async def collect(self):
        program = self.program
        try:
            try:
                await self.go_through_records()
            finally:
                if program.leaves_by == "in finally" and not self.has_crashed:
                    await self.write()
        except Interrupted:
            if program.leaves_by == "in except":
                await self.write()
            if program.after_leaving == "exits":
                raise

    async def go_through_records(self):
        self.reached = set()
        self.failed_keys = set()
        if self.program.shape == "iteration":
            await self.iterate()
            return
        records = await self.consumer.poll(0.3, self.program.max_records)
        received = list.copy(records)  # unlike a slice or a loop, the list does not notice this
        self.note_arrival(received)
        try:
            for record in self.shaped(records):
                if self.leaves():
                    break
                self.process(record)
        finally:
            if self.program.after_leaving == "nacks":
                for record in received:
                    if position_of(record) not in self.reached:
                        self.consumer.nack(record)

    async def iterate(self):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                async for record in self.consumer:
                    self.note_arrival([record])
                    if self.leaves():
                        break
                    self.process(record)
                    if len(self.reached) == self.program.max_records:
                        break

    def shaped(self, records):
        match self.program.shape:
            case "loop":
                return records
            case "generator":
                return (record for record in records)
            case "sorted":
                return sorted(records, key=lambda record: record.key, reverse=True)
            case "sorted in place":
                records.sort(key=lambda record: record.key, reverse=True)
                return records[:]
            case "batched":
                return itertools.chain.from_iterable(itertools.batched(records, 3, strict=False))
            case "filtered":
                ignored = [one for one in records if position_of(one) in self.world.ignored]
                self.reached.update(map(position_of, ignored))
                self.done += ignored
                return [one for one in records if position_of(one) not in self.world.ignored]
            case "comprehension":
                rows = [(int(record.value), record) for record in records]
                return [record for _, record in rows]

    def note_arrival(self, records):
        for record in records:
            if record.offset < self.latest.get(record.partition, -1):
                self.world.out_of_offset_order.append(record)
            self.latest[record.partition] = record.offset

    def leaves(self):
        if self.world.rng.random() >= self.program.leave_chance:
            return False
        if self.program.leaves_by != "break":
            raise Interrupted
        return True

    def process(self, record):
        program, place = self.program, place_of(record)
        self.reached.add(position_of(record))
        if program.shape in COPIES and record.key in self.failed_keys:
            return  # the nack has taken it back, which a copy of the list cannot know
        if program.finish == "highest offsets":
            self.offsets[place] = max(self.offsets.get(place, 0), record.offset + 1)
        else:
            self.offsets[place] = record.offset + 1
        is_bad = position_of(record) in self.world.bad
        if is_bad and record.offset % 2 == 0:
            self.consumer.reject(record)
        elif is_bad or self.world.rng.random() < program.fail_chance:
            self.consumer.nack(record)
            self.failed_keys.add(record.key)
        else:
            self.buffer.append(record)
            if not program.polls:
                self.store()

    def store(self):
        self.world.written += map(position_of, self.buffer)
        self.done += self.buffer
        self.buffer = []
        if self.program.finish == "ack":
            self.consumer.ack(self.name_done())
        elif self.program.finish == "next poll":
            self.name_done()  # that policy names every record that the loop has passed

    def name_done(self):
        done, self.done = self.done, []
        self.world.named.update(map(position_of, done))
        return done

    async def write(self, *, confirms=True):
        program = self.program
        self.store()
        offsets, self.offsets = self.offsets, {}
        if program.finish == "commit":
            await self.consumer.commit(self.name_done())
        elif program.finish.endswith("offsets") and offsets:
            self.name_done()
            with contextlib.suppress(FencedMember):
                await self.consumer.commit(offsets)
        if program.confirms and confirms:
            await self.consumer.commit()
        self.world.check_finished()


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
        is_filtered = self.program.shape == "filtered"
        self.ignored = set(rng.sample(self.everything, 20 if is_filtered else 0))
        self.written = []
        self.named = set()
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

    def is_finished(self):
        for member in self.members:
            if member.task.done():
                member.task.result()
        return [one.committed for one in ledgers_of(self.loop.bench)] == [COUNT] * PARTITIONS

    async def run(self):
        for _ in range(6):
            self.change_members()
            self.send(self.rng.choice((0, 5, 15)))
            await asyncio.sleep(self.rng.choice((0.1, 0.5, 1, 4)))
        self.send(COUNT)
        self.members.append(Member(self))
        until_s = self.loop.time() + PATIENCE_S
        await asyncio.sleep(1)
        while not self.is_finished():
            assert self.loop.time() < until_s, f"the group has stalled: {self.program}"
            await asyncio.sleep(1)
        for member in self.members:
            member.is_stopping = True
        await asyncio.gather(*(one.task for one in self.members + self.gone))
        if crashed := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(crashed, timeout=10)

    def check_finished(self):
        """Every finished record was named by the program, or is a dead letter."""
        for ledger in ledgers_of(self.loop.bench):
            ranges = pairs([0, ledger.committed, *ledger.settled.flat()])
            finished = {at for start, end in ranges for at in range(start, end)}
            finished -= {at for start, end, _ in ledger.parking for at in range(start, end)}
            unnamed = {(ledger.partition, at) for at in finished} - self.named
            assert not unnamed or unnamed <= self.dead, (unnamed - self.dead, self.program)

    def check_order(self, effects):
        dead = self.dead
        latest = {}
        for place in effects:
            if place not in dead:
                key = self.key_of[place]
                assert place > latest.get(key, (0, -1)), (place, self.program)
                latest[key] = place

    def check(self):
        program, dead = self.program, self.dead
        self.check_finished()
        assert set(self.everything) - self.ignored - set(self.written) - dead == set(), program
        if not program.forgets_records:
            self.check_order(dict.fromkeys(self.written))
        # A commit refuses to pass forgotten records, so that the repeats restore the order.
        restores_order = program.finish == "commit" and program.polls <= 1
        if not program.ignores_revocations and (restores_order or not program.forgets_records):
            self.check_order(reversed(dict.fromkeys(reversed(self.written))))
        if program.fail_chance or program.leave_chance:
            return
        assert (self.out_of_offset_order, dead) == ([], set()), program
        answers_in_time = program.ack_policy == "manual" or program.on_revoke in (None, "write")
        if answers_in_time and program.finish != "next poll" and not self.events["crash"]:
            assert len(self.written) == len(set(self.written)), program


def run_seed(seed):
    with virtual_loop(PARTITIONS, seed) as loop:
        world = World(loop, random.Random(seed))
        loop.run_until_complete(world.run())
        world.check()


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.CRITICAL, "ringlog")


@seeds(*range(40))
def test_only_named_records_are_finished_and_each_key_keeps_its_order(seed):
    run_seed(seed)
