"""A consumer never takes the empty record of a chunked pub/sub message for its value."""

import pytest

from ringlog.client import Admin, BatchProducer, DeserializationFailed, Record
from ringlog.pubsub.chunks import CHUNKS_PROPERTY
from ringlog.testing import run_worker
from tests.fixtures.clients import consumer_of, make_topic

HEADERS = ((CHUNKS_PROPERTY, b"digest 0 1"),)


def fill(broker, count):
    """The record at offset 1 is chunked, and the others are really empty."""
    make_topic(broker.address, "t")
    with BatchProducer(broker.address, linger_ms=1_000) as producer:
        for offset in range(count):
            producer.send("t", b"", b"key", headers=HEADERS if offset == 1 else None)


@pytest.mark.parametrize("count", [3, 5_000])
@pytest.mark.parametrize("how", ["run", "batches", "typed", "text keys"])
def test_it_becomes_a_dead_letter_that_says_how_to_read_it(broker, count, how):
    fill(broker, count)
    got = []
    settings = {"group_id": "g", "deserialization_errors": "dead-letter"}
    if how == "typed":
        settings["value_type"] = str
    if how == "text keys":
        settings["key_deserializer"] = bytes.decode
    with consumer_of(broker.address, "t", **settings) as consumer:
        if how == "batches":
            consumer.run_batches(got.extend, until_end=True)
        else:
            consumer.run(got.append, until_end=True)
    assert [one.offset for one in got] == [0, *range(2, count)]
    with Admin(broker.address) as admin:
        (letter,) = admin.list_dead_letters("t", "g")
    assert "ringlog.pubsub" in letter.reason


@pytest.mark.parametrize("how", ["run", "iteration", "replay"])
def test_by_default_it_raises(broker, how):
    fill(broker, 3)
    settings = {"group_id": "g"} if how == "run" else {"auto_offset_reset": "earliest"}
    with consumer_of(broker.address, "t", **settings) as consumer:
        read = {
            "run": lambda: consumer.run(print, until_end=True),
            "iteration": lambda: list(consumer),
            "replay": lambda: list(consumer.replay("t")),
        }[how]
        with pytest.raises(DeserializationFailed, match=r"offset 1.*stored in chunks"):
            read()


@pytest.mark.parametrize("fields", [False, True])
def test_a_table_has_no_empty_row_for_it(broker, fields):
    fill(broker, 3)
    with consumer_of(broker.address) as consumer:
        with pytest.raises(DeserializationFailed, match=r"offset 1.*stored in chunks"):
            consumer.replay_arrow("t", fields=fields).read_all()
        assert consumer.replay_arrow("t", start={0: 2}).read_all().num_rows == 1


def test_a_worker_dead_letters_it():
    def store(document: bytes):
        got.append(document)

    got = []
    result = run_worker(store, [b"small", Record(value=b"", headers=HEADERS)])
    assert got == [b"small"]
    assert [one.offset for one in result.dead_letters] == [1]
