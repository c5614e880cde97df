"""Unsafe recovery from one replica, which is allowed only when the majority is lost."""

import errno
import json
from functools import partial

import pytest

from ringlog.broker.handlers.admin.replica_recovery import LEADER_WAIT_MS, RECORD_PREFIX
from ringlog.client.errors import DiskFull, InvalidRequest, RequestTimedOut
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import (
    DigestReplicaRequest,
    DigestReplicaResponse,
    ForceReplicaRequest,
    ForceReplicaResponse,
)
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call
from tests.faults.brokers import VALUES, Brokers, served
from tests.unit.broker.core_bench import Bench, FakeReply, batch

END = len(VALUES)


@pytest.fixture
def brokers() -> Brokers:
    """Return a cluster that has lost brokers 1 and 2 with their disks."""
    made = Brokers()
    made.kill(1)
    made.kill(2)
    made.advance(10_000)
    assert made.leaders() == []
    return made


def request_for(bench: Bench) -> ForceReplicaRequest:
    """Return a recovery request that matches the current log."""
    look = DigestReplicaRequest("t", b"", 0, -1, 0, 1)
    found = bench.request(m.ApiKey.DIGEST_REPLICA, look, DigestReplicaResponse)
    return ForceReplicaRequest("t", b"", 0, found.last_epoch, found.log_end, "a fire", 10_000)


def force(
    brokers: Brokers, request: ForceReplicaRequest | None = None, number: int = 3
) -> FakeReply:
    bench = brokers.bench(number)
    reply = bench.send(m.ApiKey.FORCE_REPLICA, request or request_for(bench))
    brokers.until(lambda: reply.done)
    return reply


def test_recovery_continues_from_the_replica_and_others_join(brokers: Brokers) -> None:
    done = force(brokers).result(ForceReplicaResponse)
    assert done.voters_before == [brokers.directory_id(number) for number in (1, 2, 3)]
    brokers.until(lambda: brokers.leaders() == [3] and brokers.serves(3))
    assert brokers.partition_on(3).leader_epoch >= done.leader_epoch
    assert brokers.produce(b"next") == [END]
    for number in (1, 2):
        brokers.wipe(number)
        brokers.start(number)
    brokers.until(
        lambda: all(brokers.partition_on(n).high_watermark == END + 1 for n in (1, 2)),
        patience_ms=2_000_000,
    )
    everybody = {brokers.directory_id(number) for number in (1, 2, 3)}
    brokers.until(
        lambda: set(brokers.partition_on(brokers.leader).group.configuration.voters) == everybody,
        patience_ms=2_000_000,
    )


def test_recovery_survives_a_crash_and_leaves_an_audit_file(brokers: Brokers) -> None:
    force(brokers)
    brokers.until(lambda: brokers.leaders() == [3])
    brokers.crash_all(CrashMode.LOSE_ALL)
    root = brokers.disk(3).directory()
    (name,) = [name for name in root.names() if name.startswith(RECORD_PREFIX)]
    record = json.loads(root.open(name).pread(1 << 16, 0))
    assert (record["reason"], record["log_end"]) == ("a fire", END)
    assert record["voters_before"] == [brokers.directory_id(number) for number in (1, 2, 3)]
    brokers.start(3)
    brokers.until(lambda: brokers.leaders() == [3] and brokers.serves(3))


def test_lost_brokers_that_return_become_followers() -> None:
    """They return with their old disks, form a majority of the old voters and have higher terms."""
    brokers = Brokers()
    brokers.cut_link(1, 3)
    brokers.cut_link(2, 3)
    for _ in range(5):
        brokers.kill(1)
        brokers.start(1)
        brokers.until(brokers.leaders)
    brokers.kill(1)
    brokers.kill(2)
    brokers.cut.clear()
    brokers.advance(10_000)
    force(brokers)
    brokers.until(lambda: brokers.leaders() == [3])
    assert brokers.produce(b"next") == [END]
    epoch = brokers.partition_on(3).leader_epoch
    for number in (1, 2):
        brokers.start(number)
    brokers.advance(2_000_000)
    # Leadership may since have moved to the preferred broker, which has caught up.
    assert brokers.partition_on(brokers.leader).leader_epoch >= epoch
    assert served(brokers.bench(brokers.leader)) == [*VALUES, b"next"]
    everybody = {brokers.directory_id(number) for number in (1, 2, 3)}
    assert set(brokers.partition_on(brokers.leader).group.configuration.voters) == everybody


def test_partition_with_a_leader_is_not_recovered(brokers: Brokers) -> None:
    request = request_for(brokers.bench(3))
    reply = brokers.bench(3).send(m.ApiKey.FORCE_REPLICA, request)
    brokers.start(2)
    brokers.until(lambda: reply.done)
    with pytest.raises(InvalidRequest, match="has a leader"):
        reply.result(ForceReplicaResponse)
    assert brokers.partition_on(3).group.configuration.voters != (brokers.directory_id(3),)


def test_log_that_changed_since_inspection_is_rejected(brokers: Brokers) -> None:
    request = request_for(brokers.bench(3))
    request = ForceReplicaRequest("t", b"", 0, request.last_epoch, END - 1, "a fire", 10_000)
    with pytest.raises(InvalidRequest, match="has changed"):
        force(brokers, request).result(ForceReplicaResponse)


def test_recovery_does_not_run_without_its_audit_file(brokers: Brokers) -> None:
    bench = brokers.bench(3)
    reply = bench.send(m.ApiKey.FORCE_REPLICA, request_for(bench))
    brokers.advance(LEADER_WAIT_MS - 1_000)
    assert not reply.done
    bench.disk.fail(Call.WRITE, name=RECORD_PREFIX, code=errno.ENOSPC)
    brokers.until(lambda: reply.done)
    with pytest.raises(DiskFull):
        reply.result(ForceReplicaResponse)
    assert brokers.leaders() == []


def test_replica_that_discarded_its_log_has_nothing_to_recover() -> None:
    brokers = Brokers()
    brokers.bench(3).hold_flushes = True
    brokers.refetch(3)
    for number in (1, 2):
        brokers.kill(number)
    brokers.advance(10_000)
    with pytest.raises(InvalidRequest, match="has no log"):
        force(brokers).result(ForceReplicaResponse)


def test_only_records_held_solely_by_the_old_majority_are_lost() -> None:
    """This is the documented cost of an unsafe recovery."""
    brokers = Brokers()
    brokers.cut_link(1, 3)
    brokers.cut_link(2, 3)
    assert brokers.send(batch(b"only 1 and 2 have it")) == [END]
    brokers.kill(1)
    brokers.kill(2)
    brokers.advance(10_000)
    force(brokers)
    brokers.until(lambda: brokers.leaders() == [3] and brokers.serves(3))


def test_intact_replica_restores_a_damaged_majority() -> None:
    brokers = Brokers()
    for number in (1, 2, 3):
        brokers.kill(number)
    for number in (1, 2):
        brokers.flip(number, "t-0/raft-log", 3)
    for number in (1, 2, 3):
        brokers.start(number)
    brokers.advance(10_000)
    assert brokers.leaders() == []
    force(brokers)
    brokers.until(lambda: brokers.leaders() == [3] and brokers.serves(3))
    brokers.until(
        lambda: brokers.is_caught_up(1) and brokers.is_caught_up(2), patience_ms=2_000_000
    )


@pytest.mark.parametrize("log_start", [1, 4, END + 1, END + 4])
@pytest.mark.parametrize("written", [1, 8])
def test_old_disks_whose_log_start_has_advanced_are_re_replicated(
    log_start: int, written: int
) -> None:
    """The log start moves within a segment or with the base, before or after the recovered end."""
    brokers = Brokers()
    brokers.kill(3)
    for value in VALUES[:6]:
        brokers.produce(value)
    brokers.delete_records(log_start)
    brokers.advance(1_000)
    brokers.kill(1)
    brokers.kill(2)
    brokers.start(3)
    brokers.advance(10_000)
    force(brokers)
    brokers.until(lambda: brokers.leaders() == [3] and brokers.serves(3))
    brokers.produce(*[b"next"] * written)
    brokers.start(1)
    brokers.start(2)
    brokers.until(lambda: len(brokers.partition_on(3).group.configuration.voters) == 3)
    brokers.advance(1_000)
    brokers.kill(3)
    brokers.until(lambda: brokers.leaders() and brokers.partition_on(brokers.leader).is_ready)
    assert served(brokers.bench(brokers.leader)) == VALUES + [b"next"] * written


@pytest.mark.parametrize("log_start", [1, 4])
def test_old_disks_keep_a_log_with_the_same_start_as_the_recovered_one(log_start: int) -> None:
    brokers = Brokers()
    brokers.delete_records(log_start)
    brokers.advance(1_000)
    brokers.kill(1)
    brokers.kill(2)
    brokers.advance(10_000)
    force(brokers)
    brokers.start(1)
    brokers.start(2)
    brokers.until(lambda: len(brokers.partition_on(3).group.configuration.voters) == 3)
    assert (brokers.discarded_replicas(1), brokers.discarded_replicas(2)) == (0, 0)
    brokers.until(partial(brokers.try_to_lead, 3))
    brokers.refetch(2)
    brokers.advance(5_000)
    assert brokers.is_caught_up(2)
    assert brokers.discarded_replicas(2) == 1, (
        "entries from before the recovery cause no second discard"
    )


@pytest.mark.parametrize("is_in_time", [True, False])
def test_recovery_succeeds_only_once_it_is_durable(brokers: Brokers, *, is_in_time: bool) -> None:
    bench = brokers.bench(3)
    bench.hold_flushes = True
    reply = bench.send(m.ApiKey.FORCE_REPLICA, request_for(bench))
    brokers.advance(LEADER_WAIT_MS + 1_000)
    assert not reply.done
    bench.hold_flushes = not is_in_time
    brokers.until(lambda: reply.done)
    assert reply.error is None if is_in_time else isinstance(reply.error, RequestTimedOut)
