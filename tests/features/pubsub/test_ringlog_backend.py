"""The conformance suite on a ringlog broker, and what is specific to that backend."""

import asyncio
import functools
import json
import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.pubsub import (
    Publisher,
    SubscriptionBusy,
    dead_letter_topic,
    get_async_pubsub,
    get_pubsub,
)
from ringlog.testing import LocalBroker
from tests.features.pubsub.conformance import (
    Conformance,
    Job,
    assert_drained,
    crashed,
    poll,
    receive,
    send,
    take,
)
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with LocalBroker(directory=tmp_path_factory.mktemp("broker")) as broker:
        yield broker


@pytest.fixture
def admin(server):
    with Admin(server.address) as client:
        yield client


def logged(caplog, pattern):
    return re.search(pattern, caplog.text)


class TestRinglog(Conformance):
    extra_crashes = 0

    @pytest.fixture
    def config(self, server):
        return {"ringlog_bootstrap_servers": server.address}

    @pytest.fixture
    def outage(self, server):
        return functools.partial(crashed, server)

    @pytest.fixture
    def server_pid(self, server):
        (process,) = server._select(None)
        return process.pid

    @pytest.fixture
    def wrong_login(self, tmp_path):
        with SecuredBroker(tmp_path) as broker:
            yield {"ringlog_bootstrap_servers": broker.address}

    @pytest.mark.long  # the broker waits for two sessions to expire
    def test_message_that_crashes_its_workers_is_dead_lettered(self, pubsub, settings, topic):
        super().test_message_that_crashes_its_workers_is_dead_lettered(pubsub, settings, topic)

    def test_native_names_and_client_ids(self, pubsub, admin, name, topic):
        pubsub.create_consumer(topic, "billing", Job)
        assert pubsub.map_topic(topic) == f"tg.q1.flow.{name}"
        group = admin.describe_group(f"tg.q1.flow.{name}..billing")
        assert group.settings["group_mode"] == "shared"
        assert [member.client_id for member in group.members] == [group.group_id]

    def test_retention_follows_the_topic_class(self, pubsub, admin, name):
        for cls, retention_ms in (("flow", 604_800_000), ("request", 300_000)):
            pubsub.create_topic(f"{cls}:tg:{name}")
            config = admin.describe_topic(f"tg.{cls}.{name}").config
            assert int(config["retention.ms"]) == retention_ms

    def test_trustgraph_configuration_is_kept_for_ever(self, pubsub, admin, name):
        admin.create_topic(f"tg.q2.config.{name}-old")
        admin.create_topic(f"tg.q2.config.{name}-chosen", config={"retention.ms": 1000})
        for suffix, retention_ms in (("new", -1), ("old", -1), ("chosen", 1000)):
            pubsub.create_producer(f"q2/tg/config/{name}-{suffix}", Job)
            config = admin.describe_topic(f"tg.q2.config.{name}-{suffix}").config
            assert int(config["retention.ms"]) == retention_ms

    def test_longest_names_are_accepted(self, pubsub, name):
        topic, subscription = f"q1/tg/flow/{name}{'é' * 500}", "s" * 500
        dead = pubsub.create_consumer(dead_letter_topic(topic, subscription), subscription, bytes)
        consumer = pubsub.create_consumer(topic, subscription, Job)
        pubsub.create_producer(topic, bytes).send(b"not JSON")
        assert_drained(pubsub, topic, consumer)
        assert receive(dead).value() == b"not JSON"

    def test_dead_letters_can_be_listed_and_redriven(self, pubsub, admin, topic):
        consumer = pubsub.create_consumer(topic, "billing", Job, max_attempts=1)
        send(pubsub, topic, 1)
        consumer.negative_acknowledge(receive(consumer), "no stock")
        native = pubsub.map_topic(topic)
        (letter,) = until(lambda: admin.list_dead_letters(native, f"{native}..billing"))
        assert json.loads(letter.record.value) == {"number": 1}
        assert "no stock" in letter.reason
        admin.redrive(native, f"{native}..billing")
        assert take(consumer) == [1]

    def test_tombstone_from_another_client_does_not_block(self, pubsub, server, topic):
        consumer = pubsub.create_consumer(topic, "billing", Job)
        with BatchProducer(server.address) as producer:
            producer.send(pubsub.map_topic(topic), None, headers={"a": None, "b": b"\xff"})
        assert_drained(pubsub, topic, consumer)

    def test_q2_ack_is_stored_on_return_and_acks_nothing_else(self, pubsub, admin, name):
        topic = f"q2/tg/flow/{name}"
        consumer = pubsub.create_consumer(topic, "billing", Job)
        send(pubsub, topic, 1, 2)
        first, _ = receive(consumer), receive(consumer)
        consumer.acknowledge(first)
        (progress,) = admin.describe_group(f"tg.q2.flow.{name}..billing").partitions
        assert progress.committed == 1

    def test_consumer_that_stalls_keeps_only_the_message_it_has(self, pubsub, topic):
        stalled = pubsub.create_consumer(topic, "workers", Job)
        send(pubsub, topic, *range(300))
        for _ in range(100):  # quick work makes it lease and decode many messages ahead
            stalled.acknowledge(receive(stalled))
        held = receive(stalled)
        other = pubsub.create_consumer(topic, "workers", Job)
        rest = [receive(other) for _ in range(199)]
        assert {one.attempt for one in rest} == {1}
        assert sorted(one.value().number for one in [held, *rest]) == list(range(100, 300))

    @pytest.mark.parametrize("kind", ["shared", "failover"])
    def test_only_a_received_message_times_out(self, pubsub, topic, kind):
        limits = {"ack_timeout_ms": 1000, "max_attempts": 1, "prefetch": 10}
        consumer = pubsub.create_consumer(topic, "w", Job, "latest", kind, **limits)
        letters = pubsub.create_consumer(dead_letter_topic(topic, "w"), "audit", Job, "earliest")
        send(pubsub, topic, 1, 2, 3)
        assert receive(consumer).value() == Job(1)
        assert receive(letters).value() == Job(1)
        assert take(consumer, 2) == [2, 3]

    def test_nacked_message_does_not_wait_for_the_prefetched_ones(self, pubsub, topic):
        send(pubsub, topic, *range(200))
        consumer = pubsub.create_consumer(topic, "w", Job, "earliest", "failover")
        consumer.negative_acknowledge(receive(consumer))
        while (message := receive(consumer)).attempt == 1:
            assert message.value() != Job(199)
            threading.Event().wait(0.05)  # the work
            consumer.acknowledge(message)
        assert message.value() == Job(0)

    def test_subscription_type_changes_only_while_it_has_no_consumer(self, pubsub, topic):
        with pubsub.create_consumer(topic, "billing", Job), pytest.raises(SubscriptionBusy):
            pubsub.create_consumer(topic, "billing", Job, consumer_type="failover")
        send(pubsub, topic, 1)
        consumer = pubsub.create_consumer(topic, "billing", Job, "latest", "failover", prefetch=5)
        assert take(consumer) == [1]

    def test_refused_consumer_does_not_change_the_subscription(self, pubsub, admin, topic):
        join = functools.partial(pubsub.create_consumer, topic, "only", Job, "latest", "exclusive")
        group_id = f"{pubsub.map_topic(topic)}..only"
        with join(max_attempts=5):
            with pytest.raises(SubscriptionBusy):
                join(max_attempts=1)
            assert int(admin.describe_group(group_id).settings["max_attempts"]) == 5
        join(max_attempts=1)
        assert int(admin.describe_group(group_id).settings["max_attempts"]) == 1

    def test_unsubscribe_spares_other_consumers(self, pubsub, topic):
        leaving, staying = (pubsub.create_consumer(topic, "billing", Job) for _ in range(2))
        send(pubsub, topic, 1)
        with pytest.raises(SubscriptionBusy):
            leaving.unsubscribe()
        assert take(staying) == [1]

    @pytest.mark.parametrize("cls", ["flow", "notify"])
    def test_open_clients_survive_deletion_of_their_topic(self, pubsub, settings, name, cls):
        topic = f"{cls}:tg:{name}"
        consumer = pubsub.create_consumer(topic, "billing", Job)
        producer = pubsub.create_producer(topic, Job)
        producer.send(Job(1))
        assert take(consumer) == [1]
        with get_pubsub(**settings) as other:
            other.delete_topic(topic)
        assert poll(consumer, 100) is None
        assert not pubsub.topic_exists(topic)
        producer.send(Job(2))
        assert take(consumer) == [2]

    def test_asyncio_keeps_a_chunked_message_in_order(self, settings, topic):
        bodies = [b"before", bytes(12 << 20), b"after"]

        async def main():
            async with get_async_pubsub(**settings) as pubsub, asyncio.timeout(60):
                consumer = await pubsub.subscribe(topic, bytes)
                producer = await pubsub.create_producer(topic, bytes, chunking_enabled=True)
                await asyncio.gather(*map(producer.send, bodies))
                return [len((await consumer.receive()).value()) for _ in bodies]

        assert asyncio.run(main()) == list(map(len, bodies))

    @pytest.mark.parametrize("start", ["send()", "multiprocessing.Process(target=send).start()"])
    def test_q0_messages_are_sent_if_the_program_ends_without_close(self, server, name, start):
        program = f"""
import multiprocessing
from ringlog.pubsub import get_pubsub
def send():
    pubsub = get_pubsub(ringlog_bootstrap_servers={server.address!r})
    producer = pubsub.create_producer("q0/tg/metrics/{name}", bytes)
    for _ in range(200):
        producer.send(b"x")
multiprocessing.set_start_method("fork")
{start}
"""
        subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
        assert len(server.records(f"tg.q0.metrics.{name}")) == 200

    def test_message_whose_chunks_expired_holds_up_no_other(self, pubsub, admin, topic):
        producer = pubsub.create_producer(topic, bytes, chunking_enabled=True)
        producer.send(bytes(11 << 20))
        producer.send(b"next")
        admin.delete_records(f"{pubsub.map_topic(topic)}..chunks", 0, 3)
        assert receive(pubsub.create_consumer(topic, "w", bytes, "earliest")).value() == b"next"

    @pytest.mark.parametrize("by_broker", [False, True])
    def test_chunked_dead_letter_outlives_the_chunks(self, pubsub, admin, topic, by_broker):
        native, body = pubsub.map_topic(topic), os.urandom(11 << 20)
        limits = {"max_attempts": 2, "ack_timeout_ms": 1000} if by_broker else {"max_attempts": 1}
        consumer = pubsub.create_consumer(topic, "w", bytes, retry_backoff_ms=0, **limits)
        letters = pubsub.create_consumer(dead_letter_topic(topic, "w"), "audit", bytes, "earliest")
        pubsub.create_producer(topic, bytes, chunking_enabled=True).send(body)
        consumer.negative_acknowledge(receive(consumer))
        if by_broker:
            assert receive(consumer).attempt == 2
        receive(letters)
        admin.delete_records(f"{native}..chunks", 0, 3)
        admin.redrive(native, f"{native}..w")
        whole = receive(consumer).value() == body
        assert whole
        assert admin.describe_topic(f"{native}..dead-chunks").config["retention.ms"] == "-1"

    def test_chunks_are_kept_as_long_as_their_topic(self, pubsub, admin, name):
        topic = f"q2/tg/config/{name}"
        pubsub.create_producer(topic, bytes, chunking_enabled=True).send(bytes(11 << 20))
        chunks = admin.describe_topic(f"{pubsub.map_topic(topic)}..chunks")
        assert chunks.config["retention.ms"] == "-1"

    def test_subscriber_loses_nothing_while_chunks_cannot_be_read(self, pubsub, topic, monkeypatch):
        consumer = pubsub.subscribe(topic, bytes, max_attempts=1)
        producer = pubsub.create_producer(topic, bytes, chunking_enabled=True)
        producer.send(bytes(11 << 20))
        producer.send(b"next")
        failures, open_chunks = [ConnectionError("no leader")] * 3, pubsub.backend.open_chunks

        def open_after_failures(store):
            if failures:
                raise failures.pop()
            return open_chunks(store)

        monkeypatch.setattr(pubsub.backend, "open_chunks", open_after_failures)
        messages = [receive(consumer) for _ in range(2)]
        assert [(len(one.value()), one.attempt) for one in messages] == [(11 << 20, 1), (4, 1)]

    def test_oversized_message_is_refused(self, pubsub, topic):
        producer = pubsub.create_producer(topic, bytes)
        with pytest.raises(ValueError, match=r"max\.message\.bytes"):
            producer.send(bytes(11 << 20))

    def test_sends_during_an_outage(self, pubsub, name, topic, outage):
        impatient = pubsub.create_producer(topic, Job, send_timeout=0.1)
        best_effort = pubsub.create_producer(f"q0/tg/metrics/{name}", Job)

        def is_connected():
            try:
                impatient.send(Job(0))
            except TimeoutError:  # even a healthy broker can need longer
                return False
            return True

        until(is_connected)
        best_effort.send(Job(0))

        async def publish():
            async with Publisher(pubsub, topic, Job, drain_timeout=0.1) as publisher:
                await publisher.send(None, Job(3))

        with outage():
            best_effort.send(Job(1))
            for number in (1, 2):
                with pytest.raises(TimeoutError, match="may have been stored"):
                    impatient.send(Job(number))
            with pytest.raises(RuntimeError, match="did not confirm 1 message"):
                asyncio.run(publish())

    @pytest.mark.long
    def test_outage_longer_than_the_client_timeouts(self, pubsub, name, outage, caplog):
        topic = f"q2/tg/flow/{name}"
        consumer = pubsub.create_consumer(topic, "only", Job, consumer_type="exclusive")
        listener = pubsub.create_consumer(topic, "listener", Job, temporary=True)
        producer = pubsub.create_producer(topic, Job)
        producer.send(Job(1))
        held = receive(consumer)
        with ThreadPoolExecutor() as threads, outage():
            calls = [
                threads.submit(producer.send, Job(2)),
                threads.submit(consumer.acknowledge, held),
            ]
            heard = threads.submit(lambda: [listener.receive(None).value() for _ in range(2)])
            for client in ("producer for", "consumer of"):
                pattern = rf"{client} \S+ is reconnecting"
                until(functools.partial(logged, caplog, pattern), pattern, timeout_s=120)
        assert [call.result() for call in calls] == [None, None]
        assert heard.result() == [Job(1), Job(2)]
        assert take(consumer) == [2]
        assert_drained(pubsub, topic, consumer)

    def test_killed_owner_of_a_response_queue_leaves_nothing(self, server, admin, name):
        program = (
            "import os, sys; from ringlog.pubsub import get_pubsub\n"
            "pubsub = get_pubsub(ringlog_bootstrap_servers=sys.argv[1])\n"
            "pubsub.create_consumer(sys.argv[2], 'client', bytes)\n"
            "os._exit(0)"
        )
        command = [sys.executable, "-c", program, server.address, f"response:tg:{name}"]
        subprocess.run(command, check=True)
        assert [topic for topic in admin.list_topics() if name in topic] == [f"tg.response.{name}"]
        assert not [group for group in admin.list_groups() if name in group.group_id]
