"""`ringlog cluster recover`: what it proposes, what it says, and when it does it."""

import time

import click
import msgspec
import pytest

from ringlog.broker.handlers.replica_recovery import DURABLE_MS, RECOVERY_POLL_MS, WATCH_MS
from ringlog.client.errors import DeadlineExceeded, LeaderNotAvailable
from ringlog.client.topic_info import PartitionInfo
from ringlog.tools.cli import main, recover
from ringlog.tools.cli.exits import Exit
from tests.faults.brokers import VALUES, Brokers
from tests.unit.broker.core_bench import batch
from tests.unit.broker.plans_bench import apply, plan
from tests.unit.tools.bench_admin import BenchAdmin

END = len(VALUES)


@pytest.fixture
def brokers(monkeypatch: pytest.MonkeyPatch) -> Brokers:
    """Five replicas would be better told apart; of three, broker 2 is behind and 1 is lost."""
    made = Brokers(spare=1)
    made.part(1, 2)
    made.part(2, 3)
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


def test_with_a_leader_there_is_nothing_to_do(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("t", "--unsafe") == Exit.DONE
    assert "nothing to recover" in capsys.readouterr().out
    assert BenchAdmin.asked == []
    assert brokers.leader == 1


def test_without_unsafe_it_says_what_is_left_and_what_it_costs(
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
        f"go on from broker 3 LOSES every record from offset {END + 1} on",
    ):
        assert line in out
    assert "nothing was changed" in err
    brokers.advance(10_000)
    assert brokers.leaders() == []


def test_right_behind_a_death_it_waits_until_it_is_known_who_leads(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    """A leader without its majority goes on believing in itself for a while."""
    brokers.kill(3)
    brokers.kill(2)
    brokers.advance(100)
    assert brokers.leaders() == [1]
    assert run() == Exit.FAILED
    assert "t-0 has no leader" in capsys.readouterr().out


def test_what_stays_uncertain_is_told_and_not_touched(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    brokers.kill(3)
    brokers.kill(2)
    brokers.advance(100)
    monkeypatch.setattr(time, "sleep", lambda _seconds: None)
    assert run("--unsafe", "--yes") == Exit.FAILED
    out, err = capsys.readouterr()
    assert "t-0: broker 1 leads it, with 1 of 3 replicas" in err
    assert "nothing to recover" not in out
    assert BenchAdmin.asked == []


def test_it_asks_and_takes_no_for_an_answer(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    lose_the_majority(brokers)
    monkeypatch.setattr(click, "confirm", lambda *_text, **_named: False)
    assert run("t", "--unsafe") == Exit.FAILED
    brokers.advance(10_000)
    assert brokers.leaders() == []


def test_it_goes_on_from_the_newest_replica(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    lose_the_majority(brokers)
    assert run("t", "--unsafe", "--yes") == Exit.DONE
    assert "t-0 goes on from broker 3" in capsys.readouterr().err
    brokers.until(lambda: brokers.leaders() == [3])
    assert brokers.count_served(3) == END + 1


def test_a_replica_that_a_plan_has_filled_may_be_the_newest(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    apply(brokers, plan(brokers, "replace", 3, 4))
    group = brokers.part_of(1).group
    brokers.until(lambda: group.configuration.learners and not group.is_changing)
    brokers.kill(3)
    brokers.advance(1_500)
    lose_the_majority(brokers)
    assert run("t", "--unsafe", "--yes") == Exit.DONE
    assert "names broker 4 among the replicas" in capsys.readouterr().err
    brokers.until(brokers.leaders)
    assert brokers.count_served(brokers.leader) == END + 1


@pytest.mark.parametrize("partition", ["1", "-1"])
def test_a_partition_that_the_topic_has_not_is_refused(
    brokers: Brokers, capsys: pytest.CaptureFixture[str], partition: str
) -> None:
    assert brokers.leader == 1
    assert run("t", "--partition", partition) == Exit.USAGE
    assert f"t has partitions 0 to 0, not {partition}" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [("--partition", "0"), ("t", "--yes")])
def test_options_that_mean_nothing_are_refused(arguments: tuple[str, ...]) -> None:
    assert run(*arguments) == Exit.USAGE


def test_a_broker_whose_replica_is_damaged_is_asked_about_the_others() -> None:
    """It was passed over, and a recovery went on from an older replica."""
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
        recover._left(Damaged(), away, (topic, row))  # type: ignore[arg-type]  # all it calls
    assert asked == [("a", 1), ("a", 2), ("b", 2)]


def test_what_to_do_about_clients_is_told_before_and_after(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    lose_the_majority(brokers)
    run("t")
    assert "stop the producers and consumers" in capsys.readouterr().err
    run("t", "--unsafe", "--yes")
    told = capsys.readouterr().err
    assert f"its recovered end is offset {END + 1}" in told
    assert "offsets that programs keep for themselves have to be lowered" in told


def test_it_waits_longer_than_a_broker_takes_to_answer() -> None:
    assert recover.ANSWER_MS > WATCH_MS + DURABLE_MS + 2 * RECOVERY_POLL_MS


@pytest.mark.usefixtures("brokers")
def test_it_says_where_it_may_have_overlooked_an_internal_topic(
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
