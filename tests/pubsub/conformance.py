"""The behaviour that every pub/sub backend must show, as a base class for its tests.

    class TestRedis(Conformance):
        lacks = frozenset({"failover"})

        @pytest.fixture
        def config(self, redis_server):
            return {"pubsub_backend": "redis", "redis_url": redis_server.url}

        @pytest.fixture
        def outage(self, redis_server):
            return redis_server.stopped  # a context manager that stops and restarts the server

Each test uses new topic names, so all of them can share one server.
"""

import asyncio
import contextlib
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from ringlog.pubsub import (
    Closed,
    SubscriptionBusy,
    dead_letter_topic,
    get_async_pubsub,
    get_pubsub,
)
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

CAPABILITIES = {
    "history": "A new subscription can start at messages that were sent before it existed.",
    "exclusive": "A second consumer of an exclusive subscription is refused.",
    "failover": "One consumer receives everything, and a standby takes over when it leaves.",
    "handover": "What a closed consumer did not ack goes to a consumer that is still connected.",
    "selective_ack": "An acked message is not redelivered, even if an earlier one is unacked.",
    "attempts": "Deliveries are counted, so max_attempts applies.",
    "lifecycle": "Topics can be created, looked up and deleted.",
    "restart": "Messages and subscriptions survive a restart of the broker.",
    "resume": "A temporary subscription gets the messages that were sent while it reconnected.",
}

FAST_RETRY = {"retry_backoff_ms": 10}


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


def assert_drained(pubsub, topic, consumer):
    """Check that nothing is waiting: the next message is one that is sent now."""
    send(pubsub, topic, -1)
    assert take(consumer) == [-1]
    assert poll(consumer) is None


class Conformance:
    lacks = frozenset()
    """The keys of `CAPABILITIES` that the backend does not have."""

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

    @needs("attempts")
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
