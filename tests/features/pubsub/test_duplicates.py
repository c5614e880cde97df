"""The q2 duplicate filter. The conformance suite covers restarts."""

import pytest

from ringlog.pubsub import duplicates, get_pubsub
from tests.features.pubsub.conformance import Job, poll, receive, take


@pytest.fixture
def q2(topic):
    return f"q2/tg/flow/{topic}"


def test_duplicate_of_an_unanswered_message_does_not_hide_its_failure(memory, q2):
    consumer = memory.create_consumer(q2, "workers", Job)
    producer = memory.create_producer(q2, Job)
    for _ in range(2):
        producer.send(Job(1), message_id="a")
    message = receive(consumer)
    assert poll(consumer) is None
    consumer.negative_acknowledge(message)
    assert take(consumer) == [1]
    assert poll(consumer) is None


def test_equal_messages_without_an_id_are_both_delivered(memory, q2):
    consumer = memory.create_consumer(q2, "workers", Job)
    producer = memory.create_producer(q2, Job)
    for _ in range(2):
        producer.send(Job(1))
    assert take(consumer, 2) == [1, 1]


def test_ids_belong_to_one_subscription_and_end_with_it(memory, q2):
    memory.create_producer(q2, Job).send(Job(1), message_id="a")
    first, second = (memory.create_consumer(q2, name, Job, "earliest") for name in "ab")
    assert take(first) == take(second) == [1]
    first.unsubscribe()
    assert take(memory.create_consumer(q2, "a", Job, "earliest")) == [1]


def test_ids_expire(memory, q2, monkeypatch):
    monkeypatch.setattr(duplicates, "RETENTION_S", -60)
    consumer = memory.create_consumer(q2, "workers", Job)
    for _ in range(2):
        memory.create_producer(q2, Job).send(Job(1), message_id="a")
        assert take(consumer) == [1]


def test_unusable_state_directory_names_the_setting(tmp_path, q2):
    (tmp_path / "file").touch()
    pubsub = get_pubsub(pubsub_backend="memory", pubsub_state_dir=tmp_path / "file")
    with pubsub, pytest.raises(OSError, match="pubsub_state_dir"):
        pubsub.create_consumer(q2, "workers", Job)
