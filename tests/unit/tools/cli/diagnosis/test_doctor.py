"""Tests for the addresses that `ringlog doctor` queries, and for its exit codes."""

import json
from collections.abc import Sequence

import msgspec
import pytest

from ringlog import __version__, speedups
from ringlog.client.cluster_info import BrokerInfo, TopicTrouble
from ringlog.client.errors import NoBrokerReachable
from ringlog.tools.cli import main
from ringlog.tools.cli.diagnosis import doctor
from ringlog.tools.cli.diagnosis.doctor_checks import BrokerProbe
from ringlog.tools.cli.exits import Exit
from tests.unit.tools.cli.diagnosis.test_doctor_checks import HEALTHY, VIEW


class Cluster:
    """Fake brokers by address, queried without a network."""

    def __init__(self) -> None:
        self.brokers: dict[str, tuple[int, dict[str, object]]] = {}
        self.advertised: list[BrokerInfo] = []
        self.dialled: list[str] = []
        self.view = VIEW

    def ask(self, address: str) -> tuple[BrokerProbe, Sequence[BrokerInfo]]:
        self.dialled.append(address)
        if address not in self.brokers:
            raise NoBrokerReachable("nobody", reasons=((address, "connection refused"),))
        number, changes = self.brokers[address]
        changes = {"broker_version": __version__, **changes}
        answer = msgspec.structs.replace(HEALTHY, broker_id=number, **changes)
        now_ms = HEALTHY.now_ms
        return BrokerProbe(address, answer, now_ms, now_ms, self.view), self.advertised


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    made = Cluster()
    monkeypatch.setattr(doctor, "_query_broker", made.ask)
    monkeypatch.setattr(doctor, "zookeeper_checks", lambda _probes: [])
    return made


def examine(capsys: pytest.CaptureFixture[str], servers: str) -> tuple[int, list[list[str]]]:
    code = main(["doctor", "--json", "-b", servers])
    out, err = capsys.readouterr()
    assert err == ""
    return code, [list(row.values()) for row in json.loads(out)]


def test_each_given_and_advertised_address_is_queried_once(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.brokers = {"h:1": (0, {}), "h:2": (1, {}), "h:3": (2, {})}
    cluster.advertised = [BrokerInfo(i, f"h:{i + 1}", "") for i in range(3)]
    code, rows = examine(capsys, "h:1,h:2,h:1")
    assert code == Exit.DONE
    assert sorted(cluster.dialled) == ["h:1", "h:2", "h:3"]
    assert [row[:3] for row in rows if row[1] == "advertised"] == [
        ["h:1", "advertised", "ok"],
        ["h:2", "advertised", "ok"],
        ["h:3", "advertised", "ok"],
    ]


def test_broker_with_two_addresses_is_checked_once(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.brokers = {"h:1": (0, {}), "i:1": (0, {})}
    cluster.advertised = [BrokerInfo(0, "h:1", "")]
    _code, rows = examine(capsys, "i:1")
    assert [row[0] for row in rows if row[1] == "clock"] == ["i:1"]
    assert cluster.dialled == ["i:1", "h:1"]


def test_no_reachable_broker_exits_4_with_the_reason(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    code, rows = examine(capsys, "h:1,h:2")
    assert code == Exit.UNREACHABLE
    assert rows == [
        ["h:1", "dial", "WRONG", "connection refused"],
        ["h:2", "dial", "WRONG", "connection refused"],
    ]


def test_one_unreachable_broker_exits_1(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.brokers = {"h:1": (0, {})}
    cluster.advertised = [BrokerInfo(0, "h:1", "")]
    code, rows = examine(capsys, "h:1,h:2")
    assert code == Exit.FAILED
    assert ["h:2", "dial", "WRONG", "connection refused"] in rows


def test_unreachable_advertised_address_exits_1(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.brokers = {"h:1": (0, {})}
    cluster.advertised = [BrokerInfo(0, "inner:1", "")]
    code, rows = examine(capsys, "h:1")
    assert code == Exit.FAILED
    (row,) = [row for row in rows if row[1] == "advertised"]
    assert row[:3] == ["inner:1", "advertised", "WRONG"]
    assert "connection refused" in row[3]


def test_damage_exits_6_regardless_of_other_problems(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.brokers = {"h:1": (0, {"damaged": ["t-0: bad"], "free_bytes": 0})}
    cluster.advertised = [BrokerInfo(0, "h:1", "")]
    assert examine(capsys, "h:1")[0] == Exit.DAMAGED


def test_notes_alone_exit_0(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.brokers = {"h:1": (0, {"warnings": ["t: flush.policy=os"]})}
    cluster.advertised = [BrokerInfo(0, "h:1", "")]
    assert examine(capsys, "h:1")[0] == Exit.DONE


def test_report_includes_the_cluster_status(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.brokers = {"h:1": (0, {})}
    cluster.advertised = [BrokerInfo(0, "h:1", "")]
    row = TopicTrouble("t", 3, "no leader for partition t-3")
    cluster.view = msgspec.structs.replace(VIEW, troubles=(row,))
    code, rows = examine(capsys, "h:1")
    assert code == Exit.FAILED
    assert rows[-1] == ["t-3", "topics", "WRONG", "no leader for partition t-3"]


def test_default_output_is_a_table(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.brokers = {"h:1": (0, {"damaged": ["t-0: \x1b[31mbad"]})}
    assert main(["doctor", "-b", "h:1"]) == Exit.DAMAGED
    out = capsys.readouterr().out
    assert "DAMAGE" in out
    assert "\x1b" not in out


def test_invalid_address_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "-b", "nowhere"]) == Exit.USAGE
    assert "it has no port; write nowhere:5555" in capsys.readouterr().err


def test_report_names_the_codec(capsys, broker):
    main(["doctor", "-b", broker.address])
    assert capsys.readouterr().out.endswith(f"ion: {speedups.slowness_warning() or 'compiled'}\n")
