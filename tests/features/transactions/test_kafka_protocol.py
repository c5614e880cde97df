"""Kafka's transactions, with confluent-kafka and with single requests."""

import threading
from copy import copy

import confluent_kafka as ck
import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import groups
from ringlog.broker.kafka.messages import transactions as txn
from ringlog.broker.transactions import coordinator
from ringlog.broker.transactions.leaders import Leaders
from ringlog.client import Consumer
from ringlog.client.errors import Busy
from tests.features.kafka.clients import consume, consumer_of
from tests.features.kafka.members import ClassicMember
from tests.features.kafka.wire import KafkaBroker
from tests.features.transactions.raw import WireProducer
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def broker(tmp_path):
    with KafkaBroker(tmp_path) as running:
        running.create_topic("t")
        yield running


def offset_of(wire, stable):
    asked = [
        groups.OffsetFetchRequestGroup("g", topics=[groups.OffsetFetchRequestTopics("t", [0])])
    ]
    request = groups.OffsetFetchRequest(groups=asked, require_stable=stable)
    row = wire.ask(request, groups.OffsetFetchResponse).groups[0].topics[0].partitions[0]
    return row.error_code, row.committed_offset


def test_confluent_kafka_commits_and_aborts(broker):
    producer = ck.Producer({"bootstrap.servers": broker.kafka, "transactional.id": "id"})
    producer.list_topics("t", WAIT_TIMEOUT_S)
    producer.init_transactions(WAIT_TIMEOUT_S)
    for value in (b"first", b"aborted", b"last"):
        producer.begin_transaction()
        producer.produce("t", value)
        producer.flush(WAIT_TIMEOUT_S)
        end = producer.abort_transaction if value == b"aborted" else producer.commit_transaction
        end(WAIT_TIMEOUT_S)
    assert len(consume(broker.kafka, 3, **{"isolation.level": "read_uncommitted"})) == 3
    with consumer_of(broker.kafka, **{"enable.partition.eof": True}) as consumer:
        consumer.assign([ck.TopicPartition("t", 0, 0)])
        assert [one.value() for one in consumer.consume(2, WAIT_TIMEOUT_S)] == [b"first", b"last"]
        until(lambda: (end := consumer.poll(0.1)) is not None and end.offset() == 6)
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert [record.value for record in consumer.replay("t")] == [b"first", b"last"]


def test_a_partition_must_be_added_and_a_decision_stands(broker):
    with broker.wire() as wire:
        producer = WireProducer(wire)
        assert producer.send() == Code.INVALID_TXN_STATE
        assert producer.add("t", "absent") == [Code.OPERATION_NOT_ATTEMPTED, 3]
        assert (producer.add("t"), producer.send()) == ([0], 0)
        row = producer.describe()
        assert (row.transaction_state, row.topics) == ("Ongoing", [txn.TopicData("t", [0])])
        assert producer.describe("absent").error_code == Code.TRANSACTIONAL_ID_NOT_FOUND
        for states, count in ((["Ongoing"], 1), (["Empty"], 0), ([], 1)):
            listed = wire.ask(txn.ListTransactionsRequest(states), txn.ListTransactionsResponse)
            assert len(listed.transaction_states) == count
        fetched = wire.fetch()
        assert (fetched.high_watermark, fetched.last_stable_offset) == (1, 0)
        assert [producer.end(one) for one in (True, True, False)] == [0, 0, Code.INVALID_TXN_STATE]
        until(lambda: producer.describe().transaction_state == "CompleteCommit")
        assert producer.send() == Code.INVALID_TXN_STATE


def test_a_producer_recovers_from_a_timeout_but_not_from_a_takeover(broker):
    with broker.wire() as wire:
        producer = WireProducer(wire, timeout_ms=1)
        producer.add("t")
        until(lambda: producer.describe().transaction_state == "CompleteAbort")
        codes = producer.end(True), producer.end(True, version=1), producer.init()
        assert codes == (Code.PRODUCER_FENCED, Code.INVALID_PRODUCER_EPOCH, 0)
        WireProducer(wire)
        assert producer.init() == Code.PRODUCER_FENCED


def test_offsets_are_unstable_until_the_marker(broker):
    with broker.wire() as wire:
        producer, member = WireProducer(wire), ClassicMember(wire)
        member.join()
        member.sync()
        assert producer.send_offset(9, member.generation + 1, member.id) == Code.ILLEGAL_GENERATION
        for offset, commit, expected in ((5, True, 5), (7, False, 5), (2, True, 2)):
            before = offset_of(wire, stable=False)
            assert producer.send_offset(offset, member.generation, member.id) == 0
            assert offset_of(wire, stable=True) == (Code.UNSTABLE_OFFSET_COMMIT, -1)
            assert offset_of(wire, stable=False) == before
            assert producer.end(commit) == 0
            until(lambda: producer.describe().transaction_state.startswith("Complete"))
            assert offset_of(wire, stable=True) == (0, expected)


def test_offsets_can_be_read_back_right_after_the_commit(broker, monkeypatch):
    write_marker = Leaders.write_marker

    async def as_with_a_slow_disk(leaders, request):
        await leaders._calls.sleep(200)
        await write_marker(leaders, request)

    monkeypatch.setattr(Leaders, "write_marker", as_with_a_slow_disk)
    monkeypatch.setattr(coordinator, "FINISH_WAIT_MS", int(WAIT_TIMEOUT_S * 1000))
    with broker.wire() as wire:
        producer = WireProducer(wire)
        assert (producer.add("t"), producer.send(), producer.send_offset(1)) == ([0], 0, 0)
        assert producer.end(True) == 0
        assert offset_of(wire, stable=False) == (0, 1)


@pytest.mark.parametrize("commit", [True, False])
def test_a_delayed_end_does_not_end_the_next_transaction(broker, commit):
    with broker.wire() as old:
        producer = WireProducer(old)
        producer.add("t")
        delayed = txn.EndTxnRequest("id", *producer.producer, commit)
        with broker.wire() as producer.wire:
            assert producer.end(commit) == 0
            until(lambda: producer.add("t") == [0])
            assert old.ask(delayed, txn.EndTxnResponse).error_code == Code.NOT_COORDINATOR
            assert old.is_closed_by_broker()
            assert producer.describe().transaction_state == "Ongoing"
            assert producer.end(not commit) == 0


def test_delayed_offsets_do_not_join_the_next_transaction(broker):
    with broker.wire() as old:
        producer = WireProducer(old)
        delayed = copy(producer)
        with broker.wire() as producer.wire:
            assert (producer.send_offset(9), producer.end(False)) == (0, 0)
            until(lambda: producer.send_offset(2) == 0)
            assert delayed.send_offset(9) == Code.NOT_COORDINATOR
            assert old.is_closed_by_broker()
            assert producer.end(True) == 0
            until(lambda: offset_of(producer.wire, stable=True) == (0, 2))


def test_a_transaction_that_never_opened_can_be_aborted_but_a_commit_cannot(broker):
    with broker.wire() as wire:
        producer = WireProducer(wire)
        assert (producer.add("t"), producer.add("absent"), producer.end(True)) == ([0], [3], 0)
        assert producer.end(False) == Code.INVALID_TXN_STATE
        assert (producer.add("absent"), producer.end(False)) == ([3], 0)
        until(lambda: producer.describe().transaction_state == "CompleteCommit")


def test_confluent_kafka_aborts_while_the_last_commit_waits_for_a_marker(broker, monkeypatch):
    write_marker = Leaders.write_marker
    add = coordinator.TransactionCoordinator.add
    is_reachable = threading.Event()
    is_adding = threading.Event()

    async def delayed(leaders, request):
        if not is_reachable.is_set():
            raise Busy("the marker is late")
        await write_marker(leaders, request)

    def noted(*arguments, **options):
        is_adding.set()
        return add(*arguments, **options)

    monkeypatch.setattr(Leaders, "write_marker", delayed)
    producer = ck.Producer({"bootstrap.servers": broker.kafka, "transactional.id": "id"})
    producer.init_transactions(WAIT_TIMEOUT_S)
    producer.begin_transaction()
    producer.produce("t", b"first")
    producer.commit_transaction(WAIT_TIMEOUT_S)

    monkeypatch.setattr(coordinator.TransactionCoordinator, "add", noted)
    producer.begin_transaction()
    producer.produce("t", b"aborted")
    assert is_adding.wait(WAIT_TIMEOUT_S)
    # librdkafka aborts only once the partition has been added, which needs the marker.
    threading.Timer(1, is_reachable.set).start()
    producer.abort_transaction(WAIT_TIMEOUT_S)

    producer.begin_transaction()
    producer.produce("t", b"last")
    producer.commit_transaction(WAIT_TIMEOUT_S)
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert [record.value for record in consumer.replay("t")] == [b"first", b"last"]
