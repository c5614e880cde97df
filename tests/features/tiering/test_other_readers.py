"""Each way to read a topic reaches its history, and none takes an outage for a gap."""

import asyncio
import os
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

import ringlog
from ringlog.broker.tiering.reads import FAILURE_MS
from ringlog.client import Admin, Consumer, Credentials
from ringlog.client.errors import NotAuthorized, OffsetNotAvailable, PartitionDamaged
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import BackupRequest
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.fs.object_folder import ObjectFolder
from ringlog.storage.types import Quota
from tests.features.backup.conftest import contents, flip
from tests.features.console.conftest import Browser, console_for
from tests.features.kafka import share
from tests.features.kafka.wire import KafkaBroker
from tests.features.metrics.scraping import Scrape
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
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@pytest.fixture
def outage(monkeypatch):
    """Return a context in which reads of a history hang, for at most `seconds`."""
    monkeypatch.setattr("ringlog.broker.tiering.reads.WAIT_MS", 200)
    monkeypatch.setattr("ringlog.broker.handlers.fetching.fetch.WAIT_MS", 200)
    is_up = threading.Event()
    read_range = ObjectFolder.read_range

    def hanging(*arguments):
        is_up.wait()
        return read_range(*arguments)

    @contextmanager
    def hung(seconds=120):
        is_up.clear()
        timer = threading.Timer(seconds, is_up.set)
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            is_up.set()

    is_up.set()
    monkeypatch.setattr(ObjectFolder, "read_range", hanging)
    return hung


@pytest.fixture
def broker(site):
    """A broker whose topic `t` has 200 records in one partition, most of them not on disk."""
    with start(site, kind=KafkaBroker, metrics_listen="127.0.0.1:0") as running:
        create(running, 1)
        fill(running, range(200), [0])
        offload(running)
        yield running


def test_an_export_waits_for_the_store(site, broker, outage):
    path = site.folder / "t.jsonl"
    with outage(1):
        assert site.run("export", "t", path, "--raw", "-b", broker.address)[0] == 0
    assert len(path.read_text().splitlines()) == 200


def test_the_console_waits_for_old_records(broker, outage):
    with console_for(broker.address) as url, Browser(url) as browser, outage(1):
        assert "record 0-7" in browser.open("/topics/t", start="offset", offset=7).text


def test_the_console_downloads_and_counts_old_records(broker, outage):
    with console_for(broker.address) as url, Browser(url) as browser:
        assert "up to 200 records" in browser.open("/topics/t/delete").text
        with outage(1):
            assert len(browser.open("/topics/t/download").html.splitlines()) == 200


def test_an_outage_costs_a_share_group_no_attempt(broker, outage):
    with broker.wire() as wire:
        share.configure(wire)
        member = share.ShareMember(wire)
        with outage():
            assert not any(member.fetch() for _ in range(8))
        assert member.take(200) == [(offset, 1) for offset in range(200)]


def ack_until(consumer, count):
    seen = []

    def has_all():
        for record in consumer.poll(0.1):
            seen.append((record.offset, record.attempt))
            consumer.ack(record)
        return len(seen) >= count

    until(has_all, lambda: (len(seen), consumer.health()))
    return sorted(seen)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_an_outage_costs_a_group_no_attempt(broker, outage, mode):
    settings = {"group_id": "g", "group_mode": mode, "ack_timeout_ms": 1000, "max_attempts": 2}
    with outage(3), Consumer("t", bootstrap_servers=broker.address, **settings) as consumer:
        assert ack_until(consumer, 200) == [(offset, 1) for offset in range(200)]


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_group_passes_an_accepted_loss_and_counts_it(site, mode):
    with start(site) as broker, Admin(broker.address) as admin:
        create(broker, 1)
        options = {"bootstrap_servers": broker.address, "group_mode": mode}
        # This group makes the coordinator remember the epochs of the log while it is whole.
        with Consumer("t", group_id="live", **options) as live:
            fill(broker, range(200), [0])
            ack_until(live, 200)
            offload(broker)
            flip(*packs(site, value_of(0, 101)), value_of(0, 101))
            with pytest.raises(PartitionDamaged):
                fetch(broker, 100)
            assert site.run("backup", "accept-loss", "t", "--yes", "-b", broker.address)[0] == 0
            time.sleep(FAILURE_MS / 1000)
            lost = []
            with Consumer("t", group_id="g", on_lost=lost.append, **options) as consumer:
                assert ack_until(consumer, 196) == [(n, 1) for n in range(200) if n // 4 != 25]
            assert [(one.from_offset, one.to_offset) for one in lost] == [(100, 104)]
        (row,) = admin.describe_group("g").partitions
        assert (row.committed, row.lost) == (200, 4)


def test_a_tiered_dead_letter_topic_is_redriven_whole(broker, outage):
    with Admin(broker.address) as admin:
        with Consumer("t", bootstrap_servers=broker.address, group_id="g") as consumer:
            for _, record in zip(range(200), consumer, strict=False):
                consumer.reject(record)
        until(lambda: len(admin.list_dead_letters("t", "g", 500)) == 200)
        admin.alter_topic("t.g.dlq", TIERED | {"local.retention.bytes": "0"})
        rounds_until(broker, lambda: admin.describe_topic("t.g.dlq").partitions[0].local_start)
        scrape = Scrape(str(broker.server.metrics_endpoint))
        assert scrape("dead_letters_pending", group="g", topic="t") == 200
        with outage(1):
            admin.redrive("t", "g")
    copies = [record[4] for record in contents(broker)[0][200:]]
    assert sorted(copies) == sorted(value_of(0, number) for number in range(200))


def test_a_queue_does_not_seem_empty_during_an_outage(site, outage):
    items = [{"id": number, "text": value_of(0, number)} for number in range(200)]

    async def write_and_read():
        await ringlog.init(bootstrap_servers=broker.address)
        try:
            writer = await ringlog.queue.write("t", num_buckets=1)
            alter(broker, TIERED | {"local.retention.bytes": "0"})
            await writer.put(items)
            rounds_until(broker, lambda: rows(broker)[0].local_start)
            reader = await ringlog.queue.read("t")
            with outage(1):
                return await reader.get(limit=200)
        finally:
            await ringlog.shutdown()

    with start(site) as broker:
        assert asyncio.run(write_and_read()) == items


def test_a_waiting_queue_reader_gets_the_local_buckets_during_an_outage(site, outage):
    async def write_and_read():
        await ringlog.init(bootstrap_servers=broker.address)
        try:
            writer = await ringlog.queue.write("t", num_buckets=2)
            alter(broker, TIERED)
            for _ in range(10):
                old = await writer.put({"id": 0, "text": os.urandom(10_000)})
            assert await writer.put({"id": 1}) != old
            offload(broker)
            reader = await ringlog.queue.read("t")
            with outage(30):
                return await reader.get(wait=True)
        finally:
            await ringlog.shutdown()

    with start(site) as broker:
        assert [one["id"] for one in asyncio.run(write_and_read())] == [1]


def test_an_outage_does_not_hide_the_lag_of_a_replaying_group(broker, outage):
    def lag(unit):
        scrape = Scrape(str(broker.server.metrics_endpoint))
        return scrape(f"group_lag_{unit}", group="g", topic="t")

    with Admin(broker.address) as admin:
        admin.reset_group("g", "t", "earliest", create=True)
        before_s = until(lambda: lag("seconds"))
        assert before_s < 600 < time.time() - EPOCH_MS / 1000
        with outage():
            admin.reset_group("g", "t", {0: 100})
            assert lag("records") == 100
            assert lag("seconds") > 0
            with pytest.raises(OffsetNotAvailable):  # the first scrape has read nothing ahead
                fetch(broker, 100)


def test_a_group_that_the_store_stops_is_not_described_as_ok(site, broker, outage, monkeypatch):
    monkeypatch.setattr("ringlog.broker.groups.log_ends.WAIT_MS", 100)
    (pack,) = packs(site, value_of(0, 1))
    intact = pack.read_bytes()
    flip(pack, value_of(0, 1))

    def says(*words):
        with suppress(PartitionDamaged):
            consumer.poll(0.1)
        text = " ".join(site.run("group", "describe", "g", "-b", broker.address)[1].split())
        return all(one in text for one in words)

    with ExitStack() as stack:
        with outage():
            consumer = Consumer("t", bootstrap_servers=broker.address, group_id="g")
            stack.enter_context(consumer)
            until(lambda: says("waiting", "object store"))
        until(lambda: says("stuck", "offsets 0 to 3"))
        pack.write_bytes(intact)
        until(lambda: says(", ok"))


def test_rights_and_quotas_apply_to_the_history(site):
    with start(site) as broker:
        create(broker, 1)
        fill(broker, partitions=[0])
        offload(broker)
    with start(site, kind=SecuredBroker) as broker, broker.admin() as admin:
        reader = broker.add_user("reader", "read", topic="t")
        writer = broker.add_user("writer", "write", topic="t")
        owner = broker.add_user("owner", topic="t")
        admin.allow("owner", "describe", cluster=True)
        admin.alter_user("reader", quota=Quota(bytes_out_per_second=60_000))
        began_s = time.monotonic()
        assert len(contents(broker, credentials=reader)[0]) == 400
        assert time.monotonic() - began_s > 1
        with pytest.raises(NotAuthorized):
            contents(broker, credentials=writer)
        with broker.admin(reader) as limited, pytest.raises(NotAuthorized):
            limited.delete_records("t", 0, 10)
        with broker.admin(owner) as limited:
            limited.delete_records("t", 0, 10)
    for pack in packs(site, value_of(0, 301)):
        flip(pack, value_of(0, 301))
    with start(site, kind=SecuredBroker) as broker:
        with pytest.raises(PartitionDamaged):
            contents(broker, credentials=owner)
        config = ClientConfig((broker.address,), credentials=Credentials.load(owner))
        accept = ("backup", "accept-loss", "t", "--yes", "-b", broker.address, "--credentials")
        site.run("backup", "now", "-b", broker.address, "--credentials", broker.admin_key)
        with closing(Client(config)) as client:
            losses = until(lambda: client.call(AT_CONTROLLER, BackupRequest()).body.losses)
            refusal = client.call(AT_CONTROLLER, BackupRequest(accepted=losses)).error
        assert isinstance(refusal, NotAuthorized)
        assert site.run(*accept, broker.admin_key)[0] == 0
        time.sleep(FAILURE_MS / 1000)
        assert len(contents(broker, credentials=owner)[0]) == 386
