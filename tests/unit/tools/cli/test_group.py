"""Tests for the `Admin` calls, output and exit codes of `ringlog group`."""

import io
import json
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import ClassVar, Self

import msgspec
import pytest

from ringlog.client.errors import GroupNotEmpty, UnknownGroup
from ringlog.client.group_info import (
    GroupInfo,
    GroupListing,
    GroupMember,
    GroupProgress,
    ResetMove,
    ResetPreview,
)
from ringlog.storage.types import TopicPartition
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit

ROW = GroupProgress("orders", 0, "m1", 4, 0, 10, 2, 1, 0, 3, 0, "", "", "")
ROW = msgspec.structs.replace(ROW, unfinished=6, is_lag_exact=True, lag_seconds=200)
STUCK = GroupProgress("orders", 1, "", -1, 0, -1, 0, 0, 5, 0, 0, "", "no room", "make some")
FOUND = GroupInfo(
    "billing",
    "stable",
    {"max_attempts": 4, "dead_letter_topic": "auto"},
    (GroupMember("m1", "cli\x1b[31m", ("orders",), (TopicPartition("orders", 0),), 1_500),),
    (ROW, STUCK),
    1,
    "stuck",
    "no room",
    "make some",
)


class Admin:
    """A fake `Admin`."""

    calls: ClassVar[list[tuple[object, ...]]] = []
    error: ClassVar[Exception | None] = None

    def __init__(self, servers: str | None, **settings: object) -> None:
        del servers, settings

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def _call(self, *call: object) -> None:
        self.calls.append(call)
        if self.error is not None:
            raise self.error

    def list_groups(self) -> list[GroupListing]:
        return [GroupListing("billing", "stable", "ordered", 1, ("orders",))]

    def describe_group(self, group_id: str) -> GroupInfo:
        self._call("describe", group_id)
        return FOUND

    def preview_reset(self, group_id: str, topic: str, to: object, **options: bool) -> ResetPreview:
        assert [name for name, is_set in options.items() if is_set] == ["require_complete"]
        self._call("look", group_id, topic, to)
        moves = (ResetMove(0, 4, 7, 1, 2, is_exact=False), ResetMove(1, -1, 8, 0, 0, is_exact=True))
        return ResetPreview(moves, {"fees": ("totals",)})

    def reset_group(
        self, group_id: str, topic: str, to: object, *, force: bool, **options: bool
    ) -> None:
        assert not any(options.values())
        self._call("reset", group_id, topic, to, force)

    def alter_group(self, group_id: str, **settings: object) -> None:
        self._call("alter", group_id, settings)

    def delete_group(self, group_id: str) -> None:
        self._call("delete", group_id)


@pytest.fixture(autouse=True)
def admin(monkeypatch: pytest.MonkeyPatch) -> type[Admin]:
    monkeypatch.setattr("ringlog.client.Admin", Admin)
    monkeypatch.setenv("COLUMNS", "200")
    Admin.calls, Admin.error = [], None
    return Admin


def test_groups_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["group", "list"]) == Exit.DONE
    assert "billing" in capsys.readouterr().out
    assert main(["group", "list", "--json"]) == Exit.DONE
    (row,) = json.loads(capsys.readouterr().out)
    assert (row["group_id"], row["topics"]) == ("billing", ["orders"])


def test_describe_shows_lag_and_problems(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["group", "describe", "billing"]) == Exit.DONE
    printed = capsys.readouterr()
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in printed.out.splitlines()]
    assert ["orders-0", "m1", "4", "10", "6", "2", "1", "0", "3", "3m"] in rows
    assert ["orders-1", "-", "?", "?", "?", "0", "0", "5", "0", "?"] in rows
    assert "\x1b[31m" not in printed.out
    assert printed.err == "warning: orders-1: no room (make some)\n"
    assert main(["group", "describe", "billing", "--json"]) == Exit.DONE
    assert json.loads(capsys.readouterr().out)["lag"] == 6


def test_lag_is_a_lower_bound_if_a_partition_is_unknown(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(["group", "describe", "billing"]) == Exit.DONE
    assert "lag 6 or more, stuck" in capsys.readouterr().out
    known = msgspec.structs.replace(FOUND, partitions=(ROW,))
    monkeypatch.setattr(admin, "describe_group", lambda _self, _group_id: known)
    assert main(["group", "describe", "billing"]) == Exit.DONE
    assert "lag 6, stuck" in capsys.readouterr().out
    bound = msgspec.structs.replace(ROW, is_lag_exact=False)
    known = msgspec.structs.replace(FOUND, partitions=(bound,), catch_up_seconds=40)
    assert main(["group", "describe", "billing"]) == Exit.DONE
    assert "lag at most 6, stuck, caught up in 40s" in capsys.readouterr().out


def test_all_zero_columns_are_hidden_to_fit_80_columns(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    calm = msgspec.structs.replace(ROW, owner="0123456789abcdef" * 2, unsettled=0, retrying=0)
    found = msgspec.structs.replace(FOUND, partitions=(calm,))
    monkeypatch.setattr(admin, "describe_group", lambda _self, _group_id: found)
    assert main(["group", "describe", "billing"]) == Exit.DONE
    lines = capsys.readouterr().out.splitlines()
    assert [cell.strip() for cell in lines[2].split("┃")[1:-1]] == [
        *("partition", "owner", "committed", "end", "lag", "parked", "oldest")
    ]
    assert max(map(len, lines)) <= 80
    assert "01234567 " in lines[4]


def test_describe_shows_rejected_and_parking_counts(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    row = msgspec.structs.replace(ROW, unsettled=0, retrying=0, parking=5, rejected=7)
    found = msgspec.structs.replace(FOUND, partitions=(row,))
    monkeypatch.setattr(admin, "describe_group", lambda _self, _group_id: found)
    assert main(["group", "describe", "billing"]) == Exit.DONE
    lines = capsys.readouterr().out.splitlines()
    names = [cell.strip() for cell in lines[2].split("┃")[1:-1]]
    numbers = [cell.strip() for cell in lines[4].split("│")[1:-1]]
    shown = dict(zip(names, numbers, strict=True))
    assert (shown["parking"], shown["rejected"]) == ("5", "7")


@pytest.mark.parametrize(
    ("typed", "to"),
    [
        ("--to earliest", "earliest"),
        ("--to latest", "latest"),
        ("--to 1700000000017", 1_700_000_000_017),
        ("--to 1970-01-01T00:01Z", datetime.fromtimestamp(60, UTC)),
        ("--to 1970-01-01T01:01:02.5+01:00", datetime.fromtimestamp(62.5, UTC)),
        ("--offset 0=5 --offset 2=9", {0: 5, 2: 9}),
        ("--offset orders-3=1", {3: 1}),
    ],
)
def test_reset_passes_its_target_to_admin(admin: type[Admin], typed: str, to: object) -> None:
    assert main(["group", "reset", "billing", "orders", *typed.split()]) == Exit.DONE
    assert main(["group", "reset", "billing", "orders", *typed.split(), "--force"]) == Exit.DONE
    assert admin.calls[::2] == [("look", "billing", "orders", to)] * 2
    assert admin.calls[1::2] == [
        ("reset", "billing", "orders", {0: 7, 1: 8}, force) for force in (False, True)
    ]


@pytest.mark.parametrize(
    "typed",
    ["", "--to soon", "--to earliest --offset 0=1", "--offset x-0=1", "--offset 0=-1"],
)
def test_invalid_reset_target_is_a_usage_error(admin: type[Admin], typed: str) -> None:
    assert main(["group", "reset", "billing", "orders", *typed.split()]) == Exit.USAGE
    assert admin.calls == []


@pytest.mark.parametrize("off", ["", "None", "off", "null"])
def test_alter_and_delete_call_admin(admin: type[Admin], off: str) -> None:
    typed = ["--config", "max_attempts=9", "--config", f"dead_letter_topic={off}"]
    assert main(["group", "alter", "billing", *typed]) == Exit.DONE
    assert main(["group", "delete", "billing"]) == Exit.DONE
    assert admin.calls == [
        ("alter", "billing", {"max_attempts": 9, "dead_letter_topic": ""}),
        ("delete", "billing"),
    ]


@pytest.mark.parametrize("error", [UnknownGroup("none"), GroupNotEmpty("1 member")])
def test_rejected_request_prints_one_line_and_exits_3(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], error: Exception
) -> None:
    admin.error = error
    assert main(["group", "delete", "billing"]) == Exit.REFUSED
    assert len(capsys.readouterr().err.splitlines()) == 1


@pytest.mark.parametrize("typed", ["--to 20270131", "--to 1798198191", "--offset 0=²"])
def test_dates_and_unix_seconds_are_not_read_as_milliseconds(
    admin: type[Admin], typed: str
) -> None:
    assert main(["group", "reset", "billing", "orders", *typed.split()]) == Exit.USAGE
    assert admin.calls == []


@pytest.mark.parametrize("seconds", ["nan", "inf", "0.19", "86401"])
def test_watch_interval_must_be_in_range(admin: type[Admin], seconds: str) -> None:
    admin.error = UnknownGroup("a watch that has begun ends with this")
    assert main(["group", "describe", "billing", "--watch", seconds]) == Exit.USAGE


def watched(monkeypatch: pytest.MonkeyPatch, *options: str) -> list[bytes]:
    """Run `--watch` into a pipe and return its contents at each of three sleeps."""
    pipe = io.BytesIO()
    seen: list[bytes] = []

    def sleep(seconds: float) -> None:
        assert seconds == 7
        seen.append(pipe.getvalue())
        if len(seen) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(pipe))
    monkeypatch.setattr("ringlog.tools.cli.group.time", SimpleNamespace(sleep=sleep))
    main(["group", "describe", "billing", "--watch", "7", *options])
    return seen


def test_watch_with_json_flushes_one_line_per_refresh(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen = watched(monkeypatch, "--json")
    assert [one.count(b"\n") for one in seen] == [1, 2, 3]
    assert [json.loads(line)["lag"] for line in seen[-1].splitlines()] == [6] * 3


def test_watch_into_a_pipe_flushes_one_table_per_refresh(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert [one.count(b"billing") for one in watched(monkeypatch)] == [1, 2, 3]


def test_watch_on_a_terminal_redraws_the_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    line_up = b"\x1b[1A"
    assert [line_up in one for one in watched(monkeypatch)] == [False, True, True]
    shown = watched(monkeypatch)[0]
    assert (b"as of 2" in shown, b"no room" in shown) == (True, True)
    assert b"\x1b" not in watched(monkeypatch, "--json")[-1]


@pytest.mark.parametrize(("typed", "calls"), [([], ["reset"]), (["--dry-run"], [])])
def test_reset_shows_old_and_new_offsets(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], typed: list[str], calls: list[str]
) -> None:
    assert main(["group", "reset", "billing", "orders", "--to", "latest", *typed]) == Exit.DONE
    out, err = capsys.readouterr()
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in out.splitlines()]
    assert [row for row in rows if row] == [["0", "4", "7"], ["1", "-", "8"]]
    assert [one[0] for one in admin.calls] == ["look", *calls]
    assert " get up to 1 record again, and skip up to 2\n" in err
    assert " reach topic fees, which is read by totals\n" in err
    assert ("nothing was changed; pause the group or stop" in err) == bool(typed)


@pytest.mark.parametrize(("mode", "shown"), [("ordered", "none"), ("shared", "shared")])
def test_member_without_partitions_shows_shared_only_in_shared_mode(
    admin: type[Admin],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    mode: str,
    shown: str,
) -> None:
    members = (GroupMember("m2", "idle", ("orders",), (), 0),)
    found = msgspec.structs.replace(FOUND, members=members, settings={"group_mode": mode})
    monkeypatch.setattr(admin, "describe_group", lambda _self, _group_id: found)
    assert main(["group", "describe", "billing"]) == Exit.DONE
    (row,) = [line for line in capsys.readouterr().out.splitlines() if "idle" in line]
    assert row.split("│")[3].strip() == shown


def test_durations_and_printed_times_are_accepted(admin):
    assert main(["group", "alter", "billing", "--config", "ack_timeout_ms=2m"]) == Exit.DONE
    assert admin.calls == [("alter", "billing", {"ack_timeout_ms": 120_000})]
    assert main(["group", "alter", "billing", "--config", "ack_timeout_ms=2x"]) == Exit.USAGE
    reset = ["group", "reset", "billing", "orders", "--to"]
    assert main([*reset, "2026-01-31 08:00:00 UTC"]) == Exit.DONE
    assert datetime(2026, 1, 31, 8, tzinfo=UTC).timestamp() * 1000 in admin.calls[-2]


def test_a_terminal_calls_dead_letters_by_their_name(admin, capsys, monkeypatch):
    found = msgspec.structs.replace(FOUND, partitions=(msgspec.structs.replace(ROW, parking=5),))
    monkeypatch.setattr(admin, "describe_group", lambda _self, _group_id: found)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert main(["group", "describe", "billing"]) == Exit.DONE
    printed = capsys.readouterr().out
    assert "dead-lettering" in printed
    assert "dead-lettered" in printed
    assert "park" not in printed
