"""A record's identity through rewinds and redrives, and discarding or correcting dead letters."""

import asyncio
import os

import pytest
from msgspec import structs

from ringlog.client import Admin, BatchProducer, InvalidArgument, RejectRecord
from ringlog.idempotency import MemoryStore, SQLiteStore, idempotent
from ringlog.tools.cli import main
from tests.fixtures.clients import consumer_of, fill, make_topic


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as made:
        yield made


def reject(record):
    raise RejectRecord("odd" if int(record.value) % 2 else "even")


def work(broker, handler, group="g"):
    with consumer_of(broker.address, "t", group_id=group) as consumer:
        consumer.run(handler, until_end=True)


def received(broker):
    records = []
    work(broker, records.append)
    return records


def fail_again(broker, admin):
    admin.reset_group("g", "t", "earliest", force=True)
    work(broker, reject)


@pytest.mark.parametrize("times", ["CreateTime", "LogAppendTime"])
def test_a_redrive_sends_each_record_once_after_rewinds_and_redrives(broker, admin, times):
    make_topic(broker.address, "t", 100)
    admin.alter_topic("t", {"message.timestamp.type": times})
    work(broker, reject)
    admin.redrive("t", "g")
    work(broker, reject)
    fail_again(broker, admin)
    for dry_run in (True, False):
        result = admin.redrive("t", "g", dry_run=dry_run)
        assert (result.redriven, result.duplicates) == (100, 100)
    assert [one.origin for one in received(broker)] == [("t", 0, n) for n in range(100)]
    assert admin.count_dead_letters("t", "g", pending=True) == 0


def test_an_interrupted_redrive_leaves_no_duplicate_behind(broker, admin):
    make_topic(broker.address, "t", 100)
    work(broker, reject)
    fail_again(broker, admin)
    with pytest.raises(ZeroDivisionError):
        admin.redrive("t", "g", match=lambda letter: 1 / (letter.offset - 70))
    admin.redrive("t", "g")
    assert [int(one.value) for one in received(broker)] == list(range(100))


def test_another_record_in_the_same_place_of_a_recreated_topic_is_sent_too(broker, admin):
    for value in ("1", "2"):
        make_topic(broker.address, "t")
        with BatchProducer(broker.address) as producer:
            producer.send("t", value, timestamp_ms=1 << 40)
        work(broker, reject)
        admin.delete_topic("t")
    make_topic(broker.address, "t")
    assert admin.redrive("t", "g").redriven == 2


def test_another_group_skips_the_copies_of_what_it_has_processed(broker, admin):
    booked = []
    book = idempotent(MemoryStore(), name="book")(lambda record: booked.append(record.value))
    make_topic(broker.address, "t", 2)
    work(broker, reject)
    admin.redrive("t", "g", only_this_group=False)
    copy, _ = received(broker)
    with BatchProducer(broker.address) as producer:
        producer.send("t", "follow-up", headers=copy.headers)
    work(broker, book, group="audit")
    assert booked == [b"0", b"1", b"follow-up"]


def test_the_key_that_an_earlier_release_stored_for_a_copy_stays_valid(broker, admin, tmp_path):
    async def book_async(record):
        booked.append(record.value)

    booked = []
    make_topic(broker.address, "t", 2)
    work(broker, reject)
    admin.redrive("t", "g")
    first, second = received(broker)
    with SQLiteStore(tmp_path / "ids") as store:
        book = idempotent(store, name="book")(lambda record: booked.append(record.value))
        for record in (structs.replace(first, headers=()), first, second, second):
            book(record)
        asyncio.run(idempotent(store, name="book")(book_async)(first))
    assert booked == [b"0", b"1"]


def test_a_new_record_with_a_copys_headers_is_not_skipped_with_append_times(broker, admin):
    booked = []
    make_topic(broker.address, "t", 1)
    admin.alter_topic("t", {"message.timestamp.type": "LogAppendTime"})
    work(broker, reject)
    admin.redrive("t", "g")
    (copy,) = received(broker)
    with BatchProducer(broker.address) as producer:
        producer.send("t", "follow-up", headers=copy.headers)
    work(broker, idempotent(MemoryStore(), name="book")(lambda one: booked.append(one.value)), "h")
    assert booked[-1] == b"follow-up"


def test_commands_discard_and_correct(broker, admin, capfd):
    def dlq(action, *options):
        return main(["dlq", action, "t", "g", *options, "-b", broker.address])

    make_topic(broker.address, "t", 6)
    work(broker, reject)
    fail_again(broker, admin)
    assert dlq("discard", "--dry-run") == 0
    assert dlq("discard", "--match", "odd", "--yes") == 0
    assert "discarded 6 dead letters" in capfd.readouterr().err
    assert dlq("resend", "--record", "t-0@2", "--value", "right") == 0
    assert dlq("resend", "--record", "t-0@2", "--value", "again") == 2
    assert dlq("resend", "--record", "other-0@4", "--value", "wrong") == 2
    assert dlq("redrive", "--record", "0@4") == 0
    assert dlq("redrive") == 0
    got = [(one.origin.offset, one.value) for one in received(broker)]
    assert got == [(2, b"right"), (4, b"4"), (0, b"0")]


@pytest.mark.parametrize("action", ["purge", "discard"])
def test_a_command_keeps_what_arrives_while_it_asks(broker, admin, monkeypatch, action):
    def answer_slowly(_question):
        fill(broker.address, "t", 2)
        work(broker, reject)
        return True

    make_topic(broker.address, "t", 3)
    work(broker, reject)
    monkeypatch.setattr("ringlog.tools.cli.dlq.is_confirmed", answer_slowly)
    assert main(["dlq", action, "t", "g", "-b", broker.address]) == 0
    assert [one.offset for one in admin.list_dead_letters("t", "g", pending=True)] == [3, 4]


def test_a_value_that_the_topic_refuses_leaves_the_dead_letter_pending(broker, admin):
    make_topic(broker.address, "t", 1)
    work(broker, reject)
    admin.alter_topic("t", {"max.message.bytes": "1024"})
    with pytest.raises(InvalidArgument, match=r"max\.message\.bytes"):
        admin.resend_dead_letter("t", "g", 0, 0, os.urandom(5000))
    assert admin.describe_dead_letters("t", "g").pending == 1


def test_a_corrected_record_is_sent_once_with_its_latest_value_after_a_rewind(broker, admin):
    make_topic(broker.address, "t", 1)
    work(broker, reject)
    for offset, value in enumerate(["11", "12"]):
        admin.resend_dead_letter("t", "g", 0, offset, value, only_this_group=False)
        work(broker, reject)
    for _ in range(2):
        fail_again(broker, admin)
        admin.redrive("t", "g", only_this_group=False)
        assert [(one.origin.offset, one.value) for one in received(broker)] == [(0, b"12")]
