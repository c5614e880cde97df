"""The meaning of `acks` 0, 1 and "all" for a topic with three replicas."""

from collections.abc import Iterator
from contextlib import contextmanager

from ringlog.client import BatchProducer, Delivery
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.producer.config import Acks
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures import cluster_queries as ask
from tests.fixtures.replicated_cluster import (
    BROKERS,
    await_equal_replicas,
    leaders,
    make_topic,
    values_in,
)
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

ACKS: tuple[Acks, ...] = (0, 1, "all")
ATTEMPTS = 10
PROMPT_S = 0.4
"""Longer than a flush, but shorter than the 1 s for which a leader lasts without a majority."""


def values_of(cluster: LocalCluster) -> list[bytes | None]:
    found = ask.everything_in(cluster.bootstrap_servers, "acks")
    return [record.value for record in found[0]]


@contextmanager
def followers_paused(cluster: LocalCluster, leader: int) -> Iterator[None]:
    followers = [broker_id for broker_id in BROKERS if broker_id != leader]
    for broker_id in followers:
        cluster.pause_broker(broker_id)
    try:
        yield
    finally:
        for broker_id in followers:
            cluster.resume_broker(broker_id)


def succeeds_promptly(delivery: Delivery) -> bool:
    """Return True if the delivery succeeds within `PROMPT_S`."""
    try:
        delivery.result(PROMPT_S)
    except DeadlineExceeded:
        return False
    return True


def test_only_acks_all_waits_for_a_majority(cluster: LocalCluster) -> None:
    make_topic(cluster, "acks")
    producers = {acks: BatchProducer(cluster.addresses, acks=acks, linger_ms=0) for acks in ACKS}
    try:
        for acks, producer in producers.items():
            sent = producer.send("acks", b"warm", partition=0)
            assert (sent.result(WAIT_TIMEOUT_S).offset >= 0) == (acks != 0)
        for attempt in range(ATTEMPTS):  # retry if the leader steps down too early
            leader = leaders(cluster, "acks")[0]
            name = b"%d" % attempt
            with followers_paused(cluster, leader):
                none = succeeds_promptly(producers[0].send("acks", b"0-" + name, partition=0))
                one = succeeds_promptly(producers[1].send("acks", b"1-" + name, partition=0))
                waiting = producers["all"].send("acks", b"all-" + name, partition=0)
                assert not succeeds_promptly(waiting), "no majority has it"
            waiting.result(WAIT_TIMEOUT_S)
            if none and one:
                break
        else:
            raise AssertionError(f"the leader stepped down too early in all {ATTEMPTS} attempts")
    finally:
        for producer in producers.values():
            producer.close(WAIT_TIMEOUT_S)
    until(lambda: b"all-" + name in values_of(cluster))
    # A record sent with acks=0 may still be on its way.
    until(
        lambda: values_in(await_equal_replicas(cluster, "acks")) == values_of(cluster),
        timeout_s=WAIT_TIMEOUT_S,
    )
    assert values_of(cluster).count(b"all-" + name) == 1
