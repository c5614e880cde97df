"""The dispatcher's rules, in each form of consumer and both group modes, on virtual time."""

import asyncio
import contextlib
import logging
import random
import urllib.error
from collections import Counter
from typing import NamedTuple

import pytest

from ringlog.client import AsyncConsumer
from ringlog.client.protocol.group_admin import PAUSE, PauseGroupRequest
from ringlog.client.protocol.messages import ApiKey
from ringlog.storage.records.codec import encode_batch
from tests.features.failures import lockstep
from tests.features.failures.world import virtual_loop
from tests.fixtures.seeds import seeds
from tests.unit.broker.groups.group_broker import GROUP

HANDLER_FORMS = ["threads", "tasks", "batches"]
MODES = pytest.mark.parametrize("mode", ["ordered", "shared"])


@pytest.fixture(autouse=True)
def _quiet_log(caplog):
    caplog.set_level(logging.CRITICAL, "ringlog")  # for speed


class Call(NamedTuple):
    began_s: float
    member: int
    topic: str
    partition: int
    offset: int
    value: bytes
    is_repeat: bool


class Service:
    """Members whose handler treats each record as `work(record)` does, and the calls they made."""

    def __init__(self, loop, work, mode="ordered"):
        self.loop = loop
        self.calls = []
        self.done = []
        self._work = work
        self._mode = mode
        self._topics = []
        self._seen = set()
        self._busy_keys = set()
        self._overlaps = []
        self._members = []
        self._stack = contextlib.AsyncExitStack()

    def create(self, topic, partitions):
        self.loop.bench.create(topic, partitions)
        self._topics.append(topic)

    def send(self, topic, partition, values, keys=None):
        batch = encode_batch(values, keys=keys, timestamps=self.loop.bench.wall_ms)
        self.loop.bench.produce(batch, topic=topic, partition=partition)

    def play(self, script):
        async def main():
            async with self._stack:
                await script
            await asyncio.gather(*self._members, return_exceptions=True)

        self.loop.run_until_complete(main())
        assert self._overlaps == []

    async def run_for(self, seconds, *forms, **settings):
        for form in forms:
            await self.join(form, **settings)
        await asyncio.sleep(seconds)

    async def join(self, form, handlers=1, **settings):
        settings |= {"bootstrap_servers": "127.0.0.1:1", "group_id": GROUP}
        consumer = AsyncConsumer(self._topics, group_mode=self._mode, **settings)
        await self._stack.enter_async_context(consumer)
        member = len(self._members)

        def handle(record):
            return self._handle(member, record)

        if form == "threads":
            blocking = lockstep.BlockingConsumer(consumer)
            thread = lockstep.LockstepThread(
                lambda: blocking.run(lambda record: lockstep.block_on(handle(record)), handlers)
            )
            thread.start()
            self._members.append(thread.ended)
            return
        if form == "tasks":
            running = consumer.run(handle, handlers)
        elif form == "batches":
            running = consumer.run_batches(lambda records: handle(records[0]), max_records=1)
        else:
            running = _loop(consumer, form, handle)
        self._members.append(asyncio.create_task(running))

    async def _handle(self, member, record):
        place = record.topic, record.partition, record.offset
        call = Call(self.loop.time(), member, *place, record.value, place in self._seen)
        self.calls.append(call)
        self._seen.add(place)
        if record.key is not None and (member, record.key) in self._busy_keys:
            self._overlaps.append(call)
        self._busy_keys.add((member, record.key))
        try:
            await self._work(record)
        finally:
            self._busy_keys.discard((member, record.key))
        self.done.append(record)


async def _loop(consumer, form, handle):
    async def polled():
        while True:
            for record in await consumer.poll(1, max_records=10):
                yield record

    async for record in polled() if form == "poll" else consumer:
        try:
            await handle(record)
        except OSError as error:
            consumer.nack(record, reason=error)
        else:
            consumer.ack(record)


def timed(**seconds):
    """Return work that takes so long for each value. The value "down" then times out."""

    async def work(record):
        await asyncio.sleep(seconds[record.value.decode()])
        if record.value == b"down":
            raise TimeoutError

    return work


def largest_lead(names):
    """Return how far one name has been ahead of another, while all had calls left."""
    totals, counts, lead = Counter(names), Counter(), 0
    for name in names:
        counts[name] += 1
        if counts[name] == totals[name]:
            break
        lead = max(lead, counts[name] - min(counts[other] for other in totals))
    return lead


@seeds(1)
@MODES
@pytest.mark.parametrize("form", HANDLER_FORMS)
def test_key_order_then_priority_then_topics_then_partitions(seed, form, mode):
    rng = random.Random(seed)
    with virtual_loop(1, seed) as loop:
        service = Service(loop, timed(job=0.1), mode)
        total = 0
        for topic, count in (("urgent", 10), ("a", 70), ("b", 70)):
            service.create(topic, partitions := rng.randint(2, 3))
            for partition in range(partitions):
                keys = [b"%d" % rng.randrange(40) for _ in range(count)]
                service.send(topic, partition, [b"job"] * count, keys)
                total += count
        handlers = 1 if form == "batches" else rng.randint(1, 3)
        service.play(service.run_for(total / 8, form, handlers=handlers, priority=["urgent"]))
    assert len(service.done) == len(service.calls) == total
    latest = {}
    for record in service.done if mode == "ordered" else ():
        assert record.offset > latest.get((record.topic, record.partition, record.key), -1)
        latest[record.topic, record.partition, record.key] = record.offset
    topics = [call.topic for call in service.calls]
    urgent = topics.count("urgent")
    # The first calls can begin before the urgent records are fetched, and a busy key is passed.
    assert topics[: urgent + 4 * handlers].count("urgent") == urgent
    # In shared mode the coordinator leases each partition for a second or two at a time.
    slack = 3 * handlers if mode == "ordered" else 60 * handlers
    assert largest_lead([topic for topic in topics if topic != "urgent"]) <= slack
    for topic in "ab":
        own = [call.partition for call in service.calls if call.topic == topic]
        assert largest_lead(own) <= slack


@seeds(1)
@MODES
@pytest.mark.parametrize("form", [*HANDLER_FORMS, "poll", "iteration"])
def test_waiting_records_get_a_quarter_of_the_time_even_if_urgent(seed, form, mode):
    rng = random.Random(seed)
    handlers = rng.choice([1, 2, 5]) if form in {"threads", "tasks"} else 1
    timeout_s = rng.choice([0.5, 1.5])
    with virtual_loop(1, seed) as loop:
        service = Service(loop, timed(down=timeout_s, job=0.25), mode)
        service.create("a", 1)
        # Between successes, so that the consumer does not take it for an outage of everything.
        values = [b"down", b"job", b"job"] * 8
        service.send("a", 0, values)
        service.create("b", 1)
        service.send("b", 0, [b"job"] * 300 * handlers)
        priority = {"priority": ["a"]} if form in HANDLER_FORMS else {}
        service.play(service.run_for(60, form, handlers=handlers, **priority))
    # At first, other records are not always ready, because the first failure has them fetched anew.
    since_s = service.calls[0].began_s + 10
    repeats = [call for call in service.calls if call.is_repeat and call.began_s >= since_s]
    assert 4 <= len(repeats) <= 50 * handlers / 4 / timeout_s + 2


@MODES
@pytest.mark.parametrize("form", ["tasks", "batches", "poll"])
def test_waiting_records_get_a_quarter_of_the_permits(form, mode):
    with virtual_loop(1) as loop:
        service = Service(loop, timed(down=0, job=0), mode)
        service.create("a", 1)
        service.send("a", 0, [b"down", b"job"] * 15 + [b"job"] * 200)
        service.play(service.run_for(40, form, rate="4/s"))
    assert any(call.is_repeat for call in service.calls)
    assert sum(call.value == b"down" for call in service.calls) <= len(service.calls) / 4 + 3


@MODES
@pytest.mark.parametrize("form", ["tasks", "batches"])
def test_a_refused_urgent_record_keeps_the_quota_from_other_topics(form, mode):
    free_s = 0

    async def five_a_second(_record):
        nonlocal free_s
        if loop.time() < free_s:
            raise urllib.error.HTTPError("/", 429, "", {}, None)
        free_s = loop.time() + 0.2

    async def script():
        await service.run_for(5, form, handlers=4, priority=["urgent"])
        service.send("urgent", 0, [b"job"] * 10)
        await asyncio.sleep(40)

    with virtual_loop(1) as loop:
        service = Service(loop, five_a_second, mode)
        service.create("urgent", 1)
        service.create("bulk", 1)
        service.send("bulk", 0, [b"job"] * 150)
        service.play(script())
    topics = "".join(record.topic[0] for record in service.done)
    assert topics.count("u") == 10
    assert topics.strip("b").count("b") <= (1 if mode == "ordered" else 4)
    assert topics.endswith("bbb")


@MODES
def test_a_tenant_over_its_own_quota_holds_back_no_topic(mode):
    async def refuse_one_tenant(record):
        if record.value == b"over":
            raise urllib.error.HTTPError("/", 429, "", {}, None)

    async def script():
        await service.run_for(1, "tasks", handlers=4, priority=["urgent"])
        service.send("urgent", 0, [b"over"])
        for _ in range(10):
            service.send("bulk", 0, [b"over", *[b"job"] * 9])
            await asyncio.sleep(1)
        await asyncio.sleep(5)

    with virtual_loop(1) as loop:
        service = Service(loop, refuse_one_tenant, mode)
        service.create("urgent", 1)
        service.create("bulk", 1)
        service.play(script())
    assert len(service.done) == 90


@pytest.mark.parametrize(("members", "timeout_s"), [(1, 0), (3, 0), (2, 6)])
def test_shared_mode_looks_past_a_long_run_of_failing_records(members, timeout_s):
    with virtual_loop(1) as loop:
        service = Service(loop, timed(down=timeout_s, job=0.05), "shared")
        service.create("a", 1)
        service.send("a", 0, [b"down"] * 2_000 + [b"job"] * 10)
        handlers = 1 if timeout_s else 16
        service.play(service.run_for(10 + 30 * timeout_s, *["tasks"] * members, handlers=handlers))
    assert len(service.done) == 10


def test_waiting_records_behind_their_busy_key_do_not_keep_a_member_from_leasing():
    with virtual_loop(1) as loop:
        service = Service(loop, timed(down=10, job=2), "shared")
        service.create("a", 1)
        values = [b"down", b"job", b"job", b"job", b"job"] * 60
        keys = [value if value == b"down" else b"%d" % at for at, value in enumerate(values)]
        service.send("a", 0, values, keys)
        # The failing key occupies one handler, and the other seven need 69 s.
        service.play(service.run_for(80, "tasks", handlers=8))
    assert len(service.done) == 240


def test_a_member_that_has_slowed_down_leaves_its_read_ahead_to_others():
    async def work(_record):
        if service.calls[-1].member == 0:
            raise ConnectionError

    async def script():
        await service.run_for(15, "tasks")
        await service.run_for(10, "tasks")

    with virtual_loop(1) as loop:
        service = Service(loop, work, "shared")
        service.create("a", 1)
        service.send("a", 0, [b"job"] * 1_000)
        service.play(script())
    assert len(service.done) >= 980


class SlowCalls(Service):
    """One member has a slow call in each of two partitions, and then a second member joins."""

    def __init__(self, loop):
        super().__init__(loop, timed(slow=15, job=0.01))
        self.create("a", 2)

    async def begin(self, form):
        self.send_to_both(b"slow")
        await self.run_for(1, form, handlers=8, max_processing_ms=20_000, session_timeout_ms=3_000)
        await self.run_for(1, form, handlers=8)

    def send_to_both(self, value):
        for partition in range(2):
            self.send("a", partition, [value])

    async def send_jobs(self, seconds):
        for _ in range(seconds):
            self.send_to_both(b"job")
            await asyncio.sleep(1)


@pytest.mark.parametrize("form", ["threads", "tasks"])
def test_a_partition_that_must_move_goes_on_beside_its_slow_call(form):
    async def script():
        await service.begin(form)
        await service.send_jobs(11)
        assert len(service.done) == 22
        # These calls end after the partition's first deadline, and before their own.
        service.send_to_both(b"slow")
        await service.send_jobs(20)

    with virtual_loop(1) as loop:
        service = SlowCalls(loop)
        service.play(script())
    assert len(service.done) == len(service.calls) == 2 * (11 + 20 + 2)
    moved = [call for call in service.calls if call.member == 1]
    last_slow = [call for call in service.calls if call.value == b"slow"][-1]
    assert last_slow.began_s + 15 <= moved[0].began_s < last_slow.began_s + 16


def test_a_pause_ends_the_calls_of_a_partition_that_must_move():
    async def script():
        await service.begin("tasks")
        loop.bench.send(ApiKey.PAUSE_GROUP, PauseGroupRequest(GROUP, PAUSE))
        await asyncio.sleep(0.5)
        await service.send_jobs(20)

    with virtual_loop(1) as loop:
        service = SlowCalls(loop)
        service.play(script())
    assert [call.value for call in service.calls] == [b"slow"] * 2
