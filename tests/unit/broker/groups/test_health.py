"""The health reported for a group that is not making progress."""

from types import SimpleNamespace
from typing import cast

from ringlog.broker.groups.context import Desk
from ringlog.broker.groups.health import condition_of
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.ledger import MAX_UNSETTLED
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol.groups import REJECT
from ringlog.client.protocol.messages import ApiKey, Done
from tests.unit.broker.groups.ledger_steps import UUID, Steps
from tests.unit.broker.groups.office_bench import (
    GROUP,
    TOPIC,
    User,
    described,
    fill,
    nack,
    office,
    shortened,
)

ALTERNATE = [edge for offset in range(2, 2 * MAX_UNSETTLED + 2, 2) for edge in (offset, offset + 1)]


def test_paused_partition_reports_what_its_oldest_record_is_waiting_for() -> None:
    bench, _, topic_uuid = office(1)
    fill(bench, 2 * MAX_UNSETTLED + 2)
    user = User(bench)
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
        user.beat()
    found = described(bench)
    assert (found.health, "has been due since" in found.why) == ("waiting", True)
    bench.advance(1_000)
    assert user.settle(topic_uuid, [0, 2]).error is None
    assert described(bench).health == "ok"


def test_pending_dead_letter_is_reported_as_waiting() -> None:
    steps = Steps()
    steps.high_watermark = 2 * MAX_UNSETTLED + 2
    steps.settle(ALTERNATE, nack(0, 1, kind=REJECT))
    group = Group(steps.settings)
    group.ledgers[UUID, 0] = steps.ledger
    parker = SimpleNamespace(trouble=lambda *_: None)
    log = SimpleNamespace(now_ms=lambda: 0, lack_of_room=lambda: None)
    desk = SimpleNamespace(parker=parker, topics=dict, ends_for=lambda _: None, log=log)
    found = condition_of("g", group, cast("Desk", desk), [])
    assert found.state == "waiting"
    assert "being copied to the dead-letter topic" in found.why
    ignored = Steps()
    ignored.high_watermark = steps.high_watermark
    ignored.settle(ALTERNATE)
    group.ledgers = {(UUID, 1): ignored.ledger, **group.ledgers}
    assert condition_of("g", group, cast("Desk", desk), []).state == "stuck", (
        "waiting must not hide stuck"
    )


def test_shortened_log_is_reported_until_the_group_is_reset() -> None:
    """This applies only without leader epochs. With them, the group rewinds automatically."""
    bench = shortened()
    fill(bench, 3)
    user = User(bench, "next")
    user.join()
    bench.advance(1_000)
    user.beat()  # the first check asks the leader, and the next one reports the result
    bench.advance(1_000)
    told = user.beat()
    assert told.health == described(bench).health == "stuck"
    assert "orders-0 ends at offset 3, below the committed offset 10" in told.why
    assert f"ringlog group reset {GROUP} orders --offset 0=3 --force" in told.hint
    ((topic_uuid, _),) = user.held
    reset = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, [ga.ResetPartition(0, 0)], force=True)
    bench.ask(ApiKey.RESET_GROUP, reset, Done)
    bench.advance(1_000)
    assert described(bench).health == "ok"


def test_group_is_stuck_when_its_coordinator_has_no_disk_space() -> None:
    bench, _, _ = office(1)
    user = User(bench)
    user.join()
    space = bench.core.partitions.space
    space.reserve_bytes = 4_000
    bench.advance(1_500)
    space.measured(999, space.begin_measurement(0))
    found = described(bench)
    assert (found.health, "groups store nothing" in found.why) == ("stuck", True)
