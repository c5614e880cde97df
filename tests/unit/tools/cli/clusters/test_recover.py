"""Tests for the replica choice, messages and confirmation of `ringlog cluster recover`."""

import time

import click
import msgspec
import pytest

from ringlog.broker.handlers.admin.replica_recovery import (
    FLUSH_TIMEOUT_MS,
    LEADER_WAIT_MS,
    RECOVERY_POLL_MS,
)
from ringlog.client.errors import DeadlineExceeded, LeaderNotAvailable
from ringlog.client.topic_info import PartitionInfo
from ringlog.tools.cli import main
from ringlog.tools.cli.clusters import recover
from ringlog.tools.cli.exits import Exit
from tests.faults.brokers import VALUES, Brokers
from tests.unit.broker.core_bench import batch
from tests.unit.broker.plans_bench import apply, plan
from tests.unit.tools.bench_admin import BenchAdmin

END = len(VALUES)


@pytest.fixture
def brokers(monkeypatch: pytest.MonkeyPatch) -> Brokers:
    """Three replicas, of which broker 2 is one record behind, and one spare broker."""
    made = Brokers(spare=1)
    made.cut_link(1, 2)
    made.cut_link(2, 3)
    assert made.send(batch(b"more")) == [END]
    monkeypatch.setattr(recover, "Admin", BenchAdmin)
    monkeypatch.setattr(time, "sleep", lambda seconds: made.advance(int(seconds * 1000)))
    BenchAdmin.brokers, BenchAdmin.alone, BenchAdmin.asked = made, None, []
    return made


def lose_the_majority(brokers: Brokers) -> None:
    brokers.kill(1)
    brokers.advance(10_000)
    assert brokers.leaders() == []


def run(*arguments: str) -> int:
    return main(["cluster", "recover", *arguments])


def test_partition_with_a_leader_needs_no_recovery(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("t", "--unsafe") == Exit.DONE
    assert "nothing to recover" in capsys.readouterr().out
    assert BenchAdmin.asked == []
    assert brokers.leader == 1


def test_without_unsafe_only_reports_replicas_and_possible_loss(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    lose_the_majority(brokers)
    assert run() == Exit.FAILED
    out, err = capsys.readouterr()
    assert out.splitlines()[0] == "t-0 has no leader"
    for line in (
        "t-0 has no leader",
        "broker 1: it does not answer",
        f"broker 2: offsets 0 to {END} (exclusive)",
        f"broker 3: offsets 0 to {END + 1} (exclusive)",
        f"from broker 3 LOSES any records that the other replicas held from offset {END + 1} on",
    ):
        assert line in out
    assert "nothing was changed" in err
    brokers.advance(10_000)
    assert brokers.leaders() == []


def test_waits_for_leadership_to_stabilize_after_a_crash(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    """A leader that has lost its majority takes a while to step down."""
    brokers.kill(3)
    brokers.kill(2)
    brokers.advance(100)
    assert brokers.leaders() == [1]
    assert run() == Exit.FAILED
    assert "t-0 has no leader" in capsys.readouterr().out


def test_uncertain_partition_is_reported_but_not_recovered(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    brokers.kill(3)
    brokers.kill(2)
    brokers.advance(100)
    monkeypatch.setattr(time, "sleep", lambda _seconds: None)
    assert run("--unsafe", "--yes") == Exit.FAILED
    out, err = capsys.readouterr()
    assert "t-0: broker 1 is the leader, but has only 1 of 3 replicas" in err
    assert "nothing to recover" not in out
    assert BenchAdmin.asked == []


def test_declined_confirmation_changes_nothing(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    lose_the_majority(brokers)
    monkeypatch.setattr(click, "confirm", lambda *_text, **_named: False)
    assert run("t", "--unsafe") == Exit.FAILED
    brokers.advance(10_000)
    assert brokers.leaders() == []


def test_recovers_from_the_most_up_to_date_replica(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    lose_the_majority(brokers)
    assert run("t", "--unsafe", "--yes") == Exit.DONE
    assert "recovered t-0 from broker 3" in capsys.readouterr().err
    brokers.until(lambda: brokers.leaders() == [3])
    assert brokers.count_served(3) == END + 1


def test_can_recover_from_a_replica_that_a_plan_is_adding(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    apply(brokers, plan(brokers, "replace", 3, 4))
    group = brokers.partition_on(1).group
    brokers.until(lambda: group.configuration.learners and not group.is_changing)
    brokers.kill(3)
    brokers.advance(1_500)
    lose_the_majority(brokers)
    assert run("t", "--unsafe", "--yes") == Exit.DONE
    assert "lists broker 4 as a replica" in capsys.readouterr().err
    brokers.until(brokers.leaders)
    assert brokers.count_served(brokers.leader) == END + 1


@pytest.mark.parametrize("partition", ["1", "-1"])
def test_unknown_partition_is_rejected(
    brokers: Brokers, capsys: pytest.CaptureFixture[str], partition: str
) -> None:
    assert brokers.leader == 1
    assert run("t", "--partition", partition) == Exit.USAGE
    assert f"t has partitions 0 to 0, not {partition}" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [("--partition", "0"), ("t", "--yes")])
def test_incomplete_option_combinations_are_rejected(arguments: tuple[str, ...]) -> None:
    assert run(*arguments) == Exit.USAGE


def test_broker_with_a_damaged_replica_is_still_queried_for_other_partitions() -> None:
    """Skipping that broker could make the recovery choose an older replica."""
    asked: list[tuple[str, int]] = []

    class Damaged:
        def digest_replica(self, topic: str, _partition: int, broker: int) -> None:
            asked.append((topic, broker))
            error = DeadlineExceeded("it did not end")
            if broker == 2:
                error.__cause__ = LeaderNotAvailable("its replica is damaged")
            raise error

    away: dict[int, str] = {}
    for topic in ("a", "b"):
        row = PartitionInfo(0, -1, 1, (1, 2), 0, 0, 0, 0)
        recover._query_replicas(Damaged(), away, (topic, row))  # type: ignore[arg-type]  # partial fake
    assert asked == [("a", 1), ("a", 2), ("b", 2)]


def test_advice_about_clients_is_printed_before_and_after(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    lose_the_majority(brokers)
    run("t")
    assert "stop the producers and consumers" in capsys.readouterr().err
    run("t", "--unsafe", "--yes")
    reported = capsys.readouterr().err
    assert f"the recovered end offset is {END + 1}" in reported
    assert "applications that store their own offsets must lower them" in reported


def test_request_timeout_exceeds_the_brokers_recovery_time() -> None:
    assert recover.REQUEST_TIMEOUT_MS > LEADER_WAIT_MS + FLUSH_TIMEOUT_MS + 2 * RECOVERY_POLL_MS


@pytest.mark.usefixtures("brokers")
def test_warns_if_internal_topics_may_be_missing(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run() == Exit.DONE
    assert "nothing to recover" in capsys.readouterr().out
    cut = "1000 of 1001 troubles are told"
    status = msgspec.structs.replace(BenchAdmin().cluster_status(), warnings=(cut,))
    monkeypatch.setattr(BenchAdmin, "cluster_status", lambda _: status)
    assert run() == Exit.FAILED
    out, err = capsys.readouterr()
    assert "nothing to recover" not in out
    assert err.count(f"{cut}: internal topics may be missing") == 1
