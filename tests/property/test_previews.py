"""A random change does what its preview said, and no group loses a record unless that is accepted.

Each seed is one topic with records of several ages, and groups that have finished some of them.
The topics of a batch share a broker, whose clock is in the past while it receives the old records.
"""

import random
import re
import time
from collections import Counter

import pytest

from ringlog.broker.core import BrokerCore
from ringlog.broker.replicas.retention_clock import RetentionClock
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

BATCH = 20
BATCHES = [0, *(pytest.param(number, marks=pytest.mark.long) for number in range(1, 50))]
DAY_NS = 86_400 * 10**9
AGES_IN_DAYS = (40, 10, 3, 0)
FIRST_SETTINGS = ({}, {}, {}, {"retention.ms": "-1"}, {"retention.ms": "20d"})
CHANGES = (
    *(f"retention.ms={limit}" for limit in ("-1", "1d", "5d", "7d", "14d", "30d", "60d")),
    "retention.bytes=0",
    "retention.bytes=300",
    "retention.bytes=1GB",
    "cleanup.policy=compact",
    "max.message.bytes=5MiB",
    "retention.ms",  # back to the default
)


class World:
    """A broker with a clock that can be set back, and the commands for it."""

    def __init__(self, monkeypatch, capsys):
        self.days_ago = AGES_IN_DAYS[0]
        self.passes = 0
        self._capsys = capsys
        time_ns, schedule = time.time_ns, BrokerCore._schedule_retention

        def count_pass(core, left):
            self.passes += not left
            schedule(core, left)

        monkeypatch.setattr(time, "time_ns", lambda: time_ns() - self.days_ago * DAY_NS)
        monkeypatch.setattr(RetentionClock, "now_ms", lambda _clock: time.time_ns() // 10**6)
        monkeypatch.setattr(BrokerCore, "_schedule_retention", count_pass)

    def run(self, *words):
        self._capsys.readouterr()
        code = main([*map(str, words), "-b", self.address])
        return code, " ".join("".join(self._capsys.readouterr()).split())

    def let_retention_work(self):
        goal = self.passes + 6
        until(lambda: self.passes >= goal)

    def stored(self, topic):
        with Consumer(bootstrap_servers=self.address) as consumer:
            return {(one.partition, one.offset) for one in consumer.replay(topic)}


@pytest.fixture
def world(tmp_path, monkeypatch, capsys):
    made = World(monkeypatch, capsys)
    with (
        InProcessBroker(tmp_path, retention_check_interval_ms=100) as broker,
        Admin(broker.address) as made.admin,
    ):
        made.address = broker.address
        yield made


class Case:
    """One seed's topic, and a model of its groups' offsets."""

    def __init__(self, world, seed):
        self.world = world
        self.rng = random.Random(seed)
        self.topic = f"t{seed}"
        self.ends = Counter()
        self.partitions = self.rng.randint(1, 2)
        settings = {"segment.ms": "1h", **self.rng.choice(FIRST_SETTINGS)}
        world.admin.create_topic(self.topic, self.partitions, config=settings)
        self.groups = {f"g{seed}-{n}": Counter() for n in range(self.rng.randint(1, 2))}
        for group_id in self.groups:
            world.admin.reset_group(group_id, self.topic, "earliest", create=True)
        self.first_partitions = self.partitions

    def produce(self, producer):
        if self.rng.random() < 0.15:
            self.partitions += 1
            self.world.admin.add_partitions(self.topic, self.partitions)
        for _ in range(self.rng.randint(0, 8)):
            partition = self.rng.randrange(self.partitions)
            key = str(self.rng.randrange(3))
            now_ms = time.time_ns() // 10**6
            producer.send(self.topic, b"x" * 40, key, partition=partition, timestamp_ms=now_ms)
            self.ends[partition] += 1

    def make_progress(self):
        """The groups have stopped before any partition was added."""
        for group_id, offsets in self.groups.items():
            for number in range(self.first_partitions):
                offsets[number] = self.rng.choice(
                    [0, *2 * [self.rng.randint(0, self.ends[number])]]
                )
            self.world.admin.reset_group(group_id, self.topic, dict(offsets))

    def unfinished(self, group_id, records):
        return {(number, at) for number, at in records if at >= self.groups[group_id][number]}

    def alter(self):
        self.before = self.world.stored(self.topic)
        change = self.rng.choice(CHANGES)
        words = ("topic", "alter", self.topic, "--config" if "=" in change else "--default", change)
        code, self.preview = self.world.run(*words, "--dry-run")
        assert code == 0, self.preview
        self.losses = dict.fromkeys(self.groups, 0)
        for group_id, count in re.findall(r"(\S+) would lose (\d+)", self.preview):
            self.losses[group_id] = int(count)
        self.is_exact = change.startswith("retention.ms=")
        code, said = self.world.run(*words)
        self.was_refused = code != 0
        if self.was_refused:
            assert all(f"{one} (up to {n})" in said for one, n in self.losses.items() if n), said
            assert self.world.run(*words, "--dry-run") == (0, self.preview)
            assert self.world.run(*words, "--accept-loss")[0] == 0

    def check_alteration(self):
        deleted = self.before - self.world.stored(self.topic)
        found = re.search(r"would delete up to about (\d+)", self.preview)
        assert len(deleted) <= (int(found[1]) if found else 0), self.preview
        for group_id, most in self.losses.items():
            lost = len(self.unfinished(group_id, deleted))
            assert lost == most if self.is_exact else lost <= most, self.preview
        assert self.was_refused == any(self.losses.values()), self.preview

    def check_reset(self):
        group_id = self.rng.choice(list(self.groups))
        records = self.world.stored(self.topic)
        before = self.unfinished(group_id, records)
        given = [f"--offset={n}={self.rng.randint(0, end)}" for n, end in self.ends.items()]
        place = self.rng.choice([["--to=earliest"], ["--to=latest"], given or ["--to=latest"]])
        code, preview = self.world.run("group", "reset", group_id, self.topic, *place, "--dry-run")
        assert code == 0, preview
        assert self.world.run("group", "reset", group_id, self.topic, *place)[0] == 0
        for row in self.world.admin.describe_group(group_id).partitions:
            self.groups[group_id][row.partition] = row.committed
        after = self.unfinished(group_id, records)
        found = re.search(r"get (up to )?(\d+) records? again(?:, and skip \D*(\d+))?", preview)
        repeated, skipped = int(found[2]), int(found[3] or 0)
        if found[1]:
            assert len(after - before) <= repeated, preview
            assert len(before - after) <= skipped, preview
        else:
            assert (len(after - before), len(before - after)) == (repeated, skipped), preview


@pytest.mark.parametrize("batch", BATCHES)
def test_a_change_does_what_its_preview_said(world, batch):
    cases = [Case(world, seed) for seed in range(batch * BATCH, (batch + 1) * BATCH)]
    for world.days_ago in AGES_IN_DAYS:
        with BatchProducer(world.address) as producer:
            for case in cases:
                case.produce(producer)
        world.let_retention_work()
    for case in cases:
        case.make_progress()
    world.let_retention_work()
    for case in cases:
        case.alter()
    world.let_retention_work()
    for case in cases:
        case.check_alteration()
        case.check_reset()
