"""A waiting consumer gets pulses instead of empty responses, and acts as if it did not."""

import pytest

from ringlog.broker.network.dispatch import PeerReply
from ringlog.client import TopicPartition
from tests.fixtures.clients import make_topic, producer_of, read
from tests.fixtures.waiting import until


@pytest.fixture
def pulsed(monkeypatch):
    """The request of each pulse that the broker has sent."""
    send, replies = PeerReply.send_interim, []

    def noting(reply, body, frames):
        if not body.results:
            replies.append(reply)
        return send(reply, body, frames)

    monkeypatch.setattr(PeerReply, "send_interim", noting)
    return replies


@pytest.mark.parametrize("group", [{}, {"group_id": "g"}])
def test_a_held_fetch_stays_healthy_and_delivers(broker, clients, pulsed, group):
    make_topic(broker.address, "t")
    with (
        producer_of(broker.address) as producer,
        clients.consumer(broker.address, "t", **group) as consumer,
    ):

        def has_third_pulse():
            assert consumer.poll(0.05) == []
            return pulsed and pulsed.count(pulsed[-1]) >= 3

        until(has_third_pulse)
        assert consumer.health().state == "ok"
        producer.send("t", b"v").result()
        assert [one.value for one in read(consumer, 1)] == [b"v"]


def test_a_pause_ends_the_hold(broker, clients, pulsed):
    make_topic(broker.address, "t", partitions=1)
    with clients.consumer(broker.address, "t") as consumer:
        until(lambda: consumer.poll(0.05) or pulsed)
        consumer.pause(TopicPartition("t", 0))
        until(lambda: pulsed[-1].done, timeout_s=15)  # the hold would last 20 s
