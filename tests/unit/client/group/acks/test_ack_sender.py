"""Sending acknowledgements and handling each kind of response."""

import logging

import pytest

from ringlog.client.errors import Busy, InvalidRequest, LogDiverged, StaleTopic
from ringlog.client.fetch.partition_state import DIVERGED_ATTEMPTS
from ringlog.client.network.requests import Response
from ringlog.client.protocol.chunking import size_of
from ringlog.client.protocol.groups import NACK, SettleRequest, SettleResponse, SettleResult
from tests.unit.client.group.group_world import ZERO, Client, joined


def acked_rows(client: Client) -> list[list[int]]:
    bodies = [one for one in client.requests if isinstance(one, SettleRequest)]
    return [row.acked for one in bodies for row in one.partitions if row.acked]


def test_acks_refused_by_a_busy_coordinator_are_resent_with_newer_ones() -> None:
    world, client = joined(10)
    records = client.take()
    world.coordinator.settle_errors = [Busy("full")]
    client.core.in_flight.ack(records[0])
    world.run(100)
    client.core.in_flight.ack(records[1])
    world.run(500)
    assert acked_rows(client)[0] == [0, 1]
    assert acked_rows(client)[-1] == [0, 2]
    assert world.coordinator.ledger().committed == 2
    assert client.core.coordinator.last_error is None


def test_permanently_refused_ack_is_dropped_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING, "ringlog.client")
    world, client = joined(3)
    records = client.take()
    world.coordinator.settle_errors = [InvalidRequest("no such lease")]
    client.ack(records[0])
    world.run(500)
    assert "came too late" in caplog.text
    assert client.offsets() == [0, 1, 2]


def test_malformed_response_is_treated_as_lost() -> None:
    world, client = joined(3)
    (record, *_) = client.take()
    serve = world.coordinator.settle

    def shorter(body: SettleRequest) -> SettleResponse:
        return SettleResponse([])

    world.coordinator.settle = shorter  # type: ignore[method-assign]  # patch this instance
    client.core.in_flight.ack(record)
    world.run(60)
    assert client.core.coordinator.last_error is not None
    world.coordinator.settle = serve  # type: ignore[method-assign]  # restore
    world.run(500)
    assert world.coordinator.ledger().committed == 1


def test_response_for_a_lost_partition_is_ignored() -> None:
    world, client = joined(3)
    (record, *_) = client.take()
    client.core.in_flight.ack(record)
    world.now_ms += 60
    client.core.partitions[ZERO].suspect_end = 99
    (ask,) = client.core.step(world.now_ms)
    assert isinstance(ask.body, SettleRequest)
    world.coordinator.members.clear()
    client.member.forget("gone")
    client.outstanding = [(one, world.now_ms) for one in client.core.step(world.now_ms)]
    assert ZERO not in client.core.partitions
    results = [world.coordinator.ledger().settle(row, 4) for row in ask.body.partitions]
    ask.on_response(Response(SettleResponse(results)), world.now_ms)
    assert client.core.in_flight._with_suspects == set()
    world.run(4_000)
    assert client.core.is_joined


def test_stale_topic_error_waits_for_the_coordinator_to_notice() -> None:
    world, client = joined(3)
    (record, *_) = client.take()
    world.coordinator.settle_errors = [StaleTopic("topic recreated")]
    client.core.in_flight.ack(record)
    world.run(60)
    assert client.core.assignment == {ZERO}


def settle_bodies(client: Client) -> list[SettleRequest]:
    return [one for one in client.requests if isinstance(one, SettleRequest)]


def test_acks_too_large_for_one_request_are_split_and_all_stored() -> None:
    world, client = joined(1_000, partitions=2)
    records = client.take(2_000)
    for record in records:
        assert client.core.in_flight.fail(record, NACK, -1, "E" * 2_000)
    wanted = client.core.flush(world.now_ms)
    world.run()
    assert client.core.is_flushed(wanted)
    assert max(size_of(one) for one in settle_bodies(client)) < 1 << 16
    for partition in range(2):
        assert world.coordinator.ledger(partition).retries == dict.fromkeys(range(1_000), 2)


def test_delivery_stops_while_acks_exceed_one_request() -> None:
    world, client = joined(2_000)
    for record in client.take(1_000):
        assert client.core.in_flight.fail(record, NACK, 60_000, "E" * 2_000)
    client.lost = True
    world.run(60)
    assert client.core.partitions[ZERO].outbox.has_ack_backlog
    assert client.offsets() == []
    client.lost = False
    world.run(60)
    assert client.offsets() == list(range(1_000, 2_000))


def test_oldest_ack_is_sent_alone_when_the_coordinator_is_at_its_limit() -> None:
    """The coordinator accepts only what advances the offset, and does not say what it accepted."""
    world, client = joined(40)
    serve = world.coordinator.settle
    taken: set[int] = set()

    def full(body: SettleRequest) -> object:
        (row,) = body.partitions
        head = world.coordinator.ledger().committed
        fits = [one for one in row.failed if one.start == head or one.start in taken]
        taken.update(one.start for one in fits)
        if len(fits) == len(row.failed):
            return serve(body)
        refusal = Busy("too many unacknowledged ranges").info()
        return SettleResponse([SettleResult(head, [], [], is_full=True, error=refusal)])

    world.coordinator.settle = full  # type: ignore[method-assign, assignment]  # patch this instance
    for record in client.take():
        assert client.core.in_flight.fail(record, NACK, 0, "bad")
    for _ in range(40):
        world.run(1_000)
        client.ack(*client.take())
    world.run(1_000)
    assert world.coordinator.ledger().committed == 40


def test_log_divergence_is_reported_to_the_coordinator_before_the_application() -> None:
    world, client = joined(3)
    client.take()
    assigned = client.core.partitions[ZERO]
    assert assigned.fetch_state is not None
    end, epoch = assigned.fetch_state.read_to
    client.requests.clear()
    assigned.fetch_state.report_once(LogDiverged("others have their offsets"))
    assert assigned.fetch_state.error is None
    world.run(500)
    (body,) = [one for one in client.requests if isinstance(one, SettleRequest)]
    assert [(row.acked, row.read) for row in body.partitions] == [([], ((epoch, end),))]
    assert assigned.commit_entry(end).read == ((epoch, end),)
    assigned.fetch_state.attempts = DIVERGED_ATTEMPTS
    assigned.fetch_state.report_once(error := LogDiverged("no coordinator has mended that"))
    assert assigned.fetch_state.error is error


def test_no_late_ack_warning_if_the_application_acked_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world, _ = joined(0)
    world.coordinator.settle_errors = [InvalidRequest("reassigned")]
    world.append(3)
    world.run(500)
    assert not world.coordinator.settle_errors
    assert "acknowledgements" not in caplog.text


def test_refused_partitions_are_sent_in_a_separate_request() -> None:
    world, client = joined(3, partitions=2)
    records = client.take()
    world.coordinator.busy_partitions = {0}
    for offset in range(2):
        client.requests.clear()
        client.ack(*(one for one in records if one.offset == offset))
        world.run(400)
    bodies = [one for one in client.requests if isinstance(one, SettleRequest)]
    assert {tuple(row.partition for row in one.partitions) for one in bodies} == {(0,), (1,)}


def test_flushed_acks_follow_an_outstanding_request_without_delay() -> None:
    world, client = joined(3)
    first, second, third = client.take()
    client.lost, wanted = True, {}
    for record in (first, second):
        client.core.in_flight.ack(record)
        wanted = client.core.flush(world.now_ms)
        client.turn()
    client.lost = False
    while client.turn():
        pass
    assert client.core.is_flushed(wanted)
    client.core.in_flight.ack(third)
    client.turn()
    assert acked_rows(client) == [[0, 1], [1, 2]], "unflushed acks are still batched"
