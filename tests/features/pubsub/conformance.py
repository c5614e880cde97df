"""The behaviour that every pub/sub backend must show, as a base class for its tests.

    class TestRedis(Conformance):
        lacks = frozenset({"failover"})

        @pytest.fixture
        def config(self, redis_server):
            return {"pubsub_backend": "redis", "redis_url": redis_server.url}

        @pytest.fixture
        def outage(self, redis_server):
            return redis_server.stopped  # a context manager that stops and restarts the server

The tests that need a server also use the fixtures `server_pid` and `wrong_login` (settings).
Each test uses new topic names, so all of them can share one server.
"""

import asyncio
import contextlib
import json
import os
import signal
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from ringlog.pubsub import (
    Closed,
    LoginRefused,
    SubscriptionBusy,
    dead_letter_topic,
    get_async_pubsub,
    get_pubsub,
)
from tests.fixtures.processes import run_program
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

CAPABILITIES = {
    "history": "A new subscription can start at messages that were sent before it existed.",
    "exclusive": "A second consumer of an exclusive subscription is refused.",
    "failover": "One consumer receives everything, and a standby takes over when it leaves.",
    "handover": "What a closed consumer did not ack goes to a consumer that is still connected.",
    "selective_ack": "An acked message is not redelivered, even if an earlier one is unacked.",
    "server": "The broker is another process, which can refuse a login or stop answering.",
    "lifecycle": "Topics can be created, looked up and deleted.",
    "restart": "Messages and subscriptions survive a restart of the broker.",
    "resume": "A temporary subscription gets the messages that were sent while it reconnected.",
}

FAST_RETRY = {"retry_backoff_ms": 10}

CRASH_ON_FIRST_JOB = """
import json, os, signal, sys
from ringlog.pubsub import get_pubsub
with get_pubsub(**json.loads(sys.argv[1])) as pubsub:
    consumer = pubsub.create_consumer(sys.argv[2], "workers", bytes, max_attempts=2)
    consumer.receive(None)
    os.kill(os.getpid(), signal.SIGKILL)
"""


@dataclass
class Job:
    number: int
    data: bytes | None = None


def needs(*capabilities):
    """Skip the test on backends that list one of these capabilities in `lacks`."""
    assert CAPABILITIES.keys() >= set(capabilities)

    def mark(test):
        test.needs = frozenset(capabilities)
        return test

    return mark


def receive(consumer):
    return consumer.receive(WAIT_TIMEOUT_S * 1000)


def take(consumer, count=1):
    """Receive and ack `count` messages, and return their numbers in ascending order."""
    numbers = []
    for _ in range(count):
        message = receive(consumer)
        consumer.acknowledge(message)
        numbers.append(message.value().number)
    return sorted(numbers)


def poll(consumer, timeout_millis=20):
    with contextlib.suppress(TimeoutError):
        return consumer.receive(timeout_millis)
    return None


def send(pubsub, topic, *numbers):
    with pubsub.create_producer(topic, Job) as producer:
        for number in numbers:
            producer.send(Job(number))


@contextlib.contextmanager
def crashed(broker):
    """Keep a `LocalBroker` down for the duration of a block."""
    broker.kill()
    try:
        yield
    finally:
        broker.restart()


@contextlib.contextmanager
def frozen(pid):
    """Keep a server from answering, with its connections open, for the duration of a block."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def assert_drained(pubsub, topic, consumer):
    """Check that nothing is waiting: the next message is one that is sent now."""
    send(pubsub, topic, -1)
    assert take(consumer) == [-1]
    assert poll(consumer) is None


class Conformance:
    lacks = frozenset()
    """The keys of `CAPABILITIES` that the backend does not have."""
    extra_crashes = 1
    """The workers beyond `max_attempts` that a message can crash before it is dead-lettered."""

    @pytest.fixture(autouse=True)
    def skip_unsupported(self, request):
        assert self.lacks <= CAPABILITIES.keys()
        if missing := self.lacks & getattr(request.function, "needs", frozenset()):
            pytest.skip(f"the backend lacks: {', '.join(sorted(missing))}")

    @pytest.fixture
    def settings(self, config, tmp_path):
        return {**config, "pubsub_state_dir": str(tmp_path / "state")}

    @pytest.fixture
    def pubsub(self, settings):
        with get_pubsub(**settings) as connection:
            yield connection

    @pytest.fixture
    def name(self):
        return f"t{uuid.uuid4().hex[:12]}"

    @pytest.fixture
    def topic(self, name):
        return f"q1/tg/flow/{name}"

    @pytest.mark.parametrize(
        "prefix", ["q0/tg/metrics/", "q1/tg/flow/", "q2/tg/config/", "flow:tg:", "request:tg:"]
    )
    def test_value_and_properties_arrive(self, pubsub, name, prefix):
        consumer = pubsub.create_consumer(prefix + name, "workers", Job)
        producer = pubsub.create_producer(prefix + name, Job)
        properties = {"id": "42", "user": "Zoë", "empty": ""}
        producer.send(Job(1, b"\xff\x00"), properties=properties)
        producer.flush()
        message = receive(consumer)
        assert message.value() == Job(1, b"\xff\x00")
        assert message.properties() == properties
        consumer.acknowledge(message)

    def test_receive_times_out(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        with pytest.raises(TimeoutError):
            consumer.receive(timeout_millis=50)

    def test_message_of_several_megabytes(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        job = Job(1, bytes(range(256)) * 20_000)
        pubsub.create_producer(topic, Job, chunking_enabled=True).send(job)
        assert receive(consumer).value() == job

    def test_chunked_message_survives_a_nack_and_becomes_a_dead_letter(self, pubsub, topic):
        dead = pubsub.create_consumer(dead_letter_topic(topic, "workers"), "audit", bytes)
        consumer = pubsub.create_consumer(topic, "workers", bytes, max_attempts=2, **FAST_RETRY)
        body = os.urandom(32 << 20)
        pubsub.create_producer(topic, bytes, chunking_enabled=True).send(body, {"id": "x"})
        for attempt in (1, 2):
            message = receive(consumer)
            whole = message.value() == body
            assert (whole, message.attempt, message.properties()) == (True, attempt, {"id": "x"})
            consumer.negative_acknowledge(message)
        whole = receive(dead).value() == body
        assert whole

    def test_message_above_the_chunking_limit_is_refused(self, pubsub, topic):
        with pytest.raises(ValueError, match="256,000,000"):
            pubsub.create_producer(topic, bytes, chunking_enabled=True).send(bytes(256_000_001))

    def test_properties_may_have_control_characters(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job, **FAST_RETRY)
        properties = {"title": "two\nlines\x00\x7f\x85\ufeff\uffff", "a\tb": "c", "id": "x"}
        pubsub.create_producer(topic, Job).send(Job(1), properties)
        consumer.negative_acknowledge(receive(consumer))
        assert receive(consumer).properties() == properties

    def test_retry_delay_doubles_and_holds_up_no_other_message(self, pubsub, topic):
        patient = pubsub.create_consumer(topic, "patient", Job, retry_backoff_ms=30_000)
        consumer = pubsub.create_consumer(topic, "workers", Job, retry_backoff_ms=100)
        send(pubsub, topic, 1)
        message = receive(consumer)
        for delay_s in (0.1, 0.2):
            nacked_at = time.monotonic()
            consumer.negative_acknowledge(message)
            message = receive(consumer)
            assert time.monotonic() - nacked_at > 0.75 * delay_s  # ringlog adds jitter
        patient.negative_acknowledge(receive(patient))
        assert_drained(pubsub, topic, patient)

    def test_only_the_first_answer_to_a_message_counts(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job, **FAST_RETRY)
        send(pubsub, topic, 1)
        message = receive(consumer)
        consumer.acknowledge(message)
        consumer.negative_acknowledge(message)
        assert_drained(pubsub, topic, consumer)
        assert not consumer._unacked

    def test_unanswered_message_returns_after_the_ack_timeout(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job, ack_timeout_ms=200, **FAST_RETRY)
        send(pubsub, topic, 1)
        assert [receive(consumer).attempt for _ in range(2)] == [1, 2]

    def test_closing_is_not_a_failed_attempt(self, pubsub, topic):
        for run in range(3):
            with pubsub.create_consumer(topic, "workers", Job, max_attempts=1) as consumer:
                if not run:
                    send(pubsub, topic, 1)
                assert receive(consumer).attempt == 1

    @needs("server")
    def test_message_that_crashes_its_workers_is_dead_lettered(self, pubsub, settings, topic):
        dead = pubsub.create_consumer(dead_letter_topic(topic, "workers"), "audit", Job)
        pubsub.create_consumer(topic, "workers", Job, max_attempts=2).close()
        send(pubsub, topic, 1)
        for _ in range(2 + self.extra_crashes):
            done = run_program(CRASH_ON_FIRST_JOB, json.dumps(settings), topic)
            assert done.returncode == -signal.SIGKILL, done.stderr
        consumer = pubsub.create_consumer(topic, "workers", Job, max_attempts=2)

        def letter():
            assert poll(consumer) is None
            return poll(dead)

        assert until(letter).value() == Job(1)

    def test_busy_worker_leaves_the_backlog_to_a_new_one(self, pubsub, topic):
        busy = pubsub.create_consumer(topic, "workers", Job)
        send(pubsub, topic, *range(40))
        receive(busy)
        # Kafka and MQTT divide the backlog. The other brokers give away nearly all of it.
        assert len(set(take(pubsub.create_consumer(topic, "workers", Job), 8))) == 8

    def test_consumers_can_start_at_the_same_time(self, pubsub, topic):
        pubsub.create_topic(topic)
        with ThreadPoolExecutor() as threads:
            starts = [threads.submit(pubsub.create_consumer, topic, "workers", Job) for _ in "abcd"]
        consumers = [start.result() for start in starts]
        send(pubsub, topic, 1)
        assert until(lambda: next(filter(None, map(poll, consumers)), None)).value() == Job(1)

    def test_streamed_response_stays_in_order(self, pubsub, name):
        consumer = pubsub.create_consumer(f"response:tg:{name}", "client", Job)
        send(pubsub, f"response:tg:{name}", *range(30))
        assert [take(consumer)[0] for _ in range(30)] == list(range(30))

    @needs("lifecycle")
    def test_response_consumer_survives_deletion_of_its_topic(self, pubsub, name):
        consumer = pubsub.create_consumer(topic := f"response:tg:{name}", "client", Job)
        pubsub.delete_topic(topic)
        producer = pubsub.create_producer(topic, Job)
        assert until(lambda: producer.send(Job(1)) or poll(consumer, 200)).value() == Job(1)

    @needs("server")
    def test_refused_login_is_reported(self, settings, wrong_login, topic):
        with get_pubsub(**settings | wrong_login) as pubsub, pytest.raises(LoginRefused):
            pubsub.create_producer(topic, Job)

    @needs("server")
    def test_deadlines_hold_while_the_broker_is_frozen(self, pubsub, name, topic, server_pid):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        producer = pubsub.create_producer(topic, Job, send_timeout=0.2)
        best_effort = pubsub.create_producer(f"q0/tg/metrics/{name}", Job)
        with frozen(server_pid):
            started = time.monotonic()
            for _ in range(2):  # the second round finds the connections failed
                best_effort.send(Job(0))
                with pytest.raises(TimeoutError):
                    producer.send(Job(1))
                assert poll(consumer, 200) is None
            assert time.monotonic() - started < 5  # each library's own timeout is longer
        send(pubsub, topic, 2)
        until(lambda: take(consumer) == [2])

    def test_similar_names_are_different_topics(self, pubsub, name):
        topics = [f"q1/tg/flow/{name}{end}" for end in ("/a", ".a", "_a", "/A", "/#")]
        topics += [f"q2/tg/flow/{name}/a", f"q1/other/flow/{name}/a", f"q1/tg/other/{name}/a"]
        topics += [f"flow:tg:{name}/a", f"flow:tg:{name}:a"]
        assert len({pubsub.map_topic(topic) for topic in topics}) == len(topics)
        consumers = [pubsub.create_consumer(topic, "workers", Job) for topic in topics]
        for number, topic in enumerate(topics):
            send(pubsub, topic, number)
        assert [take(consumer)[0] for consumer in consumers] == list(range(len(topics)))

    def test_latest_skips_earlier_messages(self, pubsub, topic):
        send(pubsub, topic, 1)
        assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))

    def test_earliest_reads_what_the_broker_has_kept(self, pubsub, topic):
        send(pubsub, topic, 1, 2)
        consumer = pubsub.create_consumer(topic, "workers", Job, "earliest")
        if "history" not in self.lacks:
            assert take(consumer, 2) == [1, 2]
        assert_drained(pubsub, topic, consumer)

    def test_each_subscription_gets_every_message(self, pubsub, topic):
        consumers = [pubsub.create_consumer(topic, name, Job) for name in ("a b", "a/b")]
        send(pubsub, topic, 1, 2)
        assert [take(consumer, 2) for consumer in consumers] == [[1, 2], [1, 2]]

    def test_subscription_keeps_messages_without_a_consumer(self, pubsub, topic):
        pubsub.create_consumer(topic, "workers", Job).close()
        send(pubsub, topic, 1)
        with pubsub.create_consumer(topic, "workers", Job) as consumer:
            assert take(consumer) == [1]
        send(pubsub, topic, 2)
        assert take(pubsub.create_consumer(topic, "workers", Job)) == [2]

    def test_shared_consumers_divide_the_messages(self, pubsub, topic):
        consumers = [pubsub.create_consumer(topic, "workers", Job) for _ in range(2)]
        producer = pubsub.create_producer(topic, Job)
        sent, received = [], ([], [])

        def exchange():
            for _ in range(0 if all(received) else 2):
                sent.append(len(sent))
                producer.send(Job(sent[-1]))
            for consumer, numbers in zip(consumers, received, strict=True):
                if message := poll(consumer):
                    consumer.acknowledge(message)
                    numbers.append(message.value().number)
            return all(received) and sum(map(len, received)) >= len(sent)

        until(exchange, "each consumer to get some of the messages")
        assert sorted(received[0] + received[1]) == sent

    @needs("exclusive")
    def test_exclusive_refuses_a_second_consumer(self, pubsub, topic):
        with pubsub.create_consumer(topic, "only", Job, consumer_type="exclusive"):
            with pytest.raises(SubscriptionBusy):
                pubsub.create_consumer(topic, "only", Job, consumer_type="exclusive")
            send(pubsub, topic, 1)
        assert take(pubsub.create_consumer(topic, "only", Job, consumer_type="exclusive")) == [1]

    @needs("failover")
    def test_failover_standby_takes_over(self, pubsub, topic):
        pair = [pubsub.create_consumer(topic, "ha", Job, consumer_type="failover") for _ in "ab"]
        send(pubsub, topic, 1, 2, 3)
        active, first = until(lambda: next(((c, m) for c in pair if (m := poll(c))), None))
        (standby,) = (consumer for consumer in pair if consumer is not active)
        active.acknowledge(first)
        assert poll(standby) is None
        assert [first.value().number, receive(active).value().number] == [1, 2]
        active.close()
        assert take(standby, 2) == [2, 3]

    def test_nack_redelivers_to_that_subscription_only(self, pubsub, topic):
        consumer, other = (pubsub.create_consumer(topic, name, Job, **FAST_RETRY) for name in "ab")
        pubsub.create_producer(topic, Job).send(Job(1), {"id": "x"})
        consumer.negative_acknowledge(receive(consumer))
        again = receive(consumer)
        assert (again.value(), again.properties()) == (Job(1), {"id": "x"})
        assert take(other) == [1]
        assert_drained(pubsub, topic, other)

    def test_unacked_message_survives_a_later_ack(self, pubsub, topic):
        with pubsub.create_consumer(topic, "workers", Job) as consumer:
            send(pubsub, topic, 1, 2)
            unacked = receive(consumer).value().number
            take(consumer)
        consumer = pubsub.create_consumer(topic, "workers", Job)
        assert take(consumer) == [unacked]
        if "selective_ack" not in self.lacks:
            assert_drained(pubsub, topic, consumer)

    @needs("handover")
    def test_unacked_message_goes_to_another_consumer(self, pubsub, topic):
        first = pubsub.create_consumer(topic, "workers", Job)
        send(pubsub, topic, 1)
        receive(first)
        second = pubsub.create_consumer(topic, "workers", Job)
        first.close()
        assert take(second) == [1]

    def test_repeated_nacks_end_in_the_dead_letter_topic(self, pubsub, topic):
        dead = pubsub.create_consumer(dead_letter_topic(topic, "workers"), "audit", Job)
        consumer = pubsub.create_consumer(topic, "workers", Job, max_attempts=2, **FAST_RETRY)
        send(pubsub, topic, 1)
        for attempt in (1, 2):
            message = receive(consumer)
            assert message.attempt == attempt
            consumer.negative_acknowledge(message, "no stock")
        letter = receive(dead)
        assert letter.value() == Job(1)
        assert "no stock" in letter.properties()["ringlog.dlq.reason"]
        assert_drained(pubsub, topic, consumer)

    @pytest.mark.parametrize("prefix", ["q1/tg/flow/", "response:tg:"])
    def test_malformed_message_is_dead_lettered(self, pubsub, name, prefix):
        topic = prefix + name
        dead = pubsub.create_consumer(dead_letter_topic(topic, "workers"), "audit", bytes)
        consumer = pubsub.create_consumer(topic, "workers", Job)
        pubsub.create_producer(topic, bytes).send(b'{"number": "one"}', {"id": "x"})
        assert_drained(pubsub, topic, consumer)
        letter = receive(dead)
        assert letter.value() == b'{"number": "one"}'
        assert letter.properties()["id"] == "x"
        assert "$.number" in letter.properties()["ringlog.dlq.reason"]

    def test_unsubscribe_discards_the_backlog(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        send(pubsub, topic, 1)
        consumer.unsubscribe()
        consumer.close()
        assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))

    @pytest.mark.parametrize("cls", ["response", "notify"])
    def test_broadcast_subscriptions_are_private_and_temporary(self, pubsub, name, cls):
        topic = f"{cls}:tg:{name}"
        first, second = (pubsub.create_consumer(topic, "same", Job) for _ in range(2))
        send(pubsub, topic, 1)
        first.negative_acknowledge(receive(first))
        assert take(first) == take(second) == [1]
        first.close()
        second.close()
        send(pubsub, topic, 2)
        assert_drained(pubsub, topic, pubsub.create_consumer(topic, "same", Job))

    def test_q0_never_redelivers(self, pubsub, name):
        topic = f"q0/tg/metrics/{name}"
        with pubsub.create_consumer(topic, "workers", Job) as consumer:
            send(pubsub, topic, 1, 2)
            consumer.negative_acknowledge(receive(consumer))
            receive(consumer)
        assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job))

    def test_q2_filters_duplicates_across_restarts(self, settings, name):
        topic = f"q2/tg/flow/{name}"
        for run in range(2):
            with get_pubsub(**settings) as pubsub:
                consumer = pubsub.create_consumer(topic, "workers", Job)
                producer = pubsub.create_producer(topic, Job)
                producer.send(Job(1), message_id="order-1")
                producer.send(Job(1), message_id="order-1")
                if run == 0:
                    assert take(consumer) == [1]
                assert_drained(pubsub, topic, consumer)

    @needs("lifecycle")
    def test_topic_lifecycle(self, pubsub, topic):
        assert not pubsub.topic_exists(topic)
        pubsub.create_topic(topic)
        pubsub.ensure_topic(topic)
        assert pubsub.topic_exists(topic)
        pubsub.create_consumer(topic, "workers", Job).close()
        send(pubsub, topic, 1)
        pubsub.delete_topic(topic)
        pubsub.delete_topic(topic)
        assert not pubsub.topic_exists(topic)
        assert_drained(pubsub, topic, pubsub.create_consumer(topic, "workers", Job, "earliest"))

    def test_close_ends_a_waiting_receive(self, pubsub, topic):
        consumer = pubsub.create_consumer(topic, "workers", Job)
        producer = pubsub.create_producer(topic, Job)
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(receive, consumer)
            pubsub.close()
            assert isinstance(waiting.exception(), Closed)
        with pytest.raises(Closed):
            producer.send(Job(1))

    def test_asyncio_acks_while_a_receive_is_waiting(self, settings, topic):
        async def main():
            async with get_async_pubsub(**settings) as pubsub, asyncio.timeout(WAIT_TIMEOUT_S):
                consumer = await pubsub.create_consumer(topic, "workers", Job, **FAST_RETRY)
                producer = await pubsub.create_producer(topic, Job)
                await producer.send(Job(1))
                message = await consumer.receive()
                waiting = asyncio.create_task(consumer.receive())
                await consumer.negative_acknowledge(message)
                message = await waiting
                await consumer.acknowledge(message)
                return message.value()

        assert asyncio.run(main()) == Job(1)

    @needs("restart")
    def test_send_and_receive_continue_after_a_broker_restart(self, pubsub, topic, outage):
        def assert_both_arrive(receiver, first):
            numbers = {first.value().number} if first else set()
            while numbers != {1, 2}:  # Pulsar's client waits up to a minute before it reconnects
                numbers.add(receiver.receive(3 * WAIT_TIMEOUT_S * 1000).value().number)

        consumer = pubsub.create_consumer(topic, "workers", Job)
        producer = pubsub.create_producer(topic, Job)
        listener = pubsub.create_consumer(topic, "listener", Job, temporary=True)
        producer.send(Job(1))
        with ThreadPoolExecutor() as threads, outage():
            sending = threads.submit(producer.send, Job(2))
            message = poll(consumer, 300)
            heard = poll(listener, 300)
        sending.result()
        assert_both_arrive(consumer, message)
        if "resume" not in self.lacks:
            assert_both_arrive(listener, heard)
