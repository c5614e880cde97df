"""`ringlog soak` passes against a healthy broker, and detects foreign or missing records."""

import json
import shlex
from pathlib import Path

import pytest

from ringlog.client import Admin
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.network.io_thread import monotonic_ms
from ringlog.tools.history.journal import Journal
from ringlog.tools.history.report import check_file
from ringlog.tools.soak.load import Load
from ringlog.tools.soak.soak import Soak
from tests.fixtures.processes import CliBroker, command
from tests.fixtures.waiting import until


def topics(broker: CliBroker) -> list[str]:
    with Admin(broker.address) as admin:
        return admin.list_topics()


def test_clean_run_passes_and_foreign_record_is_reported(tmp_path: Path) -> None:
    with CliBroker(tmp_path) as broker:
        options = ("--check", "--duration", "1.5", "--rest-every", "1", "--json")
        result = broker.run("soak", "verified", *options)
        assert result.returncode == 0, result.stderr
        report = json.loads(result.stdout)
        verdict = report["verdict"]
        assert report["acknowledged"] == verdict["acknowledged"] == verdict["judged"] > 0
        assert verdict["read"] >= 2 * verdict["judged"], "a reader and a group"
        assert report["history"] == ""
        assert topics(broker) == []

        produce = shlex.join(command("produce", "verified", "-b", broker.address))
        foreign_producer = f"echo not-mine | {produce}"
        path = tmp_path / "history"
        with_fault = ("--duration", "1", "--fault", foreign_producer, "--fault-every", "0.5")
        result = broker.run("soak", "verified", "--check", *with_fault, "--history", path)
        assert result.returncode == 6, result.stderr
        assert b"phantom" in result.stdout
        assert b"not-mine" in result.stdout
        assert topics(broker) == ["verified"], "evidence is kept"
    assert check_file(path).anomalies == {"phantom": 1}


def test_a_foreign_record_is_the_only_anomaly_of_an_interrupted_run(tmp_path):
    with CliBroker(tmp_path) as broker:
        produce = shlex.join(command("produce", "verified", "-b", broker.address))
        # The fault runs once and ends the run itself, so the machine's speed does not matter.
        once = shlex.join(["mkdir", str(tmp_path / "injected")])
        fault = f"if {once}; then echo not-mine | {produce}; kill -INT $PPID; fi"
        options = ("--duration", "600", "--fault", fault, "--fault-every", "0.5", "--json")
        result = broker.run("soak", "verified", "--check", *options, "--history", tmp_path / "kept")
    assert result.returncode == 6, result.stderr
    report = json.loads(result.stdout)
    assert report["verdict"]["anomalies"] == {"phantom": 1}
    assert report["verdict"]["judged"] == report["acknowledged"] > 0


def test_deleted_records_count_as_lost_unless_deletions_are_allowed(tmp_path: Path) -> None:
    with CliBroker(tmp_path) as broker:
        where = ("verified", "--partition", "0", "--before-offset", "-1", "-b", broker.address)
        fault = shlex.join(command("topic", "delete-records", *where))
        options = ("--check", "--duration", "2", "--fault", fault, "--fault-every", "0.5", "--json")
        result = broker.run("soak", "verified", *options)
        assert result.returncode == 6, result.stderr
        found = json.loads(result.stdout)["verdict"]["anomalies"]
        assert found["deleted"] == 1
        assert found["lost"] > 0

        result = broker.run("soak", "verified", *options, "--deletions")
        assert result.returncode == 0, result.stderr
        verdict = json.loads(result.stdout)["verdict"]
        assert verdict["deleted"] > 0
        assert verdict["judged"] == verdict["sent"] - verdict["deleted"] > 0


def leave_the_group(soak: Soak) -> None:
    """Run a soak phase whose only group member stops before the records arrive."""
    with soak.phase() as part:
        part.members[0].stop()
        until(lambda: part.acknowledged > 100)


@pytest.mark.long
def test_records_never_delivered_to_group_are_reported(tmp_path: Path) -> None:
    with CliBroker(tmp_path) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("verified")
        load = Load("verified", broker.address, members=1, patience_s=15)
        path = tmp_path / "history"
        with (
            Journal(path, load.topic, monotonic_ms, group=load.group) as journal,
            pytest.raises(DeadlineExceeded, match="the group did not get"),
        ):
            leave_the_group(Soak(journal, load))
        found = check_file(path)
    assert set(found.anomalies) == {"missed"}
    assert found.judged == found.sent > 100
