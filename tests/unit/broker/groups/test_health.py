"""The health reported for a group that is not making progress."""

from types import SimpleNamespace
from typing import cast

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.health import group_health
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.ledger import MAX_UNSETTLED
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol.groups import REJECT
from ringlog.client.protocol.messages import ApiKey, Done
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    ScriptedMember,
    broker_with_truncated_log,
    described,
    fill,
    group_broker,
    nack,
)
from tests.unit.broker.groups.ledger_driver import UUID, LedgerDriver

ALTERNATE = [edge for offset in range(2, 2 * MAX_UNSETTLED + 2, 2) for edge in (offset, offset + 1)]


def test_paused_partition_reports_what_its_oldest_record_is_waiting_for() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 2 * MAX_UNSETTLED + 2)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    assert user.settle(topic_uuid, ALTERNATE).error is None
    bench.advance(1_000)
    found = described(bench)
    assert (found.health, found.hint) == (
        "stuck",
        "ack, nack or reject the record at offset 0",
    )
    assert user.settle(topic_uuid, [], [nack(0, 1, delay_ms=20_000)]).error is None
    bench.advance(1_000)
    found = described(bench)
    assert found.health == "waiting"
    assert "that record failed and will be retried at 2" in found.why
    for _ in range(12):
        bench.advance(5_000)
        user.heartbeat()
    found = described(bench)
    assert (found.health, "has been due since" in found.why) == ("waiting", True)
    bench.advance(1_000)
    assert user.settle(topic_uuid, [0, 2]).error is None
    assert described(bench).health == "ok"


def test_pending_dead_letter_is_reported_as_waiting() -> None:
    steps = LedgerDriver()
    steps.high_watermark = 2 * MAX_UNSETTLED + 2
    steps.settle(ALTERNATE, nack(0, 1, kind=REJECT))
    group = Group(steps.settings)
    group.ledgers[UUID, 0] = steps.ledger
    writer = SimpleNamespace(failure=lambda *_: None)
    log = SimpleNamespace(now_ms=lambda: 0, disk_space_error=lambda: None)
    context = SimpleNamespace(
        dead_letter_writer=writer, topics=dict, ends_for=lambda _: None, log=log
    )
    found = group_health("g", group, cast("CoordinatorContext", context), [])
    assert found.state == "waiting"
    assert "being copied to the dead-letter topic" in found.why
    ignored = LedgerDriver()
    ignored.high_watermark = steps.high_watermark
    ignored.settle(ALTERNATE)
    group.ledgers = {(UUID, 1): ignored.ledger, **group.ledgers}
    assert group_health("g", group, cast("CoordinatorContext", context), []).state == "stuck", (
        "waiting must not hide stuck"
    )


def test_shortened_log_is_reported_until_the_group_is_reset() -> None:
    """This applies only without leader epochs. With them, the group rewinds automatically."""
    bench = broker_with_truncated_log()
    fill(bench, 3)
    user = ScriptedMember(bench, "next")
    user.join()
    bench.advance(1_000)
    user.heartbeat()  # the first check asks the leader, and the next one reports the result
    bench.advance(1_000)
    response = user.heartbeat()
    assert response.health == described(bench).health == "stuck"
    assert "orders-0 ends at offset 3, below the committed offset 10" in response.why
    assert f"ringlog group reset {GROUP} orders --offset 0=3 --force" in response.hint
    ((topic_uuid, _),) = user.held
    reset = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, [ga.ResetPartition(0, 0)], force=True)
    bench.request(ApiKey.RESET_GROUP, reset, Done)
    bench.advance(1_000)
    assert described(bench).health == "ok"


def test_group_is_stuck_when_its_coordinator_has_no_disk_space() -> None:
    bench, _, _ = group_broker(1)
    user = ScriptedMember(bench)
    user.join()
    space = bench.core.partitions.space
    space.reserve_bytes = 4_000
    bench.advance(1_500)
    space.measured(999, space.begin_measurement(0))
    found = described(bench)
    assert (found.health, "consumer groups may not use" in found.why) == ("stuck", True)
