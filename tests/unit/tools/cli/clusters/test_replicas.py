"""Tests for the output and exit codes of `ringlog cluster compare` and `refetch`."""

import json

import msgspec
import pytest

from ringlog.client.errors import InvalidRequest
from ringlog.client.topic_info import NOT_THERE, TopicInfo
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from tests.faults.brokers import VALUES, Brokers
from tests.faults.test_wrong_blocks import misdirect
from tests.unit.broker.core_bench import Bench, batch
from tests.unit.broker.replicated import Replicated
from tests.unit.tools.bench_admin import BenchAdmin

END = len(VALUES)


@pytest.fixture
def brokers(monkeypatch: pytest.MonkeyPatch) -> Brokers:
    made = Brokers()
    monkeypatch.setattr("ringlog.client.Admin", BenchAdmin)
    BenchAdmin.brokers, BenchAdmin.alone = made, None
    return made


def test_equal_replicas_are_reported_as_equal(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["cluster", "compare", "t"]) == Exit.DONE
    reported = f"t-0: equal on brokers 1, 2, 3: offsets 0 to {END} (exclusive)\n"
    assert capsys.readouterr() == (reported, "")
    assert brokers.leader == 1


def test_empty_partition_is_not_reported_as_equal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("ringlog.client.Admin", BenchAdmin)
    BenchAdmin.brokers, BenchAdmin.alone = Replicated(), None
    assert main(["cluster", "compare", "t"]) == Exit.DONE
    assert capsys.readouterr() == ("t-0: no records to compare\n", "")


def test_difference_exits_6_and_the_suggested_refetch_fixes_it(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    brokers.diverge(3, b"!")
    assert main(["cluster", "compare", "t"]) == Exit.DAMAGED
    out, err = capsys.readouterr()
    assert "DIFFER: broker 3 disagrees with brokers 1, 2" in out
    assert "ringlog cluster refetch t 0 3" in err
    assert main(["cluster", "compare", "t", "--json"]) == Exit.DAMAGED
    (row,) = json.loads(capsys.readouterr().out)
    assert row["differences"][0]["odd"] == [3]
    assert main(["cluster", "refetch", "t", "0", "3"]) == Exit.DONE
    brokers.until(lambda: brokers.is_caught_up(3))
    assert main(["cluster", "compare", "t"]) == Exit.DONE


def test_corruption_on_the_leader_is_detected(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    """If the bad copy spread to another replica, the majority vote would blame the good one."""
    misdirect(brokers, 1)
    assert main(["cluster", "compare", "t"]) == Exit.FAILED
    out, err = capsys.readouterr()
    assert (
        "t-0: broker 1 was not compared: the requested records of partition t-0 are damaged" in out
    )
    assert "refetch" not in err
    brokers.until(lambda: brokers.repaired_segments(1) == 1)
    assert main(["cluster", "compare", "t"]) == Exit.DONE


def test_offline_broker_is_reported_with_exit_1(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    brokers.kill(2)
    assert main(["cluster", "compare", "t", "--partition", "0"]) == Exit.FAILED
    out = capsys.readouterr().out
    assert "t-0: equal on brokers 1, 3" in out
    assert "t-0: broker 2 was not compared: it does not answer" in out


def test_replicas_are_compared_without_a_leader(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    brokers.cut_link(2, 3)
    brokers.kill(1)
    brokers.advance(5_000)
    assert brokers.leaders() == []
    assert main(["cluster", "compare", "t"]) == Exit.FAILED
    out = capsys.readouterr().out
    assert f"t-0: equal on brokers 2, 3: offsets 0 to {END} (exclusive)" in out
    assert "t-0: broker 1 was not compared: the broker is down" in out


def test_broker_known_to_be_offline_is_not_queried(
    brokers: Brokers, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert brokers.leader == 1
    describe = BenchAdmin.describe_topic

    def without_broker_2(admin: BenchAdmin, name: str) -> TopicInfo:
        found = describe(admin, name)
        conditions = tuple(
            NOT_THERE if broker == 2 else "" for broker in found.partitions[0].replicas
        )
        row = msgspec.structs.replace(found.partitions[0], conditions=conditions)
        return msgspec.structs.replace(found, partitions=(row,))

    monkeypatch.setattr(BenchAdmin, "describe_topic", without_broker_2)
    monkeypatch.setattr(BenchAdmin, "asked", [])
    assert main(["cluster", "compare", "t"]) == Exit.FAILED
    assert set(BenchAdmin.asked) == {1, 3}
    assert "t-0: broker 2 was not compared: the broker is down" in capsys.readouterr().out


def test_single_replica_has_nothing_to_compare(
    brokers: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    assert brokers.leader == 1
    alone = BenchAdmin.alone = Bench()
    alone.create()
    alone.produce(batch())
    assert main(["cluster", "compare", "t"]) == Exit.DONE
    assert "only one replica" in capsys.readouterr().out


def test_unknown_partition_and_refetch_of_the_leader_are_rejected(brokers: Brokers) -> None:
    assert brokers.leader == 1
    assert main(["cluster", "compare", "t", "--partition", "7"]) == Exit.USAGE
    with pytest.raises(InvalidRequest):
        BenchAdmin().refetch_replica("t", 0, 1)
