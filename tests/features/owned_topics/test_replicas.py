"""Owned topics follow their owner's replication factor."""

import os
import shlex

import pytest

from ringlog.client import Admin
from ringlog.tools.cli import main
from tests.features.kafka.clients import produce
from tests.features.kafka.test_admin_cluster import brokers as brokers
from tests.features.kafka.test_admin_cluster import move, moving
from tests.features.owned_topics.kinds import DEAD_LETTERS, OF_T, SCHEMAS, create_all
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


@pytest.fixture
def admin(brokers):
    create_all(brokers[0].address, factor=1)
    with Admin(brokers[0].address) as client:
        assert factors(client) == {1}
        yield client


def factors(admin):
    return {admin.describe_topic(name).replication_factor for name in ("t", *OF_T)}


def test_the_command_raises_them_and_the_status_names_those_left_behind(brokers, admin):
    def run(command):
        assert main([*shlex.split(command), "-b", brokers[0].address]) == 0

    def suggested():
        warnings = admin.cluster_status().warnings
        return {
            one.partition("; run ringlog ")[2] for one in warnings if "replication factor 1" in one
        }

    admin.alter_topic(DEAD_LETTERS, {"flush.policy": "os"})  # which no plan can move
    run("topic alter t --replication-factor 3")
    admin.alter_topic(DEAD_LETTERS, {"flush.policy": None})
    # The schemas' topic has the factor that was asked for, so it gets no warning.
    until(lambda: suggested() == {f"topic alter {DEAD_LETTERS} --replication-factor 3"})
    assert admin.describe_topic(SCHEMAS).replication_factor == 1
    assert admin.cluster_status().is_at_risk
    run("topic alter t --replication-factor 3")
    until(lambda: factors(admin) == {3} and not admin.cluster_status().is_at_risk)


def test_a_kafka_reassignment_raises_them(brokers, admin):
    with brokers[0].wire() as wire:
        assert move(wire, {0: [1, 2, 3]}) == {0: 0}
    until(lambda: factors(admin) == {3})


def test_a_kafka_client_cancels_them_by_naming_the_owner(brokers, admin):
    rows = [{"value": os.urandom(100_000)} for _ in range(80)]
    produce(brokers[0].kafka, rows)  # copying these would take minutes
    with brokers[0].wire() as wire:
        assert move(wire, {0: [1, 2, 3]}) == {0: 0}
        assert move(wire, {0: None}) == {0: 0}
        until(lambda: not moving(wire))
    assert factors(admin) == {1}
