"""Topics take turns, and those with priority go first."""

import random
import threading
import time
from collections import defaultdict

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, InvalidArgument
from tests.features.background_jobs.test_rate import MODES, running
from tests.fixtures.waiting import until


@pytest.fixture
def send(broker):
    with Admin(broker.address) as admin:
        admin.create_topic("bulk", partitions=4)
        admin.create_topic("urgent", partitions=1)
    with BatchProducer(broker.address, linger_ms=10_000) as producer:

        def send(topic, keys):
            for key in keys:
                producer.send(topic, b"job", key=str(key))
            producer.flush()

        yield send


def member(broker, **settings):
    return Consumer(["urgent", "bulk"], bootstrap_servers=broker.address, group_id="g", **settings)


class Steps:
    """A handler whose calls end only when the test says so."""

    def __init__(self):
        self.topics = []
        self.ends = threading.Semaphore(0)

    def __call__(self, given):
        self.topics.append(given[0].topic if isinstance(given, list) else given.topic)
        self.ends.acquire()
        time.sleep(0.002)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.ends.release(1_000)

    def step(self, count):
        for _ in range(count):
            before = len(self.topics)
            self.ends.release()
            until(lambda before=before: len(self.topics) > before)


def is_queued(consumer, count):
    with consumer._changed:
        queued = sum(one.topic == "urgent" for one in consumer._prefetched.waiting)
        # The producer may send the first record alone. The others then stay in the fetcher.
        return queued >= count or (queued and consumer._fetcher.states["urgent", 0].chunks)


@pytest.mark.parametrize("keys", [range(900), [n % 4 for n in range(900)]], ids=["own", "tenants"])
@pytest.mark.parametrize(
    ("priority", "expected"), [([], ["urgent", "bulk"] * 3), (["urgent"], ["urgent"] * 6)]
)
def test_a_quiet_topic_does_not_wait_for_a_backlog(broker, send, keys, priority, expected):
    send("bulk", keys)
    steps = Steps()
    with running(member(broker, priority=priority), steps, concurrency=1) as consumer, steps:
        until(lambda: steps.topics)
        send("urgent", [0] * 6)
        until(lambda: is_queued(consumer, 6))
        steps.step(6)
        assert steps.topics[1:] == expected


def test_an_urgent_job_passes_the_backlog_of_its_own_key(broker, send):
    send("bulk", ["tenant"] * 400)
    steps = Steps()
    with running(member(broker, priority=["urgent"]), steps, concurrency=4) as consumer, steps:
        until(lambda: steps.topics)
        send("urgent", ["tenant"])
        until(lambda: is_queued(consumer, 1))
        steps.step(2)
        assert steps.topics == ["bulk", "urgent", "bulk"]


@pytest.mark.parametrize("priority", [[], ["urgent"]])
def test_the_next_batch_has_the_quiet_topic(broker, send, priority):
    send("bulk", range(900))
    batches = []

    def handle(records):
        batches.append([one.topic for one in records])
        if len(batches) == 1:
            send("urgent", [0])
            until(lambda: is_queued(consumer, 1))
        else:
            consumer.close()

    with member(broker, priority=priority) as consumer:
        consumer.run_batches(handle, max_records=5)
    assert sorted(batches[1]) == ["bulk"] * 4 + ["urgent"]


def test_shared_mode_leases_the_topic_with_priority_first(broker, send):
    send("bulk", range(100))
    send("urgent", range(100))
    topics = []
    with member(broker, group_mode="shared", priority=["urgent"]) as consumer:
        consumer.run(lambda record: topics.append(record.topic), until_end=True)
    # A first lease can come before the group knows the ends of all partitions.
    assert topics[:110].count("urgent") == 100


@pytest.mark.parametrize("settings", [{}, {"priority": ["urgent"]}, {"rate": "2000/s"}])
def test_key_order_holds_through_failures_and_changes_of_speed(broker, send, settings):
    rng = random.Random(1)
    for topic in ("bulk", "urgent"):
        send(topic, [rng.randrange(9) for _ in range(1_000)])
    done, busy, overlaps = defaultdict(list), set(), []

    def handle(record):
        if record.key in busy:
            overlaps.append(record)
        busy.add(record.key)
        if record.offset % 100 < 30:
            time.sleep(0.002)
        busy.discard(record.key)
        if record.offset % 97 == 0 and record.attempt == 1:
            raise ValueError("once")
        done[record.topic, record.key].append(record.offset)

    with member(broker, retry_backoff_ms=10, **settings) as consumer:
        consumer.run(handle, concurrency=4, until_end=True)
    assert not overlaps
    assert sum(map(len, done.values())) == 2_000
    assert all(offsets == sorted(set(offsets)) for offsets in done.values())


@MODES
def test_many_topics_with_compressed_batches_lose_nothing(broker, mode):
    topics = [f"t{number}" for number in range(8)]
    with Admin(broker.address) as admin, BatchProducer(broker.address, compression="zstd") as out:
        for topic in topics:
            admin.create_topic(topic, partitions=1)
            for _ in range(300):
                out.send(topic, b"job" * 100)
    seen = []
    settings = {"group_id": "g", "group_mode": mode, "priority": ["t7"]}
    with Consumer(topics, bootstrap_servers=broker.address, **settings) as consumer:
        consumer.run(lambda one: seen.append((one.topic, one.offset)), until_end=True)
    assert sorted(seen) == [(topic, offset) for topic in topics for offset in range(300)]


def test_a_priority_that_would_have_no_effect_is_refused(broker, send):
    del send
    with pytest.raises(InvalidArgument, match="invalid priority"):
        member(broker, priority="urgent")
    with member(broker, priority=["urgnet"]) as consumer:
        with pytest.raises(InvalidArgument, match="'urgnet', which this consumer does not read"):
            consumer.run(print)
        with pytest.raises(InvalidArgument, match="a poll loop cannot give topics priority"):
            consumer.poll(0)
