"""A history is written once, read whole, and shortened only by retention or a request."""

import shutil

import pytest

from ringlog.client import Admin, Consumer
from ringlog.client.errors import InvalidConfig, OffsetOutOfRange
from tests.features.backup.conftest import contents
from tests.features.backup.workloads import next_checkpoint
from tests.features.tiering.conftest import (
    EPOCH_MS,
    TIERED,
    alter,
    create,
    fetch,
    fill,
    offload,
    packs,
    rounds_until,
    rows,
    start,
    value_of,
)


def test_a_topic_ten_times_its_local_limit_replays_whole(site):
    with start(site) as broker:
        create(broker)
        fill(broker)
        before = contents(broker)
        offload(broker)
        assert all(row.local_start > 300 and row.remote_bytes > 200_000 for row in rows(broker))
        assert contents(broker) == before
    assert len(before[0]) == 800
    with start(site) as broker:
        assert contents(broker) == before


def test_each_record_is_uploaded_once_whatever_happens_to_the_backup(site):
    with start(site, backup_retention_ms=1000) as broker:
        create(broker)
        fill(broker)
        before = contents(broker)
        offload(broker)
        stored = packs(site)
        site.now(broker, "--full")
    for name in ("checkpoints", "spares"):
        shutil.rmtree(next(site.store.glob(f"*/{name}")))
    with start(site, backup_retention_ms=1000) as broker:
        assert site.run("backup", "reset", "-b", broker.address)[0] == 0
        rounds_until(broker, lambda: not any(site.store.glob("*/checkpoints/*00003")))
        rounds_until(broker, lambda: not any(site.store.glob("*/checkpoints/*00001")))
        assert contents(broker) == before
    assert packs(site) == stored
    assert len(packs(site, value_of(1, 200))) == 1
    assert not site.packs()


def test_tiering_an_existing_topic_keeps_its_first_offsets(site):
    with start(site) as broker, Admin(broker.address) as admin:
        create(broker, remote_storage_enable="false")
        fill(broker)
        admin.delete_records("t", 0, 50)
        admin.delete_records("t", 1, 400)
        site.now(broker)
        before = contents(broker)
        alter(broker, TIERED)
        assert contents(broker) == before
        offload(broker)
        assert contents(broker) == before
        admin.add_partitions("t", 3)
        fill(broker, partitions=[2])
        offload(broker)
        records, ends = contents(broker)
        assert (len(records), ends) == (750, [(50, 400), (400, 400), (0, 400)])


def test_retention_by_size_limits_the_whole_history(site):
    with start(site, backup_retention_ms=1000) as broker:
        create(broker, retention_bytes=100_000)
        fill(broker)
        offload(broker)
        rounds_until(broker, lambda: all(row.remote_bytes < 140_000 for row in rows(broker)))
        rounds_until(broker, lambda: not packs(site, value_of(0, 0)))
        assert all(row.remote_bytes >= 100_000 for row in rows(broker))
        records, ends = contents(broker)
        assert len(records) == sum(end - first for first, end in ends)


def test_retention_by_age_counts_from_the_upload_of_old_records(site):
    with start(site) as broker:
        create(broker, retention_ms=3_600_000)
        fill(broker)
        offload(broker)
        next_checkpoint(broker.address)
        assert len(contents(broker)[0]) == 800
        alter(broker, {"retention.ms": "1"})
        rounds_until(broker, lambda: all(row.log_start == 400 for row in rows(broker)))


def test_deleted_records_leave_packs_that_other_partitions_still_need(site):
    with start(site, backup_retention_ms=1000) as broker, Admin(broker.address) as admin:
        create(broker)
        fill(broker)
        offload(broker)
        kept = [one for one in contents(broker)[0] if one[0] == 1 or one[1] >= 202]
        assert admin.delete_records("t", 0, 202) == 202
        with pytest.raises(OffsetOutOfRange):
            fetch(broker, 201)
        rounds_until(broker, lambda: not any(packs(site, value_of(0, n)) for n in (0, 100, 199)))
        stored = packs(site)
    with start(site, backup_retention_ms=1000) as broker:
        assert contents(broker) == (kept, [(202, 400), (0, 400)])
        next_checkpoint(broker.address)
    assert packs(site) == stored


def test_records_can_be_deleted_before_they_are_uploaded(site):
    with start(site) as broker, Admin(broker.address) as admin:
        create(broker)
        fill(broker, range(100))
        offload(broker)
        fill(broker, range(100, 400))
        assert admin.delete_records("t", 0, 202) == 202
        before = contents(broker)
        offload(broker)
        assert contents(broker) == before


def test_a_deleted_topic_leaves_the_store_after_the_backup_retention(site):
    with start(site) as broker, Admin(broker.address) as admin:
        create(broker)
        fill(broker, range(100), word=b"old")
        offload(broker)
        admin.delete_topic("t")
    with start(site) as broker:
        create(broker)
        fill(broker, range(100))
        offload(broker)
        assert packs(site, b"<old 0-0>")
    with start(site, backup_retention_ms=1000) as broker:
        rounds_until(broker, lambda: len(list(site.store.glob("*/history/*"))) == 1)
        assert not packs(site, b"<old ")
        assert len(contents(broker)[0]) == 200


def test_turning_tiering_off_needs_consent_and_keeps_the_local_part(site):
    with start(site, backup_retention_ms=1000) as broker:
        create(broker)
        fill(broker)
        offload(broker)
        for value in ("false", None):
            with pytest.raises(InvalidConfig, match=r"remote\.log\.delete\.on\.disable=true"):
                alter(broker, {"remote.storage.enable": value})
        alter(broker, {"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"})
        rounds_until(broker, lambda: not packs(site))
        local = contents(broker)
        assert 70 < len(local[0]) < 160
        with site.target() as target:
            site.restore(target)
            assert contents(target) == local
        alter(broker, TIERED | {"local.retention.bytes": "0"})
        rounds_until(broker, lambda: all(row.local_start == 400 for row in rows(broker)))
        assert contents(broker) == local


def test_settings_that_cannot_be_tiered_are_refused_in_both_orders(site):
    refused = {
        "be compacted": {"cleanup.policy": "compact,delete"},
        "memory": {"storage": "memory"},
        "power loss": {"flush.policy": "os"},
        "also its backup": {"remote.log.copy.disable": "true"},
    }
    with start(site) as broker, Admin(broker.address) as admin:
        create(broker)
        for number, (reason, config) in enumerate(refused.items()):
            admin.create_topic(f"other{number}", config=config)
            with pytest.raises(InvalidConfig, match=reason):
                admin.create_topic("both", config=TIERED | config)
            with pytest.raises(InvalidConfig, match=reason):
                admin.alter_topic("t", config)
            with pytest.raises(InvalidConfig, match=reason):
                admin.alter_topic(f"other{number}", TIERED)
    with site.target() as broker, pytest.raises(InvalidConfig, match="needs an object store"):
        create(broker)


def test_a_range_is_complete_until_the_history_has_deleted_a_record_of_it(site):
    def count(since_ms):
        with Consumer(bootstrap_servers=broker.address) as consumer:
            return sum(1 for _ in consumer.replay("t", EPOCH_MS + since_ms))

    with start(site) as broker:
        create(broker, partitions=1)
        fill(broker, partitions=(0,), time_of=lambda number: number or 1000)
        offload(broker)
        assert count(0) == 400
        alter(broker, {"retention.bytes": "50000"})
        rounds_until(broker, lambda: rows(broker)[0].log_start > 0)
        assert count(1001) == 0
        with pytest.raises(OffsetOutOfRange, match="is incomplete"):
            count(1000)

        for _ in range(2):  # the first round can have begun before the deletion
            next_checkpoint(broker.address)
    with site.target() as broker:
        site.restore(broker)
        assert count(1001) == 0
        with pytest.raises(OffsetOutOfRange, match="is incomplete"):
            count(1000)
