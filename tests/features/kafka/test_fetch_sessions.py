"""Incremental fetch sessions (KIP-227), on bare connections."""

import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import core
from tests.features.kafka.wire import FETCH_BY_ID, FETCH_BY_NAME, KafkaBroker, batch


class Reader:
    def __init__(self, wire, version=FETCH_BY_NAME):
        self.wire, self.id, self.epoch = wire, 0, 0
        self.version = version

    def ask(self, offsets, forget=(), topic="wide", epoch=-1, **fields):
        rows = [
            core.FetchPartition(n, epoch, at, partition_max_bytes=9999) for n, at in offsets.items()
        ]
        topic_id = self.wire.topic_id(topic)
        request = core.FetchRequest(
            **{"min_bytes": 1, "session_id": self.id, "session_epoch": self.epoch} | fields,
            topics=[core.FetchTopic(topic, topic_id, rows)] if rows else [],
            forgotten_topics_data=[core.ForgottenTopic(topic, topic_id, list(forget))],
        )
        response = self.wire.ask(request, core.FetchResponse, self.version)
        self.id, self.epoch = response.session_id, self.epoch + 1
        return response

    def fetch(self, offsets, **options):
        """Return the high watermark, and whether there are records, of each partition named."""
        response = self.ask(offsets, **options)
        assert response.error_code == 0
        rows = [row for one in response.responses for row in one.partitions]
        return {row.partition_index: (row.high_watermark, bool(row.records)) for row in rows}

    def produce(self, partition):
        assert self.wire.produce(batch(), topic="wide", partition=partition).error_code == 0


@pytest.fixture(params=[FETCH_BY_NAME, FETCH_BY_ID], ids=["by name", "by id"])
def reader(broker, request):
    broker.create_topic("wide", 3)
    with broker.wire() as wire:
        yield Reader(wire, request.param)


def test_only_new_and_changed_partitions_are_named(reader):
    reader.produce(0)
    assert reader.fetch({0: 1, 1: 0}) == {0: (1, False), 1: (0, False)}
    assert reader.id > 0
    assert reader.fetch({}) == {}
    reader.produce(1)
    assert reader.fetch({}) == {1: (1, True)}
    assert reader.fetch({}) == {1: (1, True)}, "the client has not moved on"
    assert reader.fetch({1: 1, 2: 0}, forget=[0]) == {2: (0, False)}
    reader.produce(0)
    assert reader.fetch({}) == {}
    assert reader.fetch({0: 1}) == {0: (2, True)}


def test_a_refused_seek_gets_no_records_from_the_old_offset(reader):
    reader.produce(0)
    reader.fetch({0: 1})
    reader.produce(0)
    (topic,) = reader.ask({0: 0}, epoch=0).responses
    (row,) = topic.partitions
    assert (row.error_code, bytes(row.records)) == (Code.FENCED_LEADER_EPOCH, b"")


def test_a_size_limit_starves_no_partition(reader):
    for number in range(3):
        reader.produce(number)
    answers = [reader.fetch(rows, max_bytes=1) for rows in ({0: 0, 1: 0, 2: 0}, {}, {})]
    assert [n for one in answers for n, (_, has_records) in one.items() if has_records] == [0, 1, 2]


@pytest.mark.parametrize(
    ("wrong", "code"),
    [
        ({"session_id": -5}, Code.FETCH_SESSION_ID_NOT_FOUND),
        ({"session_epoch": 9}, Code.INVALID_FETCH_SESSION_EPOCH),
    ],
)
def test_a_wrong_id_or_epoch_is_refused(reader, wrong, code):
    reader.fetch({0: 0})
    assert reader.ask({}, **wrong).error_code == code


def test_an_unknown_topic_is_reported_and_ends_the_session(reader):
    (topic,) = reader.ask({0: 0}, topic="missing").responses
    codes = {FETCH_BY_NAME: Code.UNKNOWN_TOPIC_OR_PARTITION, FETCH_BY_ID: Code.UNKNOWN_TOPIC_ID}
    assert topic.partitions[0].error_code == codes[reader.version]
    assert reader.ask({}).error_code == Code.FETCH_SESSION_ID_NOT_FOUND


def test_a_session_cannot_switch_between_names_and_ids(reader):
    reader.fetch({0: 0})
    reader.version = FETCH_BY_NAME if reader.version == FETCH_BY_ID else FETCH_BY_ID
    assert reader.ask({}).error_code == Code.FETCH_SESSION_TOPIC_ID_ERROR


def test_a_client_that_gets_no_session_is_still_served(tmp_path):
    with KafkaBroker(tmp_path, max_fetch_session_partitions=2) as broker, broker.wire() as wire:
        broker.create_topic("wide", 3)
        reader = Reader(wire)
        reader.produce(1)
        assert reader.fetch({0: 0, 1: 0}) == {0: (0, False), 1: (1, True)}
        assert reader.id == 0
