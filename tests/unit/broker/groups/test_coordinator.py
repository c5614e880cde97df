"""Group lifecycle: restarts, expiry and shutdown."""

import pytest

from ringlog.broker.groups.expiry import EXPIRY_INTERVAL_MS
from ringlog.client.errors import BrokerStopping, UnknownGroup
from ringlog.client.protocol import groups as g
from ringlog.registry.interface import Membership
from tests.unit.broker.groups.group_broker import (
    TOPIC,
    ScriptedMember,
    committed,
    described,
    fill,
    group_broker,
    nack,
    restart_after_crash,
)


def test_state_survives_a_crash_and_members_need_not_rejoin() -> None:
    bench, client, topic_uuid = group_broker()
    fill(bench, 10)
    user = ScriptedMember(bench)
    user.join(retry_backoff_ms=60_000, retry_backoff_max_ms=60_000)
    user.begin()
    user.settle(topic_uuid, [0, 2, 4, 6], [nack(3, 1)])
    before = described(bench)
    after = restart_after_crash(bench, client)
    user.bench = after
    user.heartbeat()
    found = described(after)
    assert found.settings == before.settings
    assert found.partitions[0].committed == 2
    assert (found.partitions[0].unsettled, found.partitions[0].retrying) == (2, 1)
    assert user.settle(topic_uuid, [2, 3]).committed == 3
    assert [row.member_id for row in found.members] == ["m"]


def test_empty_group_is_deleted_when_its_offsets_expire() -> None:
    bench, _, _ = group_broker(group_offsets_retention_ms=3_600_000)
    user = ScriptedMember(bench)
    user.join()
    bench.advance(8_000)
    user.heartbeat(epoch=g.LEAVING)
    bench.advance(3_000_000)
    assert described(bench).state == "empty"
    bench.advance(1_300_000)
    with pytest.raises(UnknownGroup):
        described(bench)


def test_deleted_topic_is_forgotten_only_while_the_registry_is_connected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench, client, _ = group_broker(2)
    for number in (0, 1):
        fill(bench, 3, number)
    user = ScriptedMember(bench)
    user.join()
    user.begin(3)
    bench.delete(TOPIC)
    user.heartbeat(epoch=g.LEAVING)
    with monkeypatch.context() as patch:
        away = Membership((), connected=False)
        patch.setattr(bench.registry, "membership", lambda: away)
        bench.advance(EXPIRY_INTERVAL_MS)
        assert committed(bench) == {0: 3, 1: 3}
    bench.advance(EXPIRY_INTERVAL_MS)
    assert committed(bench) == {}
    assert committed(restart_after_crash(bench, client)) == {}


def test_stopping_broker_answers_waiting_requests() -> None:
    bench, client, _ = group_broker()
    user = ScriptedMember(bench)
    user.join()
    user.heartbeat(owned=user.owned())
    waiting = user.send_heartbeat(5_000)
    bench.settle()
    bench.stop()
    assert isinstance(waiting.error, BrokerStopping)
    assert client.closed
