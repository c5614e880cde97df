"""Tests for the thresholds and advice of the `ringlog doctor` checks."""

import msgspec
import pytest

from ringlog.client.cluster_info import BrokerInfo, BrokerStatus, ClusterStatus, TopicTrouble
from ringlog.client.protocol.messages import DescribeBrokerResponse
from ringlog.client.protocol.replicas import DamageMet
from ringlog.tools.cli.diagnosis.doctor_checks import (
    FEW_OPEN_FILES,
    MAX_SKEW_MS,
    BrokerProbe,
    Check,
    Level,
    address_checks,
    broker_checks,
    cluster_checks,
    view_checks,
)

NOW_MS = 1_000_000
HEALTHY = DescribeBrokerResponse(
    broker_id=3,
    broker_version="1.2.3",
    cluster_id="c",
    pid=1,
    started_ms=0,
    now_ms=NOW_MS,
    listen="h:1",
    advertise="h:1",
    data_directory="/data",
    free_bytes=2048 << 20,
    reserve_bytes=512 << 20,
    open_files=20,
    open_files_limit=FEW_OPEN_FILES,
    flush_policy="majority",
    partitions=7,
    damaged=[],
    warnings=[],
)
ONE = BrokerStatus(
    *(1, "h:1", "h:2", "", 1, "1.2.3"),
    registered=True,
    connected=True,
    replicas=4,
    preferred=2,
    leading=2,
)
TWO, THREE = (
    msgspec.structs.replace(ONE, broker_id=n, endpoint=f"h{n}:1", peer_endpoint=f"h{n}:2")
    for n in (2, 3)
)
VIEW = ClusterStatus(
    *("c", 1, 1, 1, "zk:2181"),
    registry_connected=True,
    registry_trouble="",
    registry_hint="",
    registry_since_ms=0,
    registry_version=1,
    feature_level=1,
    brokers=(ONE, TWO, THREE),
    topics=1,
    partitions=4,
    troubles=(),
    pending_deletions=0,
    warnings=(),
)


def asked(**changes: object) -> BrokerProbe:
    answer = msgspec.structs.replace(HEALTHY, **changes)
    return BrokerProbe("h:1", answer, NOW_MS - 10, NOW_MS + 10, VIEW)


def seen(*changes: dict[str, object], **of_broker: object) -> list[Check]:
    """Run the cluster checks on a healthy status with each set of changes applied."""
    views = [msgspec.structs.replace(VIEW, **change) for change in changes]
    return view_checks([asked(**of_broker)._replace(view=view) for view in views])


def checks(**changes: object) -> dict[str, list[Check]]:
    found: dict[str, list[Check]] = {}
    for check in broker_checks(asked(**changes), "1.2.3"):
        assert check.where == "h:1"
        found.setdefault(check.what, []).append(check)
    return found


def test_healthy_broker_passes_every_check() -> None:
    found = checks()
    assert list(found) == ["version", "clock", "space", "files", "flush", "partitions"]
    assert {check.level for rows in found.values() for check in rows} == {Level.OK}


@pytest.mark.parametrize(
    ("what", "changes", "level", "text"),
    [
        ("version", {"broker_version": "1.2.4"}, Level.NOTE, "broker 1.2.4, this command 1.2.3"),
        ("clock", {"now_ms": NOW_MS + 10 + MAX_SKEW_MS}, Level.OK, "within"),
        ("clock", {"now_ms": NOW_MS + 11 + MAX_SKEW_MS}, Level.WRONG, "1001 ms ahead of"),
        ("clock", {"now_ms": NOW_MS - 10 - MAX_SKEW_MS}, Level.OK, "within"),
        ("clock", {"now_ms": NOW_MS - 11 - MAX_SKEW_MS}, Level.WRONG, "1001 ms behind"),
        ("space", {"free_bytes": 512 << 20}, Level.NOTE, "may soon be rejected"),
        ("space", {"free_bytes": (512 << 20) - 1}, Level.WRONG, "produce requests are rejected"),
        ("space", {"free_bytes": 256 << 20}, Level.WRONG, "free some space, or lower retention.ms"),
        ("space", {"free_bytes": (256 << 20) - 1}, Level.WRONG, "a lagging replica on this broker"),
        ("space", {"free_bytes": 0}, Level.WRONG, "nothing can be deleted"),
        ("space", {"free_bytes": 0, "reserve_bytes": 0}, Level.WRONG, "remove other programs"),
        ("space", {"free_bytes": 1024 << 20}, Level.OK, "1,024 MiB free in /data"),
        ("space", {"free_bytes": (64 << 20) - 1, "reserve_bytes": 0}, Level.WRONG, "almost full"),
        ("space", {"free_bytes": 64 << 20, "reserve_bytes": 0}, Level.NOTE, "may soon be rejected"),
        ("space", {"free_bytes": 128 << 20, "reserve_bytes": 0}, Level.OK, "128 MiB free"),
        ("inodes", {"free_inodes": 99, "reserve_inodes": 100}, Level.WRONG, "are rejected; remove"),
        ("inodes", {"free_inodes": 0}, Level.WRONG, "are rejected; remove"),
        ("inodes", {"free_inodes": 100, "reserve_inodes": 100}, Level.NOTE, "may soon be rejected"),
        ("inodes", {"free_inodes": 200, "reserve_inodes": 100}, Level.OK, "200 free in /data"),
        ("file system", {"file_system": "tmpfs"}, Level.NOTE, "/data is in memory (tmpfs)"),
        ("file system", {"file_system": "overlay"}, Level.NOTE, "/data is on overlayfs"),
        ("files", {"open_files": 3687}, Level.WRONG, "ulimit -n"),
        ("files", {"open_files": 3686}, Level.OK, "3686 open of 4096"),
        ("files", {"open_files_limit": FEW_OPEN_FILES - 1}, Level.NOTE, "ulimit -n 4096"),
        ("files", {"open_files_limit": -1}, Level.OK, "no limit"),
        ("flush", {"warnings": ["t: flush.policy=os"]}, Level.NOTE, "t: flush.policy=os; "),
    ],
)
def test_each_check_at_its_threshold(
    what: str, changes: dict[str, object], level: Level, text: str
) -> None:
    (check,) = checks(**changes)[what]
    assert check.level is level
    assert text in check.text


def test_each_damaged_partition_gets_a_row_with_the_verify_command() -> None:
    rows = checks(damaged=["a-0: bad", "b-1: bad"])["partitions"]
    assert [row.level for row in rows] == [Level.DAMAGE, Level.DAMAGE]
    assert [row.text.split(";")[0] for row in rows] == ["a-0: bad", "b-1: bad"]
    assert all("ringlog log verify /data" in row.text for row in rows)


def test_advertised_address_must_lead_to_its_broker() -> None:
    brokers = [BrokerInfo(3, "h:1", ""), BrokerInfo(4, "h:2", ""), BrokerInfo(5, "h:1", "")]
    good, silent, taken = address_checks([asked()], brokers, {"h:2": "connection refused"})
    assert (good.where, good.level) == ("h:1", Level.OK)
    assert (silent.where, silent.level) == ("h:2", Level.WRONG)
    assert "connection refused; start the broker, or set advertise" in silent.text
    assert taken.level is Level.WRONG
    assert "but broker 3 responds there; fix the advertise setting of broker 5" in taken.text


def test_addresses_from_two_clusters_are_reported() -> None:
    assert cluster_checks([asked(), asked()]) == []
    (check,) = cluster_checks([asked(), asked(cluster_id="d")])
    assert check.level is Level.WRONG
    assert "2 clusters (c, d)" in check.text


def test_healthy_cluster_adds_no_rows() -> None:
    assert seen({}, {"broker_id": 2}) == []


def test_offline_broker_is_reported_once() -> None:
    away = msgspec.structs.replace(THREE, registered=False, connected=False)
    views: list[dict[str, object]] = [
        {"brokers": (ONE, TWO, away)},
        {"broker_id": 2, "brokers": (ONE, TWO, away)},
    ]
    reported = Check(
        "h3:1", "broker", Level.WRONG, "broker 3 is down and holds 4 replicas; start it"
    )
    assert seen(*views) == [reported]
    views[1]["brokers"] = (ONE, TWO, THREE)  # the second broker can still reach broker 3
    assert seen(*views) == []


def test_missing_connection_names_both_brokers() -> None:
    unlinked = msgspec.structs.replace(TWO, connected=False)
    (reported,) = seen({"brokers": (ONE, unlinked, THREE)})
    assert (reported.where, reported.what, reported.level) == ("h2:2", "link", Level.WRONG)
    assert reported.text.startswith("broker 1 has no connection to registered broker 2; either")


def test_leaderless_partitions_are_deduplicated_and_truncated() -> None:
    rows = tuple(TopicTrouble("t", number, "no leader") for number in range(23))
    reported = seen({"troubles": rows}, {"broker_id": 2, "troubles": rows})
    assert reported[0] == Check("t-0", "topics", Level.WRONG, "no leader")
    assert [row.where for row in reported] == [*(f"t-{number}" for number in range(20)), ""]
    assert reported[-1].text == "and 3 more; ringlog cluster status shows them"
    (row,) = seen({"troubles": (TopicTrouble("t", -1, "is deleting"),)})
    assert row.where == "t"


def test_each_warning_becomes_one_note() -> None:
    warnings = ("broker 3 holds 3 partitions without a vote", "t: flush.policy=os")
    views: list[dict[str, object]] = [
        {"warnings": warnings},
        {"broker_id": 2, "warnings": warnings},
    ]
    reported = seen(*views, warnings=["t: flush.policy=os"])
    assert reported == [Check("", "cluster", Level.NOTE, warnings[0])]


@pytest.mark.parametrize(
    ("change", "what", "text"),
    [
        (
            {"registry_trouble": "ZooKeeper was wiped", "registry_hint": "republish"},
            "registry",
            "broker 1: ZooKeeper was wiped; republish",
        ),
        (
            {"registry_connected": False},
            "registry",
            "broker 1: not connected; see ringlog cluster status",
        ),
        (
            {"controller": -1},
            "controller",
            "broker 1: there is no controller; retry in a few seconds",
        ),
    ],
)
def test_registry_problems_fail_the_check(change: dict[str, object], what: str, text: str) -> None:
    assert seen(change) == [Check("zk:2181", what, Level.WRONG, text)]


def test_unscrubbed_data_is_reported_as_unchecked() -> None:
    (row,) = checks()["partitions"]
    assert row.text == (
        "7 on this broker, no damage found so far; the first scrub has not finished; "
        "to check all data now, stop the broker and run ringlog log verify /data"
    )


def test_completed_scrub_is_reported_with_its_age() -> None:
    (row,) = checks(now_ms=10 * 3_600_000, checked_ms=7 * 3_600_000)["partitions"]
    assert row.text == (
        "7 on this broker, no damage found: "
        "all segments closed more than 3 h ago have been verified"
    )


def test_repaired_damage_is_a_note_once_and_a_failure_twice() -> None:
    hour_ms = 3_600_000
    first = DamageMet(hour_ms, "t-0", "t-0/0.log at byte 7: bad CRC")
    found = checks(now_ms=10 * hour_ms, checked_ms=9 * hour_ms, damage_met=(first,))
    (row,) = found["disk"]
    assert (row.level, found["partitions"][0].text) == (
        Level.NOTE,
        "7 on this broker, none of them damaged now",
    )
    assert "found 1 time in 30 days, most recently 9 h ago in t-0: t-0/0.log at byte 7" in row.text
    second = DamageMet(8 * hour_ms, "u-3", "u-3/0.log: cannot be read")
    (row,) = checks(now_ms=10 * hour_ms, damage_met=(first, second))["disk"]
    assert row.level is Level.WRONG
    assert "found 2 times in 30 days, most recently 2 h ago in u-3" in row.text
    assert "check the disk that holds /data" in row.text
    assert "disk" not in checks()
