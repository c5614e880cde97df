"""What tiered storage downloads, and what the operator is told."""

import time
from contextlib import closing

from ringlog.archive.selection import find_archive
from ringlog.broker.backup.checker import MIN_OBJECT_BYTES, Checker
from ringlog.broker.runtime.backup_state import BackupState
from ringlog.broker.tiering.local_retention import Backlog
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol.messages import ListOffsetsPartition, ListOffsetsRequest
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.fs.object_folder import ObjectFolder
from tests.features.tiering.conftest import (
    EPOCH_MS,
    TIERED,
    alter,
    create,
    fill,
    offload,
    problems,
    rounds_until,
    rows,
    start,
)
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until


def test_a_replay_that_is_wider_than_the_cache_downloads_each_byte_about_once(site, monkeypatch):
    monkeypatch.setattr("ringlog.broker.backup.uploader.PACK_BYTES", 1 << 20)
    names, sizes, read = [f"t{n}" for n in range(8)], [], ObjectFolder.read_range

    def counting(store, key, position, size_bytes):
        sizes.append(size_bytes if position else 0)
        return read(store, key, position, size_bytes)

    with start(site, history_cache_bytes=1 << 20) as broker, Admin(broker.address) as admin:
        with BatchProducer(broker.address, batch_size=1) as producer:
            for name in names:
                admin.create_topic(
                    name, config=TIERED | {"segment.bytes": "1MiB", "local.retention.bytes": "0"}
                )
                for _ in range(12):
                    producer.send(name, bytes(30_000))
        rounds_until(
            broker,
            lambda: all(admin.describe_topic(n).partitions[0].local_start == 12 for n in names),
        )
        monkeypatch.setattr(ObjectFolder, "read_range", counting)
        with Consumer(names, group_id="g", bootstrap_servers=broker.address) as consumer:
            consumer.run(lambda _: None, until_end=True)
    assert 1 <= sum(sizes) / (8 * 12 * 30_000) < 1.5


def test_the_period_of_the_check_bounds_its_rate(site):
    with start(site) as broker:
        create(broker)
        fill(broker)
        site.now(broker)
    archive, newest, state = find_archive(site.url, None), site.checkpoints()[-1], BackupState()
    state.unlisted = frozenset()

    def pauses(period_ms):
        found = []
        options = {"pause": found.append, "now_ms": int, "history_pass_ms": period_ms}
        Checker(archive, state, MIN_OBJECT_BYTES, **options).run_pass(lambda: newest)
        return found

    assert (set(pauses(0)), round(sum(pauses(2_000)))) == ({1}, 2)


def test_a_backlog_is_as_old_as_its_oldest_segment():
    backlog = Backlog()
    assert [backlog.note(n, 2 * n + 2, now_ms=10 * n) for n in range(6)] == [0, 10, 10, 20, 20, 30]
    assert backlog.note(12, 12, now_ms=60) == 0


def test_a_slow_comparison_is_a_problem(site, monkeypatch):
    monkeypatch.setattr("ringlog.broker.tiering.service.OVERDUE_INTERVALS", 0)
    monkeypatch.setattr("ringlog.broker.tiering.service.MIN_OVERDUE_MS", 1_500)
    read = ObjectFolder.read_range
    monkeypatch.setattr(ObjectFolder, "read_range", lambda *given: time.sleep(0.2) or read(*given))
    with start(site) as broker:
        create(broker, partitions=1, local_retention_bytes=-2)
        fill(broker, range(800), [0])
        site.now(broker)
        alter(broker, {"local.retention.bytes": "0"})
        until(lambda: "reading them back from the store is behind" in problems(broker))


def test_a_tiered_topic_without_a_store_is_a_problem_even_if_the_backup_is_off(site):
    with start(site) as broker:
        create(broker)
        site.now(broker)
    with InProcessBroker(site.folder / "source") as broker:
        assert "keep the store" in site.run("backup", "off", "-b", broker.address)[1]
        until(lambda: "the only copy of the old records" in problems(broker))


def test_a_lower_retention_says_what_it_deletes(site):
    with start(site) as broker:
        create(broker)
        fill(
            broker,
            range(200),
            time_of=lambda n: 0 if n < 40 else int(time.time() * 1000) - EPOCH_MS,
        )
        offload(broker)

        def said(setting):
            return site.run("topic", "alter", "t", "--config", setting, "-b", broker.address)[1]

        assert "about 80 of 400 records" in said("retention.ms=1d")
        assert "delete" not in said("retention.ms=2d")
        assert "about 400 of 400 records" in said("retention.bytes=0")


def test_a_search_by_time_goes_on_for_as_long_as_the_store_answers(site, monkeypatch):
    monkeypatch.setattr("ringlog.broker.backup.uploader.PACK_BYTES", 1)
    monkeypatch.setattr("ringlog.broker.backup.uploader.SPAN_PACKS", 64)
    with start(site) as broker:
        create(broker, partitions=1)
        fill(broker, range(500), [0])
        offload(broker)
    read = ObjectFolder.read_range
    monkeypatch.setattr(ObjectFolder, "read_range", lambda *given: time.sleep(0.15) or read(*given))
    request = ListOffsetsRequest([ListOffsetsPartition("t", b"", 0, EPOCH_MS + 400)])
    with start(site) as broker, closing(Client(ClientConfig((broker.address,)))) as client:
        until(lambda: rows(broker)[0].local_start)
        response = client.call(AtLeader("t", 0), request, timeout_ms=60_000, retry=False)
        assert response.body.results[0].offset == 400
