"""The checks of `ringlog doctor`, as pure functions of the brokers' responses.

A check that does not pass should say what the operator can do about it.
"""

import enum
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ringlog.broker.config.tls import DAY_MS, expiry_warning
from ringlog.client.cluster_info import BrokerInfo, ClusterStatus
from ringlog.client.protocol.backup import TIERED_SPACE_HINT
from ringlog.client.protocol.health import WARNING, Problem
from ringlog.client.protocol.messages import DescribeBrokerResponse
from ringlog.storage.portable import file_system_warning
from ringlog.storage.shell import shell_command

MAX_SKEW_MS = 1_000
"""Largest clock difference that is accepted, after allowing for the request's round trip."""

LOW_SPACE_BYTES = 64 << 20
"""Free space below this is a problem regardless of the configured reserve."""
NO_SPACE_BYTES = 4096
"""One file system block. With less free space, not even a state file can be written."""

FEW_OPEN_FILES = 4_096
"""An open-file limit below this is reported as low."""

MAX_SHOWN_PROBLEMS = 20
"""Maximum number of topic and partition problems listed. `ringlog cluster status` shows more."""


class Level(enum.StrEnum):
    """The severity of a check's result."""

    OK = "ok"
    NOTE = "note"
    """Not a failure, but worth the operator's attention."""
    WRONG = "WRONG"
    DAMAGE = "DAMAGE"


class Check(NamedTuple):
    """One row of the report."""

    where: str
    what: str
    level: Level
    text: str


class BrokerProbe(NamedTuple):
    """A broker's response, with the local time (Unix ms) before and after the request.

    `view` is the cluster status reported by a broker of the same cluster, usually this one.
    """

    address: str
    answer: DescribeBrokerResponse
    before_ms: int
    after_ms: int
    view: ClusterStatus


def broker_checks(asked: BrokerProbe, version: str) -> list[Check]:
    """Check one broker's own state. `version` is the version of this command."""
    results = (
        _version(asked.answer, version),
        _clock(asked),
        _space(asked.answer),
        *_inodes(asked.answer),
        *_file_system(asked.answer),
        _files(asked.answer),
        _policy(asked.answer),
        *_certificates(asked.answer),
        *_damage(asked.answer),
        *_disk(asked.answer),
    )
    return [Check(asked.address, what, level, text) for what, level, text in results]


def address_checks(
    asked: Sequence[BrokerProbe], brokers: Sequence[BrokerInfo], unreachable: dict[str, str]
) -> list[Check]:
    """Check that each advertised address leads to the broker that advertises it.

    Args:
        asked: The responses from all addresses that were reachable.
        brokers: The brokers and their advertised addresses, from the cluster metadata.
        unreachable: The reason for each address that was not reachable.
    """
    answered = {one.address: one.answer for one in asked}
    checks = []
    for broker in brokers:
        where, answer = broker.endpoint, answered.get(broker.endpoint)
        name = f"broker {broker.broker_id}"
        if answer is None:
            reason = unreachable.get(where, "not queried")
            text = (
                f"{name} advertises this address, but it is unreachable: {reason}; "
                "start the broker, or set advertise to an address that clients can "
                "reach"
            )
            checks.append(Check(where, "advertised", Level.WRONG, text))
        elif answer.broker_id != broker.broker_id:
            text = (
                f"{name} advertises this address, but broker {answer.broker_id} "
                f"responds there; fix the advertise setting of broker {broker.broker_id}"
            )
            checks.append(Check(where, "advertised", Level.WRONG, text))
        else:
            checks.append(Check(where, "advertised", Level.OK, f"{name} responds"))
    return checks


def cluster_checks(asked: Sequence[BrokerProbe]) -> list[Check]:
    """Check that all responding brokers belong to the same cluster."""
    clusters = sorted({one.answer.cluster_id for one in asked})
    if len(clusters) < 2:
        return []
    text = (
        f"the addresses belong to {len(clusters)} clusters ({', '.join(clusters)}); give "
        "the addresses of one cluster only"
    )
    return [Check("", "cluster", Level.WRONG, text)]


def view_checks(asked: Sequence[BrokerProbe]) -> list[Check]:
    """Check the cluster status reported by each broker, listing each problem only once."""
    views = {(one.view.cluster_id, one.view.broker_id): one.view for one in asked}.values()
    known = {text for one in asked for text in one.answer.warnings}
    rows = [row for view in views for row in view.brokers]
    online = {row.broker_id for row in rows if row.registered or row.connected}
    checks: dict[Check, None] = {}
    partitions: dict[str, Check] = {}
    for view in views:
        for one in view.problems:
            is_in_broker_checks = one.text in known or one.kind == "certificate"
            if is_in_broker_checks or (one.kind == "broker_down" and one.broker_id in online):
                continue
            check = _check_of(one, view)
            if one.kind == "partition":
                partitions.setdefault(check.where, check)
            else:
                checks[check] = None
    shown = list(partitions.values())[:MAX_SHOWN_PROBLEMS]
    if more := len(partitions) - len(shown):
        text = f"and {more} more; ringlog cluster status shows them"
        shown.append(Check("", "topics", Level.WRONG, text))
    return [*checks, *shown]


def _check_of(one: Problem, view: ClusterStatus) -> Check:
    level = Level.NOTE if one.severity == WARNING else Level.WRONG
    broker = next((row for row in view.brokers if row.broker_id == one.broker_id), None)
    match one.kind:
        case "registry" | "controller":
            return Check(view.registry, one.kind, level, one.text)
        case "broker_down" if broker:
            return Check(broker.endpoint, "broker", level, one.text)
        case "link" if broker:
            return Check(broker.peer_endpoint, "link", level, one.text)
        case "partition":
            where = one.topic if one.partition < 0 else f"{one.topic}-{one.partition}"
            return Check(where, "topics", level, one.text)
        case "mirror":
            return Check("", "mirror", level, one.text)
        case _:
            return Check("", "cluster", level, one.text)


_CheckResult = tuple[str, Level, str]


def _version(answer: DescribeBrokerResponse, version: str) -> _CheckResult:
    if answer.broker_version == version:
        return "version", Level.OK, version
    text = f"broker {answer.broker_version}, this command {version}; install the same version"
    return "version", Level.NOTE, text


def _clock(asked: BrokerProbe) -> _CheckResult:
    now_ms = asked.answer.now_ms
    if now_ms < asked.before_ms:
        skew_ms = now_ms - asked.before_ms
    else:
        skew_ms = max(0, now_ms - asked.after_ms)
    if abs(skew_ms) <= MAX_SKEW_MS:
        return "clock", Level.OK, f"within {MAX_SKEW_MS} ms of this machine's clock"
    side = "ahead of" if skew_ms > 0 else "behind"
    text = (
        f"{abs(skew_ms)} ms {side} this machine's clock; synchronize both with NTP, "
        "because the broker rejects records with timestamps too far in the future"
    )
    return "clock", Level.WRONG, text


def _space(answer: DescribeBrokerResponse) -> _CheckResult:
    free, reserve = _mib(answer.free_bytes), _mib(answer.reserve_bytes)
    text = f"{free} free in {answer.data_directory}, reserve {reserve}"
    if answer.free_bytes < NO_SPACE_BYTES:
        text += (
            ": the disk is full, so nothing can be deleted, and nothing can be read "
            "after a restart; remove other programs' files or enlarge the disk, and "
            "keep disk_reserve_bytes above 0"
        )
        return "space", Level.WRONG, text
    if 2 * answer.free_bytes < answer.reserve_bytes:
        text += (
            ": produce requests are rejected and replicas fall behind; remove other "
            "programs' files, delete a topic or lower disk_reserve_bytes; retention "
            "and delete-records also help, unless the majority needs a lagging replica "
            f"on this broker; {TIERED_SPACE_HINT}"
        )
        return "space", Level.WRONG, text
    if answer.free_bytes < answer.reserve_bytes:
        text += (
            ": produce requests are rejected; free some space, or lower retention.ms or "
            f"retention.bytes; {TIERED_SPACE_HINT}"
        )
        return "space", Level.WRONG, text
    if answer.free_bytes < LOW_SPACE_BYTES:
        text += ": almost full; free some space, and keep disk_reserve_bytes above 0"
        return "space", Level.WRONG, text
    if answer.free_bytes < max(2 * answer.reserve_bytes, 2 * LOW_SPACE_BYTES):
        return (
            "space",
            Level.NOTE,
            f"{text}: produce requests may soon be rejected; free some space",
        )
    return "space", Level.OK, text


def _inodes(answer: DescribeBrokerResponse) -> Iterator[_CheckResult]:
    """Check the free inodes, unless the file system has no inode limit."""
    free, reserve = answer.free_inodes, answer.reserve_inodes
    if free is None:
        return
    text = f"{free:,} free in {answer.data_directory}, reserve {reserve:,}"
    step = "remove files there, delete topics or records, or raise segment.bytes"
    if free < max(reserve, 1):
        yield "inodes", Level.WRONG, f"{text}: produce requests are rejected; {step}"
    elif free < 2 * reserve:
        yield "inodes", Level.NOTE, f"{text}: produce requests may soon be rejected; {step}"
    else:
        yield "inodes", Level.OK, text


def _file_system(answer: DescribeBrokerResponse) -> Iterator[_CheckResult]:
    if warning := file_system_warning(answer.data_directory, answer.file_system):
        yield "file system", Level.NOTE, warning


def _files(answer: DescribeBrokerResponse) -> _CheckResult:
    used, limit = answer.open_files, answer.open_files_limit
    text = f"{used} open of {limit} allowed"
    if limit < 0:
        return "files", Level.OK, f"{used} open, no limit"
    if used > 0.9 * limit:
        return "files", Level.WRONG, f"{text}; raise the limit (ulimit -n) and restart the broker"
    if limit < FEW_OPEN_FILES:
        return (
            "files",
            Level.NOTE,
            f"{text}: the limit is low; raise it (ulimit -n {FEW_OPEN_FILES})",
        )
    return "files", Level.OK, text


def _policy(answer: DescribeBrokerResponse) -> _CheckResult:
    if not answer.warnings:
        return (
            "flush",
            Level.OK,
            f"{answer.flush_policy}: records are flushed before they are acknowledged",
        )
    text = "; ".join(answer.warnings)
    return (
        "flush",
        Level.NOTE,
        f"{text}; if that is not intended, set flush.policy=majority and storage=wal",
    )


def _certificates(answer: DescribeBrokerResponse) -> Iterator[_CheckResult]:
    for name, expires_ms in answer.certificate_expiry_ms.items():
        left_ms = expires_ms - answer.now_ms
        if warning := expiry_warning(name, expires_ms, answer.now_ms):
            yield "certificate", Level.NOTE if left_ms > 0 else Level.WRONG, warning
        else:
            yield "certificate", Level.OK, f"{name} is valid for {left_ms // DAY_MS} more days"


def _damage(answer: DescribeBrokerResponse) -> list[_CheckResult]:
    if not answer.damaged:
        return [
            (
                "partitions",
                Level.OK,
                f"{answer.partitions} on this broker, {_scrub_summary(answer)}",
            )
        ]
    verify = shell_command("ringlog log verify", answer.data_directory)
    hint = f"stop the broker, then run {verify}"
    return [("partitions", Level.DAMAGE, f"{text}; {hint}") for text in answer.damaged]


def _disk(answer: DescribeBrokerResponse) -> Iterator[_CheckResult]:
    """Report damage found in the last 30 days, even if it has since been repaired."""
    incidents = answer.damage_met
    if not incidents:
        return
    last = incidents[-1]
    text = (
        f"damage found {len(incidents)} time{'s' if len(incidents) != 1 else ''} in 30 days, most "
        f"recently {_hours(answer, last.time_ms)} ago in {last.partition}: {last.cause}"
    )
    if len(incidents) == 1:
        yield "disk", Level.NOTE, f"{text}; replace the disk if it happens again"
    else:
        yield "disk", Level.WRONG, f"{text}; check the disk that holds {answer.data_directory}"


def _hours(answer: DescribeBrokerResponse, since_ms: int) -> str:
    return f"{max(0, answer.now_ms - since_ms) / 3_600_000:.0f} h"


def _scrub_summary(answer: DescribeBrokerResponse) -> str:
    """Describe how much of an undamaged broker's data has actually been verified."""
    if answer.damage_met:
        return "none of them damaged now"
    if answer.checked_ms:
        since = _hours(answer, answer.checked_ms)
        return f"no damage found: all segments closed more than {since} ago have been verified"
    return (
        "no damage found so far; the first scrub has not finished; to check all data "
        "now, stop the broker and run " + shell_command("ringlog log verify", answer.data_directory)
    )


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):,.0f} MiB"
