"""A failure of the store is never a gap, and nothing is deleted without a comparison."""

import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.catalogues import Catalogues
from ringlog.broker.backup.agent import BackupAgent
from ringlog.broker.tiering.reads import FAILURE_MS
from ringlog.client import Consumer, TopicPartition
from ringlog.client.errors import OffsetNotAvailable, PartitionDamaged
from ringlog.registry.errors import ChangeUnknown
from ringlog.registry.standalone import StandaloneRegistry
from ringlog.storage.fs.object_folder import ObjectFolder
from ringlog.storage.records.batch import iter_batches
from tests.features.backup.conftest import contents, flip
from tests.features.backup.workloads import ask
from tests.features.tiering.conftest import (
    EPOCH_MS,
    TIERED,
    alter,
    create,
    fetch,
    fill,
    kafka_values,
    offload,
    packs,
    problems,
    rounds_until,
    rows,
    start,
    value_of,
    values_in,
)
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.waiting import until


def test_a_hung_store_delays_only_old_records(site, monkeypatch):
    monkeypatch.setattr("ringlog.broker.tiering.reads.WAIT_MS", 200)
    monkeypatch.setattr("ringlog.broker.handlers.fetching.fetch.WAIT_MS", 200)
    monkeypatch.setattr("ringlog.broker.tiering.access.HUNG_MS", 200)
    is_back, read_range = threading.Event(), ObjectFolder.read_range
    with start(site) as broker:
        create(broker)
        fill(broker)
        offload(broker)

    def hanging(*arguments):
        is_back.wait(120)
        return read_range(*arguments)

    def seek(time_ms):
        with Consumer(bootstrap_servers=broker.address) as consumer:
            return consumer.offsets_for_times({TopicPartition("t", 0): time_ms})

    monkeypatch.setattr(ObjectFolder, "read_range", hanging)
    with start(site, worker_threads=2) as broker, ThreadPoolExecutor(7) as pool:
        try:
            seeks = [pool.submit(seek, EPOCH_MS + 5) for _ in range(6)]
            replay = pool.submit(contents, broker)
            with pytest.raises(OffsetNotAvailable, match="object store"):
                fetch(broker, 0)
            until(lambda: "cannot read old records" in problems(broker))
            local_start = rows(broker)[0].local_start
            assert value_of(0, local_start) in fetch(broker, local_start)
            make_topic(broker.address, "other", 3)
            seek(EPOCH_MS + 10**6)
            assert not replay.done()
        finally:
            is_back.set()
        assert len(replay.result()[0]) == 800
        assert all(one.result() == seek(EPOCH_MS + 5) for one in seeks)


def test_another_store_is_an_outage_even_after_a_reset(site, monkeypatch):
    monkeypatch.setattr("ringlog.broker.tiering.service.OVERDUE_INTERVALS", 0)
    monkeypatch.setattr("ringlog.broker.tiering.service.MIN_OVERDUE_MS", 0)
    with start(site) as broker:
        create(broker)
        fill(broker, range(200))
        offload(broker)
        elsewhere = site.store.rename(site.folder / "elsewhere")
        with pytest.raises(OffsetNotAvailable):
            fetch(broker, 0)
        fill(broker, range(200, 400))
        until(
            lambda: (
                site.run("backup", "reset", "--timeout", 0.3, "-b", broker.address)[0]
                and "no intact catalogue" in " ".join(ask(broker.address).problems)
            )
        )
        until(lambda: "bytes of topic t wait" in problems(broker))
        assert all(row.local_start <= 200 for row in rows(broker))
        assert not packs(site)
    shutil.rmtree(site.store)
    elsewhere.rename(site.store)
    with start(site) as broker:
        assert site.run("backup", "reset", "-b", broker.address)[0] == 0
        offload(broker)
        assert len(contents(broker)[0]) == 800


def test_a_segment_stays_until_its_damaged_copy_is_replaced(site):
    with start(site) as broker:
        create(broker, local_retention_bytes=-2)
        fill(broker)
        before = contents(broker)
        site.now(broker)
        flip(*packs(site, value_of(0, 30)), value_of(0, 30))
        packs(site, value_of(1, 250))[0].unlink()
        alter(broker, TIERED)
        offload(broker)
        assert contents(broker) == before
        assert not site.now(broker)["losses"]


def test_damage_stops_readers_until_exactly_its_offsets_are_given_up(site):
    with start(site, kafka_listen="127.0.0.1:0") as broker:
        create(broker)
        fill(broker)
        left = [one for one in contents(broker)[0] if one[0] or not 100 <= one[1] < 104]
        offload(broker)
        flip(*packs(site, value_of(0, 101)), value_of(0, 101))
        with pytest.raises(PartitionDamaged, match="offsets 100 to 103 of t-0"):
            contents(broker)
        assert value_of(0, 104) in fetch(broker, 104)
        until(lambda: "offsets 100 to 103 of t-0" in problems(broker))
        assert site.run("backup", "now", "-b", broker.address)[0] != 0
    with start(site, kafka_listen="127.0.0.1:0") as broker:
        accept = ("backup", "accept-loss", "t", "-b", broker.address)
        assert site.run(*accept)[0] != 0
        with pytest.raises(PartitionDamaged):
            fetch(broker, 100)
        code, text = site.run(*accept, "--yes")
        assert (code, text.splitlines()[0]) == (0, "gave up 4 offsets")
        time.sleep(FAILURE_MS / 1000)
        assert next(iter_batches(fetch(broker, 100)))[1].is_lost
        assert kafka_values(broker.server.kafka_endpoint, len(left)) == values_in(left)
        assert not site.now(broker)["problems"]


def test_an_object_that_is_put_back_ends_the_damage(site):
    with start(site) as broker:
        create(broker)
        fill(broker)
        offload(broker)
        (pack,) = packs(site, value_of(0, 101))
        aside = pack.rename(site.folder / "aside")
        with pytest.raises(PartitionDamaged, match="missing"):
            fetch(broker, 101)
        until(lambda: ask(broker.address).losses)
        aside.rename(pack)
        assert not site.now(broker)["problems"]
        time.sleep(FAILURE_MS / 1000)
        assert len(contents(broker)[0]) == 800


def test_lost_catalogues_are_written_again_from_the_checkpoint(site):
    with start(site) as broker:
        create(broker)
        fill(broker)
        offload(broker)
    shutil.rmtree(next(site.store.glob("*/history/*/catalogues")))
    with start(site) as broker:
        assert len(contents(broker)[0]) == 800


STEPS = [
    (Archive, "create"),
    (Catalogues, "add"),
    (StandaloneRegistry, "change_history"),
    (Archive, "add_checkpoint"),
]


@pytest.mark.parametrize("takes_effect", [False, True])
def test_steps_with_unknown_outcomes_lose_nothing_and_count_once(site, monkeypatch, takes_effect):
    with start(site, backup_retention_ms=1000) as broker:
        create(broker, retention_bytes=215_000)
        for number, (owner, name) in enumerate(STEPS):
            fill(broker, range(100 * number, 100 * number + 100))
            calls, step = [], getattr(owner, name)

            def failing(*arguments, step=step, calls=calls):
                calls.append(step)
                if takes_effect or len(calls) > 1:
                    step(*arguments)
                if len(calls) == 1:
                    is_registry = isinstance(arguments[0], StandaloneRegistry)
                    raise (ChangeUnknown if is_registry else StoreFailed)("no answer")

            with monkeypatch.context() as patch:
                patch.setattr(owner, name, failing)
                site.now(broker)
        offload(broker)
        last = ask(broker.address).checkpoint
        rounds_until(broker, lambda: not any(site.store.glob(f"*/checkpoints/{last:012}")))
        assert len(contents(broker)[0]) == 800
        assert all(row.remote_bytes < 215_000 for row in rows(broker))


def test_a_clock_that_jumps_ahead_expires_no_history(site, monkeypatch):
    with start(site) as broker:
        create(broker, retention_ms=86_400_000)
        fill(broker)
        offload(broker)
    monkeypatch.setattr(BackupAgent, "now_ms", lambda _: int(time.time() * 1000) + 10**11)
    with start(site) as broker:
        site.now(broker)
    for name in ("checkpoints", "spares"):
        shutil.rmtree(next(site.store.glob(f"*/{name}")))
    with start(site) as broker:
        assert site.run("backup", "reset", "-b", broker.address)[0] == 0
        site.now(broker)
        assert len(contents(broker)[0]) == 800


@pytest.mark.parametrize("knows_topic", [True, False])
def test_a_restored_registry_deletes_no_object(site, knows_topic):
    registry = site.folder / "source" / "data" / "registry.json"
    with start(site) as broker:
        old = registry.read_bytes()
        create(broker, remote_storage_enable="false")
        alter(broker, TIERED)
        old = registry.read_bytes() if knows_topic else old
        fill(broker)
        offload(broker)
        last = ask(broker.address).checkpoint + 2
    stored = packs(site)
    registry.write_bytes(old)
    with start(site, backup_retention_ms=1000) as broker:
        rounds_until(broker, lambda: int(min(site.store.glob("*/checkpoints/*")).name) > last + 3)
        assert packs(site) == stored
        assert not knows_topic or len(contents(broker)[0]) == 800


@pytest.mark.parametrize("new_records", [pytest.param(20, marks=pytest.mark.long), 300])
def test_reused_offsets_are_never_mixed_with_their_old_records(site, monkeypatch, new_records):
    # The round must notice by itself, although only the values differ.
    monkeypatch.setattr("ringlog.broker.tiering.access.HistoryAccess.tell_controller", lambda *_: 0)
    data, snapshot = site.folder / "source" / "data", site.folder / "snapshot"
    with start(site) as broker:
        create(broker)
        fill(broker, range(200))
        offload(broker)
    shutil.copytree(data, snapshot)
    with start(site) as broker:
        fill(broker, range(200, 400), [0], b"old")
        offload(broker)
    for name in ("registry.json", "backup.json"):
        shutil.copy(data / name, snapshot)
    shutil.rmtree(data)
    snapshot.rename(data)
    with InProcessBroker(site.folder / "source") as broker:
        fill(broker, range(200, 200 + new_records), [0], b"new")
    with start(site) as broker:
        until(lambda: "offsets 200 to 399 of t-0" in problems(broker))
        before = contents(broker)
        assert sum(b"<new" in one[4] for one in before[0]) == new_records == len(before[0]) - 400
        site.run("restore", "--from", site.url, "--target", broker.address, "--suffix", ".old")
        assert sum(b"<old" in one[4] for one in contents(broker, "t.old")[0]) == 200
        assert site.run("backup", "accept-loss", "t", "--yes", "-b", broker.address)[0] == 0
        alter(broker, {"local.retention.bytes": "0"})
        rounds_until(broker, lambda: not any(row.size_bytes for row in rows(broker)))
        assert contents(broker) == before
