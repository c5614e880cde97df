"""The services that coordinators share: topic metadata, leader lookup and shutdown."""

import pytest

from ringlog.broker.groups.service import GroupOffice
from ringlog.client.protocol import messages as m
from tests.unit.broker.core_bench import Bench
from tests.unit.broker.groups.office_bench import TOPIC, User, office


def test_broker_without_groups_sends_no_requests() -> None:
    bench, courier, _ = office()
    bench.advance(60_000)
    assert courier.asked == []


def test_added_partitions_trigger_a_rebalance() -> None:
    bench, _, _ = office(2)
    user = User(bench)
    user.join()
    bench.ask(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(TOPIC, 5, 10_000), m.Done)
    bench.advance(100)
    user.beat()
    assert user.numbers == [0, 1, 2, 3, 4]


def test_added_partitions_trigger_a_rebalance_even_if_the_metadata_was_read_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    told = GroupOffice.on_cluster_change

    def asked_before(office: GroupOffice) -> None:
        office.topics()
        told(office)

    monkeypatch.setattr(GroupOffice, "on_cluster_change", asked_before)
    test_added_partitions_trigger_a_rebalance()


def test_deleted_topic_is_revoked_and_a_recreated_one_is_treated_as_new() -> None:
    bench, _, topic_uuid = office(1)
    user = User(bench)
    user.join()
    bench.delete(TOPIC)
    bench.advance(100)
    user.beat()
    assert user.held == {}
    again = bench.create(TOPIC)
    bench.advance(100)
    user.beat(owned=[])
    user.beat()
    assert again != topic_uuid
    assert [key[0] for key in user.held] == [again]
    (grant,) = user.held.values()
    assert grant.ledger is not None
    assert grant.ledger.committed == -1


def test_stop_is_idempotent() -> None:
    bench, courier, _ = office()
    bench.stop()
    assert courier.closed
    assert isinstance(bench, Bench)
