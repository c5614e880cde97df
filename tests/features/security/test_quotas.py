"""Byte rates and connection limits, on both protocols.

Only lower bounds on time are asserted, so a slow machine cannot fail these tests.
"""

import json
import os
import time

import confluent_kafka
import pytest

from ringlog.broker.kafka.messages import core
from ringlog.client import BatchProducer, Consumer, LimitExceeded, NoBrokerReachable, QuotaExceeded
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import Quota
from ringlog.tools.cli import main
from tests.features.kafka.secured import SecuredKafkaBroker
from tests.features.kafka.wire import batch, fetch_request, produce_request
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.clients import read
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import records_in

RATE = 100_000
LARGE = encode_batch([bytes(900_000)], timestamps=0)
"""At a rate of 1,000 bytes a second, this puts its user in debt for 15 minutes."""


@pytest.fixture
def broker(tmp_path):
    with SecuredKafkaBroker(tmp_path, max_request_bytes=64 << 20, **kafka_tls(tmp_path)) as running:
        running.create_topic("t")
        running.ann = running.add_kafka_user("ann", topic="*", group="*")
        yield running


def limit(broker, **limits):
    with broker.admin() as admin:
        admin.alter_user("ann", quota=Quota(**limits))


def end_offset(broker):
    with broker.client_as(broker.admin_key) as wire:
        return wire.list_offset("t", m.LATEST)


def numbered(count):
    """Return values of 10,000 bytes that do not compress."""
    return [b"%04d" % number + os.urandom(9_996) for number in range(count)]


def test_producer_is_slowed_to_its_rate_and_loses_nothing(broker):
    limit(broker, bytes_in_per_second=RATE)
    began_s = time.monotonic()
    with BatchProducer(broker.address, credentials=broker.ann) as producer:
        offsets = [producer.send("t", value).result(60).offset for value in numbered(20)]
    assert time.monotonic() - began_s > 0.85  # one second is saved up, and the last batch is owed
    assert offsets == list(range(20))


def test_producer_retries_rejected_requests_in_order(broker):
    limit(broker, bytes_in_per_second=1000)
    values = numbered(30)
    with broker.client_as(broker.ann) as wire:
        wire.produce("t", LARGE)
    with BatchProducer(broker.address, credentials=broker.ann, request_timeout_ms=400) as producer:
        deliveries = [producer.send("t", value) for value in values]
        with pytest.raises(TimeoutError):
            deliveries[0].result(1)
        limit(broker)
        assert [one.result(60).offset for one in deliveries] == list(range(1, 31))
    assert end_offset(broker) == 31


def test_consumer_is_slowed_to_its_rate(broker):
    values = numbered(30)
    with broker.client_as(broker.ann) as wire:
        for value in values:
            wire.produce("t", encode_batch([value], timestamps=0))
    limit(broker, bytes_out_per_second=RATE)
    began_s = time.monotonic()
    settings = {"credentials": broker.ann, "group_id": "g", "auto_offset_reset": "earliest"}
    with Consumer("t", bootstrap_servers=broker.address, **settings) as consumer:
        assert [record.value for record in read(consumer, 30)] == values
    assert time.monotonic() - began_s > 0.9


def test_request_that_would_wait_too_long_stores_nothing_and_names_the_command(broker):
    limit(broker, bytes_in_per_second=1000)
    with broker.client_as(broker.ann) as wire:
        wire.produce("t", LARGE)
        with pytest.raises(QuotaExceeded, match="ringlog quota set ann --bytes-in"):
            wire.produce("t", LARGE, timeout_ms=200)
    assert end_offset(broker) == 1


def test_user_over_its_quota_starves_neither_others_nor_its_own_other_requests(broker):
    limit(broker, bytes_in_per_second=1000, bytes_out_per_second=1000)
    bob = broker.add_user("bob", topic="t")
    request = m.ProduceRequest(m.ACKS_ALL, 60_000, [m.ProducePartition("t", b"", 0)])
    with broker.client_as(broker.ann) as greedy, broker.client_as(bob) as other:
        greedy.produce("t", LARGE)
        assert greedy.fetch("t", 0)[1]
        for _ in range(80):  # more than max_request_bytes
            greedy.send(m.ApiKey.PRODUCE, request, [LARGE])
            assert greedy.list_offset("t", m.LATEST) == 1
        assert greedy.fetch("t", 0)[1] == b""
        assert [other.produce("t", LARGE) for _ in range(3)] == [1, 2, 3]
        assert records_in(other.fetch("t", 3)[1])[0].offset == 3


def test_connections_over_the_quota_are_refused_until_one_closes(broker):
    def can_connect():
        with broker.client_as(broker.ann) as wire:
            try:
                return wire.list_offset("t", m.LATEST) == 0
            except LimitExceeded as error:
                causes.append(str(error))
                return False

    causes = []
    limit(broker, connections=2)
    with broker.client_as(broker.ann) as first:
        first.list_offset("t", m.LATEST)
        with broker.wire_as("ann"):
            assert not can_connect()
            assert "ringlog quota set ann --connections" in causes[0]
            with broker.admin(broker.ann) as admin, pytest.raises(NoBrokerReachable) as refused:
                admin.describe_broker(broker.address)
            assert refused.value.hint.endswith("ringlog quota set ann --connections N")
            assert end_offset(broker) == first.list_offset("t", m.LATEST) == 0
        until(can_connect)


def test_a_producer_that_waits_for_each_record_takes_one_connection_of_the_quota(broker):
    limit(broker, connections=2)
    with BatchProducer(broker.address, credentials=broker.ann) as producer:
        for _ in range(50):
            producer.send_and_wait("t", b"record", timeout=30)
        with broker.client_as(broker.ann) as wire:
            assert wire.list_offset("t", m.LATEST) == 50


def test_kafka_producer_waits_for_what_a_native_one_used_even_past_its_timeout(broker):
    limit(broker, bytes_in_per_second=RATE)
    began_s = time.monotonic()
    with broker.client_as(broker.ann) as native, broker.wire_as("ann") as wire:
        native.produce("t", encode_batch([bytes(2 * RATE)], timestamps=0))
        rows = produce_request(batch(bytes(RATE // 10))).topic_data
        for _ in range(3):
            wire.send(core.ProduceRequest(None, -1, 200, rows), 9)
        responses = [wire.receive(core.ProduceResponse, 9)[1] for _ in range(3)]
    assert time.monotonic() - began_s > 1.1
    results = [one.responses[0].partition_responses[0] for one in responses]
    assert [(one.error_code, one.base_offset) for one in results] == [(0, 1), (0, 2), (0, 3)]


def test_kafka_responses_tell_the_client_to_pause(broker):
    with broker.wire_as("ann") as wire:
        assert wire.ask(produce_request(batch()), core.ProduceResponse).throttle_time_ms == 0
        limit(broker, bytes_in_per_second=1000, bytes_out_per_second=1000)
        large = produce_request(batch(bytes(900_000)))
        assert wire.ask(large, core.ProduceResponse).throttle_time_ms == 1000
        assert wire.ask(fetch_request(offset=1), core.FetchResponse).throttle_time_ms == 1000
        held_back = wire.fetch()
        assert (held_back.error_code, bytes(held_back.records)) == (0, b"")


@pytest.mark.parametrize("acks", [0, -1])
def test_librdkafka_producer_is_slowed_and_keeps_its_order(broker, acks):
    limit(broker, bytes_in_per_second=RATE)
    values = numbered(20)
    settings = {"bootstrap.servers": broker.kafka, "acks": acks, "batch.num.messages": 1}
    producer = confluent_kafka.Producer(settings | broker.librdkafka("ann"))
    began_s = time.monotonic()
    for value in values:
        producer.produce("t", value)
    assert producer.flush(60) == 0
    until(lambda: end_offset(broker) == 20)
    assert time.monotonic() - began_s > 0.85
    with broker.client_as(broker.admin_key) as wire:
        assert [record.value for record in records_in(wire.fetch("t", 0)[1])] == values


def test_commands_set_and_list_quotas(broker, capsys):
    def run(*words, key=broker.admin_key):
        code = main(["quota", *words, "-b", broker.address, "--credentials", str(key)])
        return code, "".join(capsys.readouterr())

    assert run("set", "ann", "--bytes-in", "10MB/s", "--connections", "50")[0] == 0
    assert run("set", "ann", "--bytes-out", "1KiB", "--connections", "0")[0] == 0
    expected = {"bytes_in_per_second": 10_000_000, "bytes_out_per_second": 1024, "connections": 0}
    assert json.loads(run("list", "--json", key=broker.ann)[1]) == [{"user": "ann", **expected}]
    assert "unlimited" in run("list", "ann")[1]
    for words, key, cause in [
        (["ann", "--bytes-in", "0"], broker.ann, "may not alter"),
        (["nobody", "--bytes-in", "1"], broker.admin_key, "does not exist"),
        (["ann", "--bytes-in", "fast"], broker.admin_key, "10MB/s"),
        (["ann", "--bytes-in", "-1"], broker.admin_key, "range"),
        (["ann"], broker.admin_key, "give --bytes-in"),
    ]:
        code, output = run("set", *words, key=key)
        assert code != 0
        assert cause in output
    assert json.loads(run("list", "--json")[1]) == [{"user": "ann", **expected}]
