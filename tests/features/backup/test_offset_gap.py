"""The gap that a restore leaves keeps stored offsets from pointing at new records."""

import asyncio

import confluent_kafka as ck
import pytest

from ringlog.client import Admin, Consumer, OffsetOutOfRange
from ringlog.client.protocol.offset_gaps import DAY_MS, MIN_GAP
from ringlog.queue import PulsingBackend
from tests.features.backup.conftest import contents
from tests.features.kafka import share
from tests.features.kafka.clients import consumer_of
from tests.features.kafka.wire import KafkaBroker
from tests.features.mirror.test_queue import put_and_read
from tests.features.queue.queues import rows
from tests.fixtures.clients import fill, make_topic, read
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

GAP = 10**10
"""More than one batch, and more than one segment."""
FAR_MS = 2**42


def work_off(broker, group_id, mode="ordered"):
    seen = []
    settings = {"group_id": group_id, "group_mode": mode}
    with Consumer("t", bootstrap_servers=broker.address, **settings) as consumer:
        consumer.run(
            lambda one: seen.append(one.offset) if one.offset else consumer.reject(one),
            until_end=True,
        )
    return sorted(seen)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_every_reader_gets_all_new_records(site, mode):
    with site.source() as source:
        make_topic(source.address, "t", 2)
        work_off(source, "behind", mode)
        fill(source.address, "t", 1)
        work_off(source, "done", mode)
        site.now(source)
    with site.target() as target, Admin(target.address) as admin:
        for _ in range(2):
            site.restore(target, gap=None)
        ((start, end),) = admin.describe_topic("t").partitions[0].gaps
        assert (start, end - start >= MIN_GAP) == (3, True)
        assert admin.describe_group("done").lag == 0
        assert admin.describe_group("behind").lag == 1
        assert admin.count_dead_letters("t", "done") == 1
        fill(target.address, "t", 4)
        new = list(range(end, end + 4))
        assert admin.describe_group("behind").lag == 5
        with Consumer(bootstrap_servers=target.address) as consumer:
            assert [one.offset for one in consumer.replay("t", start={0: 5})] == new
            for bounds in ((), (0, FAR_MS)):
                with pytest.raises(OffsetOutOfRange, match="t was restored from a backup"):
                    list(consumer.replay("t", *bounds, require_complete=True))
            left = list(consumer.replay("t", 0, require_complete=False))
            assert [one.offset for one in left] == [0, 1, 2, *new]
            assert len(list(consumer.replay("t", 0, left[2].timestamp))) <= 2
            restored_ms = left[3].timestamp
            assert [one.offset for one in consumer.replay("t", restored_ms)] == new
        assert work_off(target, "done", mode) == new
        assert work_off(target, "behind", mode) == [2, *new]
        assert work_off(target, "new", mode) == [1, 2, *new]


def test_a_second_restore_of_a_checkpoint_starts_above_the_first(site, monkeypatch):
    with site.source() as source:
        make_topic(source.address, "t", 2)
        saved_ms = site.now(source)["time_ms"]
    last_offset = 1
    for days in (0.1, 1, 3):
        now_ms = saved_ms + int(days * DAY_MS)
        monkeypatch.setattr("ringlog.archive.restore.wall_ms", lambda now_ms=now_ms: now_ms)
        with site.target(f"after-{days}") as target:
            site.restore(target, gap=None)
            fill(target.address, "t", 2)
            offsets = [row[1] for row in contents(target)[0]]
            assert offsets[2] > last_offset + MIN_GAP
            last_offset = offsets[3]
            for mode in ("ordered", "shared"):
                assert work_off(target, mode, mode) == offsets[1:]


def test_counts_leave_the_gap_out_also_in_the_next_backup(site):
    with site.source() as source, Admin(source.address) as admin:
        make_topic(source.address, "t", 70)
        site.now(source)
        admin.delete_topic("t")
        site.restore(source, "--topics", "t", gap=None)
        fill(source.address, "t", 7)
        assert (
            "77 records" in site.run("topic", "delete", "t", "--dry-run", "-b", source.address)[1]
        )
        with Consumer(
            "t", bootstrap_servers=source.address, auto_offset_reset="earliest"
        ) as consumer:
            read(consumer, 1)
            consumer.seek_to_beginning()
            assert list(consumer.lag().values()) == [77]
            assert list(consumer.metrics().lag.values()) == [77]
        site.now(source)
    with site.target() as target:
        assert "at most 77 records" in site.restore(target, "--dry-run", "--json")


def test_a_later_checkpoint_is_not_lost_in_the_gap(site):
    with site.source() as source, site.target() as target:
        make_topic(source.address, "t", 2)
        site.now(source)
        site.restore(target, "--offset-gap", 3)
        before = contents(target)
        fill(source.address, "t", 5)
        site.now(source)
        site.restore(target, code=3)
        site.restore(target, code=3, gap=None)
        site.restore(target, "--offset-gap", 3, code=3)
        assert contents(target) == before


@pytest.fixture
def restored(site):
    """A broker whose topic `t` has two records, the gap, and one more record."""
    with site.source() as source:
        make_topic(source.address, "t", 2)
        site.now(source)
    with site.target(kind=KafkaBroker) as target:
        site.restore(target, "--offset-gap", GAP)
        fill(target.address, "t", 1)
        yield target


def test_a_kafka_consumer_resumes_inside_the_gap(restored):
    with consumer_of(restored.kafka, **{"group.id": "g"}) as consumer:
        consumer.assign([ck.TopicPartition("t", 0, 50)])
        assert consumer.poll(WAIT_TIMEOUT_S).offset() == GAP + 2


def test_a_kafka_share_consumer_crosses_the_gap_in_a_few_requests(restored):
    with restored.wire() as wire:
        share.configure(wire)
        member = share.ShareMember(wire)
        assert until(member.fetch) == [(0, 1), (1, 1)]
        assert [one for _ in range(3) for one in member.fetch()] == [(GAP + 2, 1)]
        assert share.lag(wire) == 3


def test_only_the_offsets_of_named_readers_get_no_gap(site):
    with site.source() as source, site.target() as target:
        put_and_read(source, rows(3), "reader")
        make_topic(source.address, "carbon.offsets.sold", 1)
        site.now(source)
        site.restore(target, "--offset-gap", GAP)
        assert put_and_read(target, [], "reader") == []
        assert put_and_read(target, rows(2, 3), "reader") == [3, 4]
        assert contents(target, "carbon.offsets.sold")[1] == [(0, GAP + 1)]


def test_pulsing_gets_each_record_once_by_counting_across_two_gaps(site):
    async def put_and_count(broker, records):
        backend = PulsingBackend(0, "", bootstrap_servers=broker.address, topic="q")
        try:
            await backend.put_batch(records)
            found = [row["id"] for count in range(8) for row in await backend.get(1, count)]
            return found, backend.total_count(), (await backend.stats())["total_count"]
        finally:
            await backend.close()

    with site.source() as source, site.target() as target, Admin(source.address) as admin:
        asyncio.run(put_and_count(source, rows(2)))
        site.now(source)
        admin.delete_topic("q")
        site.restore(source, "--topics", "q", "--offset-gap", GAP)
        assert asyncio.run(put_and_count(source, rows(2, 2))) == ([0, 1, 2, 3], 4, 4)
        site.now(source)
        site.restore(target, "--offset-gap", 0)
        site.restore(target, gap=None)
        assert asyncio.run(put_and_count(target, rows(2, 4))) == ([0, 1, 2, 3, 4, 5], 6, 6)
