"""Run one scenario of failures through a real consumer and a real coordinator, on virtual time."""

import asyncio
import contextlib
import json
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from ringlog.client import AsyncConsumer, BadRecords
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.cli.worker import command
from tests.features.failures import lockstep
from tests.property.virtual_loop import VirtualLoop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, group_broker, records_of

FORMS = ("run", "async run", "worker", "batches", "async batches", "worker batches")


@dataclass(frozen=True)
class Scenario:
    """Records numbered from 0, and the errors that they meet."""

    count: int
    error: Callable
    """Given a record's number and the seconds since the start, returns an exception or None."""
    keys: int = 0
    """Records take turns among this many keys. With 0 they have none."""
    first_key_count: int = 0
    """So many records at the start have one key of their own instead."""
    sent_at_s: Callable = lambda _: 0
    settings: dict = field(default_factory=dict)
    names_records: bool = False
    """Whether a batch handler raises `BadRecords`."""
    in_deserializer: bool = False
    concurrency: int = 1
    success_s: float = 0
    """How long a successful call takes."""
    max_wait_ms: int = 100
    partitions: int = 1
    patience_s: float = 350

    def key_of(self, number):
        if not self.keys:
            return None
        return b"first" if number < self.first_key_count else b"%d" % (number % self.keys)


@contextlib.contextmanager
def virtual_loop(partitions, seed=1):
    loop = VirtualLoop(group_broker(partitions)[0], random.Random(seed))
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(loop):
        loop.install(patch)
        lockstep.install(patch)
        patch.setattr(
            "ringlog.client.consumer.handlers.call_series.monotonic_ns",
            lambda: loop.bench.clock_ms * 10**6,
        )
        patch.setattr("logging.Formatter.formatException", lambda *_: "")  # for speed
        yield loop


def worker_function(_value):
    """The worker derives its deserializer from this signature."""


def worker_settings(given):
    """Return the consumer's settings that `ringlog worker` makes of the equivalent flags."""
    flags = [f"{__name__}:worker_function", f"--topic={TOPIC}", f"--group={GROUP}"]
    others = {}
    for name, value in given.items():
        flag = "--" + name.removesuffix("_ms").removeprefix("group_").replace("_", "-")
        if name == "pause_on" and value:
            flags += (f"{flag}={one.__module__}:{one.__name__}" for one in value)
        elif name == "pause_on_outage":
            flags.append(flag if value else "--no-pause-on-outage")
        elif name.startswith("pause_"):
            others[name] = value
        else:
            flags.append(f"{flag}={value / 1000 if name.endswith('_ms') else value}")
    settings = command.build_worker(command.command.make_context("worker", flags).params).settings
    return settings | others


class World:
    """One run of a scenario, and what the handler saw."""

    padding = b""

    def __init__(self, loop, scenario):
        self.loop = loop
        self.scenario = scenario
        self.calls = 0
        self.failures = Counter()
        """By record, how many calls met its error."""
        self.stored = []
        self.dead = []
        self.stored_s = 0
        """When the last record was stored."""
        self.ended_s = 0
        self.changed_inputs = 0
        self._began_s = loop.time()

    @property
    def now_s(self):
        return self.loop.time() - self._began_s

    @property
    def out_of_order(self):
        """The records that were first stored after a later one of their key."""
        latest, late = {}, []
        for number in dict.fromkeys(self.stored) if self.scenario.keys else ():
            key = self.scenario.key_of(number)
            if number < latest.get(key, 0):
                late.append(number)
            latest[key] = max(number, latest.get(key, 0))
        return late

    def run(self, form, mode):
        self.loop.run_until_complete(self._run(form, mode))
        return self

    async def _run(self, form, mode):
        settings = self.scenario.settings | {"group_mode": mode}
        if "worker" in form:
            settings = worker_settings(settings)
        else:
            common = {"value_deserializer": "json", "deserialization_errors": "dead-letter"}
            settings = common | settings
        if self.scenario.in_deserializer:
            settings |= {"value_type": None, "value_deserializer": self._deserialize}
        settings |= {"bootstrap_servers": "127.0.0.1:1", "group_id": GROUP}
        async with AsyncConsumer(TOPIC, fetch_max_wait_ms=5_000, **settings) as consumer:
            self._began_s = self.loop.time()
            running = self.start(consumer, form)
            await self.feed_until_finished(running)
        await running

    def start(self, consumer, form):
        is_batch = "batches" in form
        scenario = self.scenario

        def handle(given):
            self._store(given if is_batch else [given], is_batch)
            if scenario.success_s:
                return (asyncio.sleep if "async" in form else lockstep.sleep)(scenario.success_s)
            return None

        def run(runner):
            if is_batch:
                return runner.run_batches(handle, 500, scenario.max_wait_ms)
            return runner.run(handle, scenario.concurrency)

        if "async" in form:
            return asyncio.create_task(run(consumer))
        thread = lockstep.LockstepThread(lambda: run(lockstep.BlockingConsumer(consumer)))
        thread.start()
        return thread.ended

    async def feed_until_finished(self, running):
        scenario = self.scenario
        unsent = list(range(scenario.count))
        while len({*self.stored, *self.dead}) < scenario.count and not running.done():
            assert self.now_s < scenario.patience_s, (
                f"{len(self.stored)} stored, {len(self.dead)} dead"
            )
            due = [one for one in unsent if scenario.sent_at_s(one) <= self.now_s]
            del unsent[: len(due)]
            self._send(due)
            await asyncio.sleep(0.5 if self.now_s < 10 else 1 if self.now_s < 60 else 5)
            if len(self.stored) + len(self.failures) < scenario.count:
                continue
            self.dead = sorted(json.loads(one.value)["number"] for one in self.dead_letters())
        self.ended_s = self.now_s

    def dead_letters(self):
        return [
            one
            for at in range(self.scenario.partitions)
            for one in records_of(self.loop.bench, f"{TOPIC}.{GROUP}.dlq", at)
        ]

    def _send(self, numbers):
        partitions = self.scenario.partitions
        for partition in range(partitions):
            if own := [one for one in numbers if one % partitions == partition]:
                batch = encode_batch(
                    [b'{"number": %d}' % one + self.padding for one in own],
                    keys=list(map(self.scenario.key_of, own)),
                    timestamps=self.loop.bench.wall_ms,
                )
                self.loop.bench.produce(batch, topic=TOPIC, partition=partition)

    def _deserialize(self, data):
        value = json.loads(data)
        if error := self.scenario.error(value["number"], self.now_s):
            self.failures[value["number"]] += 1
            raise error
        return value

    def _store(self, records, is_batch):
        """Change the input, as handlers do, and then store all of it or none."""
        self.calls += 1
        numbers = [one.value["number"] for one in records]
        for record in records:
            self.changed_inputs += "seen" in record.value
            record.value["seen"] = True
        found = (self.scenario.error(one, self.now_s) for one in numbers)
        errors = {index: error for index, error in enumerate(found) if error}
        if errors and not self.scenario.in_deserializer:
            self.failures.update(numbers[index] for index in errors)
            is_named = is_batch and self.scenario.names_records
            raise BadRecords(errors) if is_named else errors[min(errors)]
        self.stored += numbers
        self.stored_s = self.now_s
