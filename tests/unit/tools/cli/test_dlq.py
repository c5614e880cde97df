"""Tests for the `Admin` calls, output and exit codes of `ringlog dlq`."""

import io
import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import ClassVar, Self

import msgspec
import pytest

from ringlog.client.errors import Busy
from ringlog.client.group_info import DeadLetter, DeadLetterCounts, GroupListing, RedriveResult
from ringlog.client.record import Record
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit

ADDED = tuple((f"ringlog.dlq.{number}", b"") for number in range(9))
RECORD = Record("orders.billing.dlq", 0, 3, 99, b"k", b"v\x1b", (("h", b"x"), *ADDED))
LETTER = DeadLetter(RECORD, "orders", 0, 17, 55, "billing", "m", 4, "boom", 99)


class Admin:
    """A fake `Admin`."""

    calls: ClassVar[list[tuple[object, ...]]] = []
    stopped: ClassVar[str] = ""
    refused: ClassVar[int] = 0
    letters: ClassVar[list[DeadLetter]] = []
    groups: ClassVar[list[tuple[str, str]]] = [("billing", "orders"), ("far", "other")]
    source_uuid: ClassVar[bytes] = b"\xaa"
    silence: ClassVar[Busy | None] = None

    def __init__(self, servers: str | None, **settings: object) -> None:
        del servers, settings

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def list_topics(self) -> list[str]:
        return ["orders", "orders.billing.dlq"] if self.letters else ["orders"]

    def describe_topic(self, name: str) -> SimpleNamespace:
        owner = {"ringlog.dead_letter_of": "aa:billing"} if name.endswith(".dlq") else {}
        partitions = [
            SimpleNamespace(held_back=0, high_watermark=5, log_start=2, error=None),
            SimpleNamespace(held_back=0, high_watermark=-1, log_start=-1, error=self.silence),
        ]
        topic_uuid = b"\xbb" if owner else self.source_uuid
        return SimpleNamespace(
            name=name, topic_uuid=topic_uuid, config=owner, partitions=partitions
        )

    def scan_dead_letters(self, topic: str, group_id: str, visit, *, pending: bool) -> None:
        self.calls.append(("scan", topic, group_id))
        for one in self.letters:
            if not (pending and one.redriven) and visit(one) is False:
                break

    def count_dead_letters(self, _topic: str, _group_id: str, *, pending: bool) -> int:
        return sum(not (pending and one.redriven) for one in self.letters)

    def list_groups(self) -> list[GroupListing]:
        return [
            GroupListing(name, "empty", "ordered", 0, (read,), protocol="native")
            for name, read in self.groups
        ]

    def redrive(
        self,
        topic: str,
        group_id: str,
        *,
        match: Callable[[DeadLetter], object] | None,
        rate: float | None,
        dry_run: bool,
        on_progress: Callable[[int, int], object],
        only_this_group: bool,
        force: bool,
    ) -> RedriveResult:
        del only_this_group, force
        matched = None if match is None else bool(match(LETTER))
        self.calls.append(("redrive", topic, group_id, matched, rate, dry_run))
        on_progress(1, 2)
        on_progress(2, 2)
        return RedriveResult(1, 2, 3, 0, self.stopped, self.refused, "too large; make room")

    def describe_dead_letters(self, topic, group_id):
        return DeadLetterCounts(5, 5, {})

    def purge_dead_letters(self, topic: str, group_id: str, *, ends) -> int:
        self.calls.append(("purge", topic, group_id))
        return 5


@pytest.fixture(autouse=True)
def admin(monkeypatch: pytest.MonkeyPatch) -> type[Admin]:
    monkeypatch.setattr("ringlog.client.Admin", Admin)
    monkeypatch.setenv("COLUMNS", "200")
    Admin.calls, Admin.stopped, Admin.letters = [], "", [LETTER]
    return Admin


def test_list_shows_source_topic_and_group(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(["dlq", "list", "--json"]) == Exit.DONE
    assert json.loads(capsys.readouterr().out) == [
        {"topic": "orders.billing.dlq", "source": "orders", "group_id": "billing", "letters": 3}
        | {"pending": 1}
    ]
    monkeypatch.setattr(admin, "source_uuid", b"\xcc")
    assert main(["dlq", "list"]) == Exit.DONE
    (row,) = [line for line in capsys.readouterr().out.splitlines() if "billing.dlq" in line]
    assert [cell.strip() for cell in row.split("│")[1:-1]] == [
        *("orders.billing.dlq", "(deleted)", "billing", "3", "1"),
    ]


def test_count_is_unknown_while_a_partition_is_unavailable(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin, "silence", Busy("no leader"))
    assert main(["dlq", "list", "--json"]) == Exit.DONE
    assert json.loads(capsys.readouterr().out)[0]["letters"] is None


def test_no_dead_letters_prints_a_message(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    admin.letters = []
    assert main(["dlq", "list"]) == Exit.DONE
    assert main(["dlq", "show", "orders", "billing"]) == Exit.DONE
    out, err = capsys.readouterr()
    assert out == ""
    assert err.splitlines() == [
        "no dead-letter topics; a group creates one for its first dead letter",
        "group billing has no dead letters from orders",
    ]
    assert main(["dlq", "list", "--json"]) == Exit.DONE
    assert json.loads(capsys.readouterr().out) == []


def test_show_prints_source_and_reason(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["dlq", "show", "orders", "billing", "--max-records", "7"]) == Exit.DONE
    out = capsys.readouterr().out
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in out.splitlines()]
    assert ["1970-01-01 00:00:00 UTC", "orders-0@17", "4", "boom", "k", "v\\x1b", ""] in rows
    assert admin.calls == [("scan", "orders", "billing")]
    assert main(["dlq", "show", "orders", "billing", "--json"]) == Exit.DONE
    found = json.loads(capsys.readouterr().out)
    assert (found["offset"], found["reason"], found["key"]) == (17, "boom", "k")
    assert found["headers"] == [{"name": "h", "value": "x"}]


def test_redrive_prints_its_counts(admin: type[Admin], capsys: pytest.CaptureFixture[str]) -> None:
    typed = ["--match", "^bo+m$", "--rate", "10", "--dry-run"]
    assert main(["dlq", "redrive", "orders", "billing", *typed]) == Exit.DONE
    assert admin.calls == [("redrive", "orders", "billing", True, 10.0, True)]
    assert capsys.readouterr().err == (
        "would redrive 1 record (2 did not match, 3 already redriven)\n"
    )
    assert main(["dlq", "redrive", "orders", "billing"]) == Exit.DONE
    assert admin.calls[-1] == ("redrive", "orders", "billing", None, None, False)


def test_unescaped_match_pattern_gets_a_hint(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    none = RedriveResult(redriven=0, unmatched=2, already=0, strange=0)
    monkeypatch.setattr(admin, "redrive", lambda *_, **__: none)
    for match, is_hinted in (("KeyError('item')", True), ("other", False)):
        assert main(["dlq", "redrive", "orders", "billing", "--match", match]) == Exit.DONE
        assert ("regular expression" in capsys.readouterr().err) == is_hinted
    none = msgspec.structs.replace(none, already=1)
    assert main(["dlq", "redrive", "orders", "billing", "--match", "a|b"]) == Exit.DONE
    assert "regular expression" not in capsys.readouterr().err, (
        "no hint if the pattern may have matched"
    )


def test_stopped_redrive_fails_with_the_reason(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    admin.stopped = "too many were left out"
    assert main(["dlq", "redrive", "orders", "billing"]) == Exit.FAILED
    assert "too many were left out" in capsys.readouterr().err


def test_redrive_reports_records_that_the_topic_rejects(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin, "refused", 2)
    assert main(["dlq", "redrive", "orders", "billing"]) == Exit.FAILED
    assert "2 records cannot be redriven: too large; make room\n" in capsys.readouterr().err


def test_invalid_pattern_is_a_usage_error(admin: type[Admin]) -> None:
    for pattern in ("(", "a{99999999999}"):
        assert main(["dlq", "redrive", "orders", "billing", "--match", pattern]) == Exit.USAGE
    assert admin.calls == []


def test_purge_requires_confirmation(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["dlq", "purge", "orders", "billing"]) != Exit.DONE
    assert admin.calls == []
    assert main(["dlq", "purge", "orders", "billing", "--yes"]) == Exit.DONE
    assert admin.calls == [("purge", "orders", "billing")]
    assert capsys.readouterr().err.endswith("deleted 5 records\n")


@pytest.mark.parametrize(("typed", "code"), [("", Exit.USAGE), ("n\n", Exit.FAILED)])
def test_unconfirmed_purge_is_not_reported_as_an_interrupt(
    monkeypatch: pytest.MonkeyPatch, typed: str, code: int
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    assert main(["dlq", "purge", "orders", "billing"]) == code


@pytest.mark.parametrize("form", [[], ["--json"]])
def test_truncated_listing_explains_how_to_see_the_rest(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], form: list[str]
) -> None:
    admin.letters = [*[msgspec.structs.replace(LETTER, redriven=True, reason="old")] * 2, LETTER]
    typed = ["dlq", "show", "orders", "billing", "--max-records", "1", *form]
    assert main(typed) == Exit.DONE
    output = "showing the oldest 1 of 3; --max-records 3 shows all, --pending only those"
    assert capsys.readouterr().err.startswith(output)
    assert main([*typed, "--pending"]) == Exit.DONE
    out, err = capsys.readouterr()
    assert ("boom" in out, err) == (True, "")


def test_truncated_value_shows_its_size(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    record = Record("orders.billing.dlq", 0, 3, 99, b"k" * 81, None, ADDED)
    admin.letters = [msgspec.structs.replace(LETTER, record=record)]
    assert main(["dlq", "show", "orders", "billing"]) == Exit.DONE
    assert "k... (81 bytes)" in capsys.readouterr().out


def test_redrive_warns_about_other_groups(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin, "groups", [*admin.groups, ("audit", "orders"), ("mail", "orders")])
    for typed, verb in (([], "will receive"), (["--dry-run"], "would receive")):
        assert main(["dlq", "redrive", "orders", "billing", *typed]) == Exit.DONE
        assert "audit" not in capsys.readouterr().err
        assert main(["dlq", "redrive", "orders", "billing", "--all-groups", *typed]) == Exit.DONE
        assert f"orders {verb} these records again: audit, mail" in capsys.readouterr().err

    def refuse(_self: object) -> None:
        raise Busy("no coordinator")

    monkeypatch.setattr(admin, "list_groups", refuse)
    assert main(["dlq", "redrive", "orders", "billing"]) == Exit.DONE
    assert "cannot list the groups: no coordinator" in capsys.readouterr().err
