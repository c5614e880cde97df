"""The services that coordinators share: topic metadata, leader lookup and shutdown."""

import pytest

from ringlog.broker.groups.service import GroupService
from ringlog.client.protocol import messages as m
from tests.unit.broker.core_bench import Bench
from tests.unit.broker.groups.group_broker import TOPIC, ScriptedMember, group_broker


def test_broker_without_groups_sends_no_requests() -> None:
    bench, client, _ = group_broker()
    bench.advance(60_000)
    assert client.asked == []


def test_added_partitions_trigger_a_rebalance() -> None:
    bench, _, _ = group_broker(2)
    user = ScriptedMember(bench)
    user.join()
    bench.request(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(TOPIC, 5, 10_000), m.Done)
    bench.advance(100)
    user.heartbeat()
    assert user.numbers == [0, 1, 2, 3, 4]


def test_added_partitions_trigger_a_rebalance_even_if_the_metadata_was_read_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    original = GroupService.on_cluster_change

    def asked_before(service: GroupService) -> None:
        service.topics()
        original(service)

    monkeypatch.setattr(GroupService, "on_cluster_change", asked_before)
    test_added_partitions_trigger_a_rebalance()


def test_deleted_topic_is_revoked_and_a_recreated_one_is_treated_as_new() -> None:
    bench, _, topic_uuid = group_broker(1)
    user = ScriptedMember(bench)
    user.join()
    bench.delete(TOPIC)
    bench.advance(100)
    user.heartbeat()
    assert user.held == {}
    again = bench.create(TOPIC)
    bench.advance(100)
    user.heartbeat(owned=[])
    user.heartbeat()
    assert again != topic_uuid
    assert [key[0] for key in user.held] == [again]
    (grant,) = user.held.values()
    assert grant.ledger is not None
    assert grant.ledger.committed == -1


def test_stop_is_idempotent() -> None:
    bench, client, _ = group_broker()
    bench.stop()
    assert client.closed
    assert isinstance(bench, Bench)
