"""A redriven record counts once for every reader, and listings are whole."""

import json
import logging
import tracemalloc
from datetime import UTC, datetime, timedelta

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, RejectRecord, UnknownGroup
from ringlog.client.admin import dead_letter_scan, scheduled
from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker

ALL = list(range(30))
BAD = ALL[::5]


class Shop:
    """A topic `t`, whose group `g` rejects the numbers that a test names."""

    def __init__(self, broker, admin):
        self.address = broker.address
        self.admin = admin

    def send(self, numbers, padding=0, **options):
        with BatchProducer(self.address) as producer:
            for number in numbers:
                producer.send("t", (b"%d" % number).ljust(padding), **options)

    def consumer(self, group_id="g", **settings):
        return Consumer("t", bootstrap_servers=self.address, group_id=group_id, **settings)

    def work(self, rejected=(), group_id="g", **settings):
        """Run a group to the end, and return the numbers that it has stored."""
        self.records = []

        def handle(record):
            if int(record.value) in rejected:
                raise RejectRecord("no")
            self.records.append(record)

        with self.consumer(group_id, **settings) as consumer:
            consumer.run(handle, until_end=True)
        return sorted(int(one.value) for one in self.records)

    def fail_and_redrive(self, **settings):
        self.admin.create_topic("t")
        self.send(ALL)
        self.work(BAD, **settings)
        assert self.admin.redrive("t", "g").redriven == len(BAD)

    def reset(self, offset):
        assert (
            main(["group", "reset", "g", "t", "--offset", f"0={offset}", "-b", self.address]) == 0
        )

    def command(self, capfd, *words):
        capfd.readouterr()
        assert main([*words, "-b", self.address]) == 0
        return capfd.readouterr().out


@pytest.fixture
def shop(tmp_path, caplog):
    caplog.set_level(logging.ERROR, "ringlog.client")
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        yield Shop(broker, admin)


def test_a_redrive_reaches_only_the_group_that_failed(shop, capfd):
    shop.fail_and_redrive()
    shop.send([30])
    assert shop.work() == [*BAD, 30]
    assert shop.work(group_id="mail") == [*ALL, 30]
    with shop.consumer(None, auto_offset_reset="earliest") as reader:
        records = iter(reader)
        assert [int(next(records).value) for _ in range(31)] == [*ALL, 30]
    assert len(shop.command(capfd, "consume", "t", "--until-end").split()) == 31


def test_peeking_shows_the_copies_that_wait_for_a_group(shop, capfd):
    shop.fail_and_redrive()
    shown = shop.command(capfd, "consume", "t", "--group", "g", "--peek", "--until-end")
    assert list(map(int, shown.split())) == BAD


def test_all_groups_get_a_redrive_on_request(shop, capfd):
    shop.admin.create_topic("t")
    shop.send(ALL)
    shop.work(BAD)
    shop.command(capfd, "dlq", "redrive", "t", "g", "--all-groups")
    assert shop.work(group_id="mail") == sorted(ALL + BAD)


@pytest.mark.parametrize("group_mode", ["ordered", "shared"])
@pytest.mark.parametrize("has_read_copies", [False, True])
@pytest.mark.parametrize("offset", [0, 12])
def test_a_rewound_group_gets_each_record_once(shop, group_mode, has_read_copies, offset):
    shop.fail_and_redrive(group_mode=group_mode)
    if has_read_copies:
        assert shop.work(group_mode=group_mode) == BAD
    shop.reset(offset)
    assert shop.work(group_mode=group_mode) == sorted({*BAD, *ALL[offset:]})


def test_a_redrive_after_a_rewind_arrives(shop):
    shop.fail_and_redrive()
    shop.reset(0)
    assert shop.work([5]) == [number for number in ALL if number != 5]
    assert shop.admin.redrive("t", "g").redriven == 1
    assert shop.work() == [5]


@pytest.mark.parametrize("group_mode", ["ordered", "shared"])
def test_a_rewind_keeps_a_correction(shop, group_mode):
    shop.admin.create_topic("t")
    shop.send([10, 2, 30])
    shop.work([2], group_mode=group_mode)
    shop.admin.resend_dead_letter("t", "g", 0, 1, "20")
    assert shop.work([2]) == [20]
    for _ in range(2):
        assert shop.admin.preview_reset("g", "t", "earliest").repeated == 3
        shop.reset(0)
        assert shop.work([2]) == [10, 30]
        assert shop.admin.redrive("t", "g").redriven == 1
        assert shop.work([2]) == [20]


@pytest.mark.parametrize("is_wanted", [False, True])
def test_a_correction_is_not_redriven_after_its_original_has_succeeded(shop, is_wanted):
    shop.admin.create_topic("t")
    shop.send([10, 2, 30])
    shop.work([2])
    shop.admin.resend_dead_letter("t", "g", 0, 1, "20")
    assert shop.work([2]) == [20]
    shop.reset(0)
    assert shop.work() == [2, 10, 30]
    result = shop.admin.redrive("t", "g")
    assert (result.redriven, result.refused) == (0, 1)
    assert "ringlog dlq discard t g --record 0@3" in result.why
    if is_wanted:
        shop.admin.resend_dead_letter("t", "g", 0, 3, "20")
    else:
        shop.admin.discard_dead_letters("t", "g")
    assert shop.work() == ([20] if is_wanted else [])
    assert shop.admin.redrive("t", "g").refused == 0


def test_a_redrive_that_nobody_would_get_is_refused(shop):
    shop.admin.create_topic("t")
    shop.send(ALL)
    shop.work(BAD)
    shop.work(group_id="successor")
    shop.admin.delete_group("g", topic="t")
    with pytest.raises(UnknownGroup, match="no longer reads t"):
        shop.admin.redrive("t", "g")
    shop.admin.delete_group("g")
    with pytest.raises(UnknownGroup, match="nothing was sent"):
        shop.admin.resend_dead_letter("t", "g", 0, 0, "1")
    assert shop.admin.redrive("t", "g", only_this_group=False).redriven == len(BAD)
    assert shop.work(group_id="successor") == BAD
    assert shop.admin.redrive("t", "g").redriven == 0


def test_undoing_a_rewind_loses_no_copy(shop):
    shop.fail_and_redrive()
    shop.reset(0)
    shop.reset(30)
    assert shop.work() == BAD


def test_the_copy_of_a_copy_counts_once(shop):
    shop.fail_and_redrive()
    shop.work(BAD)
    shop.admin.redrive("t", "g")
    shop.reset(30)
    assert shop.work() == BAD


def test_a_deleted_group_starts_again_with_each_record_once(shop):
    shop.fail_and_redrive()
    shop.admin.delete_group("g")
    assert shop.work() == ALL


def test_a_seek_back_gets_each_record_once(shop):
    shop.fail_and_redrive()
    shop.work()
    records = []
    with shop.consumer() as consumer:
        consumer.subscribe(["t"], on_assign=lambda _: consumer.seek("t", 0, 0))
        consumer.run(records.append, until_end=True)
    assert [int(one.value) for one in records] == ALL


def test_copies_from_a_deleted_topic_arrive_in_its_successor(shop):
    shop.admin.create_topic("t")
    shop.send(ALL)
    shop.work(BAD)
    shop.admin.delete_topic("t")
    shop.admin.create_topic("t")
    shop.send(range(100, 130))
    assert shop.admin.redrive("t", "g").redriven == len(BAD)
    assert shop.work() == [*BAD, *range(100, 130)]


def test_a_copy_keeps_its_timestamp_however_old(shop):
    shop.admin.create_topic("t")
    for number in range(3):
        shop.send([number], timestamp_ms=1_600_000_000_000 - number)
    shop.work(ALL)
    shop.admin.alter_topic("t", {"message.timestamp.before.max.ms": "60000"})
    shop.admin.redrive("t", "g")
    shop.work(ALL)
    shop.admin.redrive("t", "g")
    assert shop.work() == [0, 1, 2]
    assert [1_600_000_000_000 - one.timestamp for one in shop.records] == [0, 1, 2]
    assert [one.origin.offset for one in shop.records] == [0, 1, 2]


def test_listings_of_dead_letters_are_whole(shop, capfd):
    shop.admin.create_topic("t", 3)
    for partition in range(3):
        shop.send(range(partition, 1_100, 3), partition=partition)
    shop.work(range(1_100))
    assert len(shop.admin.list_dead_letters("t", "g")) == 1_100
    assert len(shop.admin.list_dead_letters("t", "g", 7)) == 7
    lines = shop.command(capfd, "dlq", "show", "t", "g", "--json").splitlines()
    assert sorted(int(json.loads(line)["value"]) for line in lines) == list(range(1_100))
    assert shop.command(capfd, "dlq", "show", "t", "g").count("@") == 1_100


@pytest.mark.own_process
def test_a_search_keeps_few_dead_letters_in_memory(shop, capfd, monkeypatch):
    monkeypatch.setattr(dead_letter_scan, "BUFFER_BYTES", 300_000)
    shop.admin.create_topic("t", 2)
    for partition in range(2):
        shop.send(range(200), padding=100_000, partition=partition)
    shop.work(range(200))
    seen = []
    shop.admin.scan_dead_letters("t", "g", lambda one: seen.append((one.partition, one.offset)))
    assert sorted(seen) == [(partition, at) for partition in range(2) for at in range(200)]
    tracemalloc.start()
    try:
        assert "t-1@199" in shop.command(capfd, "dlq", "show", "t", "g", "--record", "1@199")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 20_000_000


def test_listings_of_scheduled_records_are_whole(shop, capfd, monkeypatch):
    monkeypatch.setattr(scheduled, "PAGE_BYTES", 100)
    shop.admin.create_topic("t")
    with BatchProducer(shop.address) as producer:
        for number in reversed(range(150)):
            due = datetime.now(UTC) + timedelta(hours=1 + number)
            producer.schedule("t", b"%d" % number, deliver_at=due)
    assert [int(one.value) for one in shop.admin.list_scheduled("t")] == list(range(150))
    lines = shop.command(capfd, "scheduled", "list", "t", "--json").splitlines()
    assert [int(json.loads(line)["value"]) for line in lines] == list(range(150))
    assert (
        len(shop.command(capfd, "scheduled", "list", "t", "--json", "--max", "3").splitlines()) == 3
    )
