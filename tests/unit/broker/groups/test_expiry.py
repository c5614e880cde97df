"""What happens to a group that has had no members for a long time."""

import gc
import logging
import tracemalloc

import pytest

from ringlog.broker.groups import context, expiry, loader
from ringlog.broker.groups.mirroring import import_groups
from ringlog.client.errors import BrokerError, LimitExceeded
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import mirror
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    ScriptedMember,
    committed,
    described,
    fill,
    group_broker,
    nack,
    restart_after_crash,
)

SHARD = g.coordinator_partition(GROUP)
NEIGHBOURS = [name for n in range(500) if g.coordinator_partition(name := f"g{n}") == SHARD]


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch, caplog):
    monkeypatch.setattr(context, "SLICE_ROWS", 1)
    monkeypatch.setattr(loader, "SLICE_COMMANDS", 1)
    caplog.set_level(logging.INFO, "ringlog.broker.groups")


def start(partitions=1, **settings):
    bench, client, topic_uuid = group_broker(partitions, **settings)
    bench.send(m.ApiKey.ALTER_TOPIC, m.AlterTopicRequest(TOPIC, {"retention.ms": "-1"}, 10_000))
    bench.settle()
    fill(bench, 10)
    return bench, client, topic_uuid


def pass_days(bench, days):
    bench.clock_ms += days * g.DAY_MS
    bench.wall_ms += days * g.DAY_MS
    bench.advance(2_000)


def visit(bench, group_id=GROUP, offset=0, **settings):
    member = ScriptedMember(bench, group_id=group_id)
    member.join(**settings)
    member.begin(offset)
    member.heartbeat(epoch=g.LEAVING)
    bench.advance(100)


def idleness(bench):
    found = bench.request(m.ApiKey.LIST_GROUPS, ga.ListGroupsRequest(SHARD), ga.ListGroupsResponse)
    return {row.group_id: row.is_idle for row in found.groups}


def exported(bench):
    request = mirror.ExportGroupsRequest(SHARD, all_topics=True)
    return bench.request(m.ApiKey.EXPORT_GROUPS, request, mirror.ExportGroupsResponse).rows


def unpacked(bench):
    return bench.core.group_contexts()[SHARD].groups.unpacked()


def test_an_idle_group_keeps_everything_through_a_snapshot_and_a_crash():
    bench, client, topic_uuid = start()
    member = ScriptedMember(bench)
    member.join(max_attempts=9)
    member.begin()
    member.settle(topic_uuid, [0, 2, 4, 6], [nack(3, 1)])
    member.heartbeat(epoch=g.LEAVING)
    description, rows = described(bench), exported(bench)
    description.why = description.hint = ""  # they mention the retry only until it is due
    pass_days(bench, 400)
    assert (idleness(bench), exported(bench), unpacked(bench)) == ({GROUP: True}, rows, [])

    visit(bench, NEIGHBOURS[0])  # a change in an old log causes a snapshot
    assert bench.offset_at(m.EARLIEST, topic=g.GROUPS_TOPIC, partition=SHARD) > 0
    bench = restart_after_crash(bench, client)
    assert exported(bench)[:1] == rows
    assert unpacked(bench) == [NEIGHBOURS[0]]
    assert described(bench) == description
    (grant,) = ScriptedMember(bench).join().assignment
    assert (grant.ledger.committed, grant.ledger.settled) == (2, [4, 6])
    assert [(one.start, one.attempt) for one in grant.ledger.retries] == [(3, 2)]
    assert not idleness(bench)[GROUP]


def test_a_retention_that_was_set_deletes_the_group_even_if_it_equals_the_default(caplog):
    bench, _, _ = start(group_offsets_retention_ms=7 * g.DAY_MS)
    visit(bench, offset=5)
    pass_days(bench, 8)
    assert idleness(bench) == {}
    assert "deleted group 'billing'" in caplog.text


def test_a_paused_group_is_not_deleted_until_it_is_resumed():
    bench, _, _ = start(group_offsets_retention_ms=7 * g.DAY_MS)
    visit(bench, offset=5)
    for action, left in ((ga.PAUSE, [GROUP]), (ga.RESUME, [])):
        request = ga.PauseGroupRequest(GROUP, action)
        bench.request(m.ApiKey.PAUSE_GROUP, request, ga.PauseGroupResponse)
        pass_days(bench, 8)
        assert list(idleness(bench)) == left


def test_an_idle_group_goes_with_its_topic_unless_that_is_created_again(caplog):
    bench, _, _ = start()
    visit(bench, offset=5)
    pass_days(bench, 8)
    bench.delete(TOPIC)
    bench.create(TOPIC, 1)
    pass_days(bench, 1)
    assert described(bench).partitions[0].committed == 0
    bench.delete(TOPIC)
    pass_days(bench, 1)
    assert idleness(bench) == {}
    assert "no offsets in an existing topic" in caplog.text


def test_only_an_idle_group_takes_the_settings_of_a_changed_program():
    bench, _, _ = start()
    visit(bench, offset=5, max_attempts=9, retry_backoff_ms=7)
    pass_days(bench, 6)
    with pytest.raises(BrokerError, match="max_attempts"):
        ScriptedMember(bench).join(max_attempts=2)
    pass_days(bench, 2)
    found = ScriptedMember(bench).join(max_attempts=2, group_mode="shared").settings
    assert (found.max_attempts, found.group_mode, found.retry_backoff_ms) == (2, "shared", 7)
    assert committed(bench) == {0: 5}


def test_the_group_that_was_idle_longest_makes_room(monkeypatch, caplog):
    monkeypatch.setattr(expiry, "MAX_GROUPS", 2)
    bench, _, _ = start()
    visit(bench, NEIGHBOURS[0])
    visit(bench)
    with pytest.raises(LimitExceeded):
        visit(bench, NEIGHBOURS[1])
    pass_days(bench, 8)
    visit(bench, NEIGHBOURS[1])
    assert idleness(bench) == {GROUP: True, NEIGHBOURS[1]: False}
    assert f"deleted group '{NEIGHBOURS[0]}'" in caplog.text


def test_only_the_newest_groups_that_retention_has_overtaken_stay(monkeypatch):
    monkeypatch.setattr(expiry, "MAX_OVERTAKEN", 1)
    bench, _, _ = group_broker(1)
    bench.send(m.ApiKey.ALTER_TOPIC, m.AlterTopicRequest(TOPIC, {"retention.ms": "7d"}, 10_000))
    bench.settle()
    fill(bench, 10)
    caught_up, older, newer = NEIGHBOURS[:3]
    for group_id, offset in ((caught_up, 10), (older, 4), (newer, 4)):
        visit(bench, group_id, offset)
    for _ in range(4):
        pass_days(bench, 8)
    assert bench.offset_at(m.EARLIEST, topic=TOPIC) == 10
    assert set(idleness(bench)) == {caught_up, newer}


def test_an_overtaken_group_stays_if_it_can_continue_in_another_partition(monkeypatch):
    monkeypatch.setattr(expiry, "MAX_OVERTAKEN", 0)
    bench, _, topic_uuid = start(2)
    fill(bench, 10, partition=1)
    visit(bench)
    for partition, expected in ((0, {GROUP: True}), (1, {})):
        request = m.DeleteRecordsRequest(TOPIC, topic_uuid, partition, 5, 10_000)
        bench.send(m.ApiKey.DELETE_RECORDS, request)
        bench.settle()
        pass_days(bench, 8)
        pass_days(bench, 1)
        assert idleness(bench) == expected


def test_a_mirrored_group_is_idle_until_its_progress_changes():
    bench, _, _ = start()
    visit(bench, offset=5)
    request = mirror.ImportGroupsRequest(1, SHARD, exported(bench))
    coordinator = bench.core._groups.coordinator(SHARD)
    for _ in range(9):
        pass_days(bench, 1)
        import_groups(coordinator, request)
    assert (idleness(bench), unpacked(bench)) == ({GROUP: True}, [])
    request.rows[0].offset = 6
    import_groups(coordinator, request)
    assert (idleness(bench), committed(bench)) == ({GROUP: False}, {0: 6})


@pytest.mark.own_process
def test_idle_groups_take_little_memory():
    def group_bytes():
        gc.collect()
        ours = tracemalloc.Filter(inclusive=True, filename_pattern="*/groups/state/*")
        return sum(one.size for one in tracemalloc.take_snapshot().filter_traces([ours]).traces)

    bench, _, _ = start(15)
    tracemalloc.start()
    try:
        for group_id in NEIGHBOURS[:20]:
            visit(bench, group_id)
        before = group_bytes()
        pass_days(bench, 8)
        assert group_bytes() < before / 10
    finally:
        tracemalloc.stop()
