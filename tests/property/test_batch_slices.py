"""`run` has the same effects whether or not its worker reads slices of batches.

Two groups with their own brokers go through one random script on a simulated clock. The members of
the second never take slices. The script names the records at which something happens. Partitions
take turns at other points with slices, so a script whose events affect the whole member uses one.
In the first group, the handler may also get values without records.
"""

import asyncio
import logging
import random
from collections import Counter, defaultdict

import pytest

from ringlog.client import AsyncConsumer, RejectRecord, TopicPartition
from ringlog.client.consumer import record_decoder
from ringlog.client.consumer.handlers.value_handler import ValueHandler
from ringlog.client.runtime import current_records
from ringlog.storage.records.codec import encode_batch
from tests.features.failures import lockstep
from tests.features.failures.test_order_under_faults import Died, crash
from tests.features.failures.world import virtual_loop
from tests.fixtures.seeds import seeds
from tests.fixtures.software import COMPILER, require
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, records_of

RECORDS = 4_000
KEYS = 7
MAX_PROCESSING_S = 4
IN_ONE_PARTITION = ["slow", "failure", "always fails", "reject", "pause", "seek"]
IN_THE_MEMBER = ["late", "close", "revocation", "crash", "poison"]
EVENTS = IN_ONE_PARTITION + IN_THE_MEMBER
ODD_VALUES = [None, b"NaN", b"{", b'"\xff"']


class Script:
    """The stored batches, the members' settings, and the event at each chosen record."""

    def __init__(self, seed):
        rng = random.Random(seed)
        # Consecutive seeds begin with different events. Partition 1 moves to a second member.
        first = EVENTS[seed % len(EVENTS)]
        self.partitions = [1] if first in IN_THE_MEMBER else rng.choice([[0], [0, 1]])
        self.settings = {
            "value_deserializer": rng.choice([None, "json", "json"]),
            "retry_order": rng.choice(["continue", "key", "block"]),
        }
        kinds = EVENTS if len(self.partitions) == 1 else IN_ONE_PARTITION
        self.events = {
            (partition, offset): rng.choice(kinds)
            for partition in self.partitions
            for offset in rng.sample(range(2_200, RECORDS), rng.choice([0, 1, 3]))
        }
        self.events[self.partitions[0], rng.randrange(1_700, 2_200)] = first
        self.batches = [(at, batch) for at in self.partitions for batch in self._batches(rng)]

    def _batches(self, rng):
        values = [b'{"offset": %d}' % offset for offset in range(RECORDS)]
        if rng.random() < 0.3:
            values[rng.randrange(RECORDS)] = rng.choice(ODD_VALUES)
        sizes = rng.choice([[1_000], [10], [130, 700], [5, 400, 900]])
        compression = rng.choice([None, None, "lz4", "zstd"])
        start = 0
        while start < RECORDS:
            offsets = range(start, min(RECORDS, start + rng.choice(sizes)))
            start = offsets.stop
            yield {
                "values": [values[offset] for offset in offsets],
                "keys": [b"%d" % (offset % KEYS) for offset in offsets],
                "compression": compression,
            }


class Group:
    """Plays a script, and notes every call of the handler."""

    def __init__(self, loop, script, *, takes_values):
        self._takes_values = takes_values
        self.loop = loop
        self.script = script
        self.calls = defaultdict(list)
        self._played = set()
        self._members = []

    async def play(self):
        bench = self.loop.bench
        for partition, batch in self.script.batches:
            encoded = encode_batch(
                batch["values"],
                keys=batch["keys"],
                compression=batch["compression"],
                timestamps=bench.wall_ms,
            )
            bench.produce(encoded, topic=TOPIC, partition=partition)
        self._add_member()
        async with asyncio.timeout(600):
            for member in self._members:  # a revocation adds another
                await member

    def _add_member(self):
        self._members.append(self.loop.create_task(self._work(len(self._members))))

    async def _work(self, number):
        """Run until the end, with a new consumer after each close or crash."""
        while True:
            consumer = AsyncConsumer(
                TOPIC,
                bootstrap_servers="127.0.0.1:1",
                group_id=GROUP,
                session_timeout_ms=3_000,
                max_processing_ms=MAX_PROCESSING_S * 1000,
                max_attempts=3,
                deserialization_errors="dead-letter",
                **self.script.settings,
            )
            thread = lockstep.LockstepThread(self._run, (consumer, number))
            thread.start()
            try:
                await thread.ended
            except Died:
                await asyncio.sleep(5)  # until its session has expired
            await consumer.close()
            if consumer.reached_end:
                return

    def _run(self, consumer, number):
        blocking = lockstep.BlockingConsumer(consumer)

        def handle(record):
            self._handle(consumer, number, record)

        def handle_value(value):
            record = (
                current_records.current_records.get()()
            )  # `records_of_call` would end the values
            assert record.value is value
            handle(record)

        handler = ValueHandler(handle, handle_value) if self._takes_values else handle
        try:
            blocking.run(handler, until_end=True)
        except Exception as error:
            if "its process died" not in str(error):
                raise
            raise Died from None

    def _handle(self, consumer, number, record):
        place = record.partition, record.offset
        self.calls[record.partition].append(
            (record.offset, record.attempt, number, record.key, repr(record.value))
        )
        event = self.script.events.get(place)
        if event in {"always fails", "poison"} or (event and place not in self._played):
            self._played.add(place)
            self._play(event, consumer, TopicPartition(TOPIC, record.partition), record.offset)

    def _play(self, event, consumer, partition, offset):
        match event:
            case "failure" | "always fails":
                raise ValueError(event)
            case "reject":
                raise RejectRecord(event)
            case "crash" | "poison":
                crash(consumer)
                raise Died
            case "seek":
                consumer.seek(partition, offset - 300)
            case "pause":
                consumer.pause(partition)
                self.loop.call_later(1, consumer.resume, partition)
            case "close":
                self.loop.create_task(consumer.close())
                lockstep.sleep(0.001)
            case "revocation":
                self._add_member()
                lockstep.sleep(2)
            case _:
                lockstep.sleep(MAX_PROCESSING_S + 1 if event == "late" else 0.2)

    def deliveries(self):
        """Return the calls, in the order that `retry_order` promises.

        A due retry goes before the next take, so its place among the records that need not wait
        for it depends on how many were prefetched, also between two runs without slices.
        """
        order = self.script.settings["retry_order"]
        sequences = defaultdict(list)
        for partition, calls in self.calls.items():
            for call in calls:
                offset, attempt, _, key, _ = call
                own = {"block": None, "key": key, "continue": offset if attempt > 1 else None}
                sequences[partition, own[order]].append(call)
        return sequences

    def dead_letters(self):
        """Return what each dead letter says about its record's place, attempts and failure."""
        letters = (
            dict(one.headers)
            for partition in range(2)
            for one in records_of(self.loop.bench, f"{TOPIC}.{GROUP}.dlq", partition)
        )
        names = [f"ringlog.dlq.{name}" for name in ("partition", "offset", "attempts", "reason")]
        found = Counter(tuple(one[name] for name in names) for one in letters)
        for letter in found:
            # An invalid value is dead-lettered when it is decoded. Whether a seek back repeats that
            # depends on how far the member had prefetched, also between two runs without slices.
            if letter[-1].startswith(b"cannot deserialize"):
                found[letter] = 1
        return found


def play(seed, *, takes_slices, takes_values=False):
    """Return the group, and the places of the records that came in slices."""
    in_slices = set()
    take_slice = record_decoder.RecordDecoder.take_slice

    def take_if_allowed(*arguments):
        records = take_slice(*arguments) if takes_slices else []
        in_slices.update((one.partition, one.offset) for one in records)
        return records

    take_values = record_decoder.RecordDecoder.take_values

    def note_values(*arguments, **options):
        if values := take_values(*arguments, **options):
            (first,) = values.firsts
            in_slices.update((first.partition, first.offset + at) for at in range(len(values)))
        return values

    with virtual_loop(2, seed) as loop, pytest.MonkeyPatch.context() as patch:
        loop.delays_ms = (1,)
        patch.setattr(record_decoder, "SLICE_BYTES", 2_000)
        patch.setattr(record_decoder, "RAW_SLICE_BYTES", 10_000)
        patch.setattr(record_decoder.RecordDecoder, "take_slice", take_if_allowed)
        patch.setattr(record_decoder.RecordDecoder, "take_values", note_values)
        patch.setattr(current_records, "_has_reader", False)
        group = Group(loop, Script(seed), takes_values=takes_values)
        loop.run_until_complete(group.play())
    return group, in_slices


@pytest.fixture(autouse=True)
def _quiet_log(caplog):
    require(*COMPILER)
    caplog.set_level(logging.CRITICAL, "ringlog")  # for speed


@seeds(*range(len(EVENTS)), 433683433)  # the last one seeks while a key queue is read again
def test_the_same_records_are_delivered_acked_and_blamed(seed):
    reference, _ = play(seed, takes_slices=False)
    for takes_values in (False, True):
        group, _ = play(seed, takes_slices=True, takes_values=takes_values)
        assert group.deliveries() == reference.deliveries()
        assert group.dead_letters() == reference.dead_letters()


def test_every_event_happens_in_a_slice():
    events = Counter()
    for seed in range(len(EVENTS)):
        group, in_slices = play(seed, takes_slices=True, takes_values=True)
        events.update(event for place, event in group.script.events.items() if place in in_slices)
    assert events.keys() == set(EVENTS)
