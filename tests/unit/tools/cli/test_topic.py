"""Tests for the `Admin` calls and output of `ringlog topic`."""

import json
from typing import ClassVar, Self

import pytest

from ringlog.client.errors import PartitionDamaged, UnknownTopic
from ringlog.client.topic_info import AlterPreview, CreatedTopic, PartitionInfo, TopicInfo
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit

ORDERS = TopicInfo(
    "orders",
    bytes(16),
    "online",
    1,
    {"retention.ms": "60000", "flush.policy": "majority"},
    ("retention.ms",),
    (
        PartitionInfo(
            0, 0, 3, (0, 2, 4), 5, 10, 10, 2000, None, ("leading", "following", "not there")
        ),
        PartitionInfo(
            *(1, -1, 3, (0,), -1, -1, -1, 0),
            PartitionDamaged("orders-1 is damaged"),
            ("does not serve: orders-1 is damaged",),
        ),
        PartitionInfo(2, 2, 3, (2, 0), 5, 10, 10, 2000),  # older brokers send no conditions
    ),
    ("it is fragile",),
)


class Admin:
    """A fake `Admin` that records its calls and has one topic."""

    calls: ClassVar[list[tuple[object, ...]]] = []
    created = CreatedTopic("o", bytes(16), 6)

    def __init__(self, servers: str | None, **settings: object) -> None:
        self.calls.append(("Admin", servers))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def list_topics(self) -> list[str]:
        return ["a", "orders"]

    def describe_topic(self, name: str) -> TopicInfo:
        if name != "orders":
            raise UnknownTopic(f"no topic {name!r}", hint=f"ringlog topic create {name}")
        return ORDERS

    def delete_records(self, name: str, partition: int, before_offset: int) -> int:
        self.calls.append(("delete_records", name, partition, before_offset))
        return 42

    def transfer_leader(self, *arguments: object) -> None:
        self.calls.append(("transfer_leader", *arguments))

    def create_topic(self, *arguments: object, exist_ok: bool) -> CreatedTopic:
        self.calls.append(("create_topic", *arguments))
        return self.created

    def preview_alter(self, *_arguments: object) -> AlterPreview:
        return AlterPreview({}, (), {}, 0, 0, {})

    def alter_topic(self, *arguments: object, accept_loss: bool) -> None:
        assert not accept_loss
        self.calls.append(("alter_topic", *arguments))

    def delete_topic(self, *arguments: object) -> None:
        self.calls.append(("delete_topic", *arguments))

    def add_partitions(self, *arguments: object, force: bool) -> None:
        self.calls.append(("add_partitions", *arguments, force))


@pytest.fixture(autouse=True)
def admin(monkeypatch: pytest.MonkeyPatch) -> type[Admin]:
    monkeypatch.setattr("ringlog.client.Admin", Admin)
    monkeypatch.setenv("COLUMNS", "200")
    Admin.calls = []
    return Admin


@pytest.mark.parametrize(
    ("typed", "call", "output"),
    [
        (
            "create orders",
            ("create_topic", "orders", 1, None, {}),
            "created orders with 1 partition",
        ),
        (
            "create o --partitions 6 --replication-factor 1 --config a.b=1 --config c==x",
            ("create_topic", "o", 6, 1, {"a.b": "1", "c": "=x"}),
            "created o with 6 partitions",
        ),
        (
            "alter orders --config retention.ms=1 --default retention.bytes",
            ("alter_topic", "orders", {"retention.ms": "1", "retention.bytes": None}),
            "altered orders",
        ),
        ("delete orders", ("delete_topic", "orders"), "deleted orders"),
        (
            "add-partitions orders 8",
            ("add_partitions", "orders", 8, False),
            (
                "orders now has 8 partitions\nwarning: a key's next records may go to another "
                "partition than its stored ones, so a replay or a lagging group can see that key's "
                "records out of order"
            ),
        ),
        (
            "delete-records orders --partition 1 --before-offset -1",
            ("delete_records", "orders", 1, -1),
            "orders-1 now starts at offset 42",
        ),
        (
            "transfer orders 3 2",
            ("transfer_leader", "orders", 3, 2),
            "broker 2 is now the leader of orders-3",
        ),
    ],
)
def test_change_calls_admin_and_is_confirmed_on_standard_error(
    admin: type[Admin],
    capsys: pytest.CaptureFixture[str],
    typed: str,
    call: tuple[object, ...],
    output: str,
) -> None:
    assert main(["topic", *typed.split(), "-b", "h:1"]) == Exit.DONE
    assert admin.calls == [("Admin", "h:1"), call]
    assert capsys.readouterr() == ("", f"{output}\n")


def test_create_prints_warnings(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    made = CreatedTopic("o", bytes(16), 1, 2, ("it is fragile",))
    monkeypatch.setattr(admin, "created", made)
    assert main(["topic", "create", "o", "--replication-factor", "2"]) == Exit.DONE
    output = "created o with 1 partition and replication factor 2\nwarning: it is fragile\n"
    assert capsys.readouterr() == ("", output)


def test_create_warns_about_a_dead_letter_topic_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["topic", "create", "o.g.dlq"]) == Exit.DONE
    warning = capsys.readouterr().err.splitlines()[-1]
    assert warning.startswith("warning: ")
    assert warning.endswith("ringlog topic delete o.g.dlq")


def test_list_prints_one_name_per_line_or_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["topic", "list"]) == Exit.DONE
    assert capsys.readouterr().out == "a\norders\n"
    assert main(["topic", "list", "--json"]) == Exit.DONE
    assert json.loads(capsys.readouterr().out) == ["a", "orders"]


def test_describe_shows_partitions_problems_and_settings(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["topic", "describe", "orders"]) == Exit.DONE
    out, err = capsys.readouterr()
    assert err == "warning: it is fragile\n"
    assert "orders: online, replication factor 1" in out
    assert "orders-1 is damaged" in out
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in out.splitlines()]
    assert ["0", "0", "3", "0 2 4", "2", "5", "10", "2000"] in rows
    assert ["1", "none", "3", "0", "", "?", "?", "?"] in rows
    assert ["2", "2", "3", "2 0", "?", "5", "10", "2000"] in rows
    assert [row for row in rows if len(row) == 2] == [
        ["0", "replica on broker 4: not there"],
        ["1", "orders-1 is damaged"],
    ]
    assert ["retention.ms", "60000", "this topic"] in rows
    assert ["flush.policy", "majority", "default"] in rows


def test_describe_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["topic", "describe", "orders", "--json"]) == Exit.DONE
    found = json.loads(capsys.readouterr().out)
    assert found["overrides"] == ["retention.ms"]
    assert found["warnings"] == ["it is fragile"]
    assert found["partitions"][0]["conditions"] == ["leading", "following", "not there"]
    assert found["topic_uuid"] == "00" * 16
    assert [row["error"] for row in found["partitions"]] == [None, "orders-1 is damaged", None]
    assert found["partitions"][0]["high_watermark"] == 10


def test_unknown_topic_prints_one_line_and_exits_3(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["topic", "describe", "x"]) == Exit.REFUSED
    assert capsys.readouterr() == ("", "ringlog: no topic 'x'; ringlog topic create x\n")


@pytest.mark.parametrize(
    ("typed", "text"),
    [
        ("create", "Missing argument 'NAME'"),
        ("create orders --partitions many", "Invalid value for '--partitions'"),
        ("create orders --config nothing", "does not have the form NAME=VALUE"),
        ("alter orders", "nothing to change"),
        ("add-partitions orders", "Missing argument 'TOTAL'"),
        ("delete-records orders", "Missing option '--partition'"),
        ("transfer orders 3", "Missing argument 'BROKER'"),
    ],
)
def test_invalid_arguments_are_usage_errors(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], typed: str, text: str
) -> None:
    assert main(["topic", *typed.split()]) == Exit.USAGE
    assert text in capsys.readouterr().err
    assert admin.calls == []


def test_create_if_not_exists_leaves_an_existing_topic_unchanged(broker, monkeypatch, capsys):
    monkeypatch.undo()  # use the real Admin
    create = ["topic", "create", "t", "-b", broker.address]
    assert main([*create, "--if-not-exists", "--partitions", "2"]) == Exit.DONE
    assert main([*create, "--if-not-exists", "--partitions", "5"]) == Exit.DONE
    assert capsys.readouterr().err == "created t with 2 partitions\nt exists with 2 partitions\n"
    assert main(create) == Exit.REFUSED
