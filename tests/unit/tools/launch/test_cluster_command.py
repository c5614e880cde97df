"""Tests of `ringlog cluster`: the `Admin` calls that it makes, its output and its exit codes."""

import json
from typing import ClassVar, Self

import msgspec
import pytest

from ringlog.client.cluster_info import BrokerStatus, ClusterStatus, Plan, PlanMove, TopicTrouble
from ringlog.client.errors import NeedsCluster, RegistryUnavailable
from ringlog.tools.cli import main
from ringlog.tools.cli.clusters import plan
from ringlog.tools.cli.exits import Exit

ONE = BrokerStatus(
    1,
    "a:5555",
    "a:5556",
    "rack-a",
    1,
    "0.2.0",
    registered=True,
    connected=True,
    replicas=40,
    preferred=20,
    leading=21,
)
TWO = msgspec.structs.replace(ONE, broker_id=2, endpoint="b:5555", connected=False, leading=0)
HEALTHY = ClusterStatus(
    "c-1",
    1,
    2,
    7,
    "zk:2181",
    registry_connected=True,
    registry_trouble="",
    registry_hint="",
    registry_since_ms=0,
    registry_version=9,
    feature_level=1,
    brokers=(ONE, TWO),
    topics=3,
    partitions=41,
    troubles=(),
    pending_deletions=2,
    warnings=("topic logs has flush.policy=os: a power loss takes acknowledged records",),
)
PLAN = Plan(
    "ab12",
    "decommission",
    2,
    None,
    None,
    9,
    0,
    120,
    tuple(
        PlanMove("orders", number, (1, 2, 3), (1, 4, 3), 5, "waiting", 0) for number in range(25)
    ),
    "made",
    0,
    "",
)

RUNNING = msgspec.structs.replace(
    PLAN,
    state="running",
    max_bytes_per_second=1 << 20,
    moves=(
        msgspec.structs.replace(PLAN.moves[0], state="done", percent=100),
        msgspec.structs.replace(PLAN.moves[1], state="moving", percent=50),
        msgspec.structs.replace(PLAN.moves[2], state="dropped"),
        PLAN.moves[3],
    ),
)


class Admin:
    """A fake `Admin` that records its calls and serves one cluster status and one plan."""

    calls: ClassVar[list[tuple[object, ...]]] = []
    status: ClassVar[ClusterStatus] = HEALTHY
    error: ClassVar[Exception | None] = None
    plans: ClassVar[list[Plan]] = []
    """Results of successive `list_plans` calls. Once they are used up, it returns `PLAN`."""

    def __init__(self, servers: str | None, **settings: object) -> None:
        self.calls.append(("Admin", servers))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def cluster_status(self) -> ClusterStatus:
        return self.status

    def make_plan(self, *arguments: object, **named: object) -> Plan:
        self.calls.append(("make_plan", *arguments, *named.items()))
        if self.error is not None:
            raise self.error
        return PLAN

    def list_plans(self) -> list[Plan]:
        return [self.plans.pop(0)] if self.plans else [PLAN]

    def apply_plan(self, *arguments: object) -> Plan:
        self.calls.append(("apply_plan", *arguments))
        return RUNNING

    def cancel_plan(self, plan_id: str) -> Plan:
        self.calls.append(("cancel_plan", plan_id))
        return msgspec.structs.replace(PLAN, state="cancelling")

    def republish(self, broker: str | int) -> None:
        self.calls.append(("republish", broker))


@pytest.fixture(autouse=True)
def admin(monkeypatch: pytest.MonkeyPatch) -> type[Admin]:
    monkeypatch.setattr("ringlog.client.Admin", Admin)
    monkeypatch.setattr(plan, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setenv("COLUMNS", "200")
    Admin.calls, Admin.status, Admin.error, Admin.plans = [], HEALTHY, None, []
    return Admin


def rows_of(out: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.split("│")[1:-1]] for line in out.splitlines()]


def test_status_of_healthy_cluster_exits_with_0(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "status"]) == Exit.DONE
    out = capsys.readouterr().out
    rows = rows_of(out)
    assert out.startswith("AT RISK\nbroker 1 has no connection to these brokers: 2\n")
    assert ["controller", "broker 2, epoch 7"] in rows
    assert ["registry", "zk:2181, connected since 1970-01-01 00:00:00 UTC"] in rows
    assert ["deletions", "2 deleted topics still to be removed from offline brokers"] in rows
    assert any(row[:1] == ["warning"] and "flush.policy=os" in row[1] for row in rows)
    states = {row[0]: row[3:] for row in rows if len(row) == 7}
    assert states["1"] == ["up", "40", "20", "21"]
    assert states["2"] == ["NO LINK", "40", "20", "0"]


@pytest.mark.parametrize(
    ("change", "headline"),
    [
        ({}, "healthy"),
        ({"warnings": ("too few replicas",), "is_at_risk": True}, "AT RISK"),
        ({"warnings": ("it is weak",)}, "healthy, with warnings"),
        ({"brokers": (ONE, TWO)}, "AT RISK"),
        ({"brokers": (msgspec.structs.replace(ONE, registered=False),)}, "AT RISK"),
        ({"troubles": (TopicTrouble("o", 0, "bad"),)}, "NOT healthy: 1 problem with topics"),
    ],
)
def test_first_line_of_status_summarizes_health(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], change: dict[str, object], headline: str
) -> None:
    whole: dict[str, object] = {"brokers": (ONE,), "warnings": (), "topics": 1, "partitions": 1}
    admin.status = msgspec.structs.replace(HEALTHY, **{**whole, **change})
    assert main(["cluster", "status"]) == (Exit.FAILED if "NOT" in headline else Exit.DONE)
    out = capsys.readouterr().out
    assert out.splitlines()[0] == headline
    assert ["topics", "1 with 1 partition"] in rows_of(out)


@pytest.mark.parametrize(
    ("change", "output"),
    [
        ({"controller": -1}, "NOT healthy: there is no controller"),
        ({"registry_connected": False}, "NOT connected since"),
        (
            {"registry_trouble": "ZooKeeper was wiped", "registry_hint": "republish"},
            "ZooKeeper was wiped; republish",
        ),
        (
            {"troubles": (TopicTrouble("orders", 3, "no leader: broker 2 is unreachable"),)},
            "no leader",
        ),
    ],
)
def test_status_of_unhealthy_cluster_exits_with_1(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], change: dict[str, object], output: str
) -> None:
    admin.status = msgspec.structs.replace(HEALTHY, **change)
    assert main(["cluster", "status"]) == Exit.FAILED
    out = capsys.readouterr().out
    assert output in out
    assert out.startswith("NOT healthy: ")


def test_status_truncates_long_list_of_topic_problems(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    troubles = tuple(TopicTrouble("orders", number, "no leader") for number in range(60))
    admin.status = msgspec.structs.replace(HEALTHY, troubles=troubles)
    assert main(["cluster", "status"]) == Exit.FAILED
    printed = capsys.readouterr()
    assert sum(row[:1] == ["orders"] for row in rows_of(printed.out)) == 50
    assert "and 10 more" in printed.err


def test_json_status_contains_all_fields(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "status", "--json"]) == Exit.DONE
    found = json.loads(capsys.readouterr().out)
    assert set(found) == {
        *ClusterStatus.__struct_fields__,
        "is_healthy",
        "is_stuck",
        "problems",
        "plans",
        "balancer",
    }
    assert found["brokers"][1]["connected"] is False
    assert (found["is_healthy"], found["is_stuck"]) == (False, False), "a link is broken"


def test_brokers_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "brokers"]) == Exit.DONE
    rows = rows_of(capsys.readouterr().out)
    assert [row[1] for row in rows if len(row) == 7] == ["a:5555", "b:5555"]
    assert main(["cluster", "brokers", "--json"]) == Exit.DONE
    assert [row["broker_id"] for row in json.loads(capsys.readouterr().out)] == [1, 2]


@pytest.mark.parametrize(
    ("registered", "connected", "state"),
    [
        (True, True, "up"),
        (True, False, "NO LINK"),
        (False, True, "NOT REGISTERED"),
        (False, False, "AWAY"),
    ],
)
def test_broker_state_reflects_registration_and_connection(
    admin: type[Admin],
    capsys: pytest.CaptureFixture[str],
    registered: bool,
    connected: bool,
    state: str,
) -> None:
    row = msgspec.structs.replace(ONE, registered=registered, connected=connected)
    admin.status = msgspec.structs.replace(HEALTHY, brokers=(row,))
    main(["cluster", "brokers"])
    assert [row[3] for row in rows_of(capsys.readouterr().out) if len(row) == 7] == [state]


@pytest.mark.parametrize(
    ("typed", "call"),
    [
        ("join --broker 4", ("make_plan", "join", 4)),
        ("decommission --broker 2", ("make_plan", "decommission", 2)),
        ("replace --broker 2 --by 5", ("make_plan", "replace", 2, ("by", 5))),
        ("weight --broker 1 --weight 3", ("make_plan", "weight", 1, ("weight", 3))),
    ],
)
def test_plan_is_shown_but_not_applied(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], typed: str, call: tuple[object, ...]
) -> None:
    assert main(["cluster", "plan", *typed.split(), "-b", "a:1"]) == Exit.DONE
    assert admin.calls == [("Admin", "a:1"), call]
    printed = capsys.readouterr()
    rows = rows_of(printed.out)
    assert ["orders", "0", "1 2 3", "1 4 3", "waiting", "0 %"] in rows
    assert sum(row[:1] == ["orders"] for row in rows) == 20
    assert "25 moves of 120 replicas" in printed.out
    assert "and 5 more partitions" in printed.err
    assert "nothing has moved yet; to start, run: ringlog cluster apply -b a:1 ab12" in printed.err


def test_json_plan_contains_every_move(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "plan", "join", "--broker", "4", "--json"]) == Exit.DONE
    found = json.loads(capsys.readouterr().out)
    assert (found["plan_id"], len(found["moves"])) == ("ab12", 25)


def test_plans_can_be_listed_and_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "plan", "list"]) == Exit.DONE
    rows = rows_of(capsys.readouterr().out)
    assert ["ab12", "decommission broker 2", "1970-01-01 00:00:00 UTC", "25", "made", "0 %"] in rows
    assert main(["cluster", "plan", "show", "ab12"]) == Exit.DONE
    assert "plan ab12: decommission broker 2" in capsys.readouterr().out
    assert main(["cluster", "plan", "show", "zz"]) == Exit.REFUSED
    assert capsys.readouterr().err == (
        "ringlog: plan 'zz' not found; see ringlog cluster plan list\n"
    )
    assert main(["cluster", "plan", "list", "--json"]) == Exit.DONE
    assert [one["plan_id"] for one in json.loads(capsys.readouterr().out)] == ["ab12"]


def test_status_shows_running_plan_and_active_moves(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    admin.plans = [RUNNING, RUNNING]
    main(["cluster", "status"])
    out = capsys.readouterr().out
    assert "plan ab12 is running: decommission broker 2; 2 of 4 partitions done, 62 %" in out
    moving = [row for row in rows_of(out) if row[:1] == ["orders"]]
    assert moving == [["orders", "1", "1 2 3", "1 4 3", "moving", "50 %"]]
    main(["cluster", "status", "--json"])
    (found,) = json.loads(capsys.readouterr().out)["plans"]
    assert (found["state"], len(found["moves"])) == ("running", 4)


def test_status_explains_why_a_plan_is_waiting(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    admin.plans = [msgspec.structs.replace(RUNNING, waits_because="broker 4 has no room")]
    main(["cluster", "status"])
    assert "the next move is waiting: broker 4 has no room" in capsys.readouterr().out


def test_status_shows_active_moves_when_plans_are_unavailable(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    moves = (msgspec.structs.replace(RUNNING.moves[1], obstacle="no leader"),)
    admin.status = msgspec.structs.replace(HEALTHY, registry_connected=False, moves=moves)
    assert main(["cluster", "status"]) == Exit.FAILED
    out, err = capsys.readouterr()
    assert ["orders", "1", "1 2 3", "1 4 3", "moving", "50 %"] in rows_of(out)
    assert "orders-1 is blocked: no leader" in out
    assert "cannot list plans while the registry is unavailable" in err
    main(["cluster", "status", "--json"])
    found = json.loads(capsys.readouterr().out)
    assert (found["plans"], found["moves"][0]["percent"]) == (None, 50)

    def list_plans(_self: Admin) -> list[Plan]:
        raise RegistryUnavailable("ZooKeeper has just gone")

    monkeypatch.setattr(admin, "list_plans", list_plans)
    admin.status = msgspec.structs.replace(HEALTHY, moves=moves)
    main(["cluster", "status"])
    assert "orders-1 is blocked: no leader" in capsys.readouterr().out


STUCK = msgspec.structs.replace(
    RUNNING,
    moves=(msgspec.structs.replace(RUNNING.moves[1], obstacle="no leader; start broker 2"),),
)


def test_blocked_move_is_reported_by_status_cancel_and_once_by_wait(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    why = "orders-1 is blocked: no leader; start broker 2\n"
    admin.plans = [STUCK]
    main(["cluster", "status"])
    assert why in capsys.readouterr().out
    admin.plans = [STUCK, STUCK, msgspec.structs.replace(RUNNING, state="done")]
    main(["cluster", "apply", "ab12", "--wait"])
    assert capsys.readouterr().err.startswith(f"{why}plan ab12 is done\n")
    monkeypatch.setattr(admin, "cancel_plan", lambda _self, _plan_id: STUCK)
    main(["cluster", "cancel", "ab12"])
    assert capsys.readouterr().err == f"plan ab12 is running\n{why}"


def test_apply_passes_rate_limit_and_does_not_wait(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    typed = ["cluster", "apply", "ab12", "--max-bytes-per-second", "70000"]
    assert main(typed) == Exit.DONE
    assert admin.calls[-1] == ("apply_plan", "ab12", 70_000)
    assert "plan ab12 is running; ringlog cluster status" in capsys.readouterr().err


@pytest.mark.parametrize(("end", "code"), [("done", Exit.DONE), ("cancelled", Exit.FAILED)])
def test_apply_with_wait_blocks_until_plan_finishes(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], end: str, code: Exit
) -> None:
    admin.plans = [RUNNING, msgspec.structs.replace(RUNNING, state=end)]
    assert main(["cluster", "apply", "ab12", "--wait"]) == code
    assert capsys.readouterr().err.startswith(f"plan ab12 is {end}\n")
    assert admin.plans == []


def test_cancel_cancels_the_plan(admin: type[Admin], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "cancel", "ab12"]) == Exit.DONE
    assert admin.calls[-1] == ("cancel_plan", "ab12")
    assert capsys.readouterr().err == "plan ab12 is cancelling\n"


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (NeedsCluster("this broker is standalone"), Exit.REFUSED),
        (RegistryUnavailable("ZooKeeper is unreachable"), Exit.FAILED),
    ],
)
def test_errors_are_one_line(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], error: Exception, code: Exit
) -> None:
    admin.error = error
    assert main(["cluster", "plan", "join", "--broker", "4"]) == code
    assert len(capsys.readouterr().err.splitlines()) == 1


@pytest.mark.parametrize(("typed", "asked"), [("3", 3), ("a:5555", "a:5555")])
def test_republish_accepts_broker_id_or_address(
    admin: type[Admin], capsys: pytest.CaptureFixture[str], typed: str, asked: str | int
) -> None:
    assert main(["cluster", "republish", "--broker", typed]) == Exit.DONE
    assert admin.calls[-1] == ("republish", asked)
    assert "republished its metadata" in capsys.readouterr().err


@pytest.mark.parametrize(
    "typed", ["plan join", "plan replace --broker 1", "plan weight --broker 1", "republish"]
)
def test_missing_option_is_a_usage_error(admin: type[Admin], typed: str) -> None:
    assert main(["cluster", *typed.split()]) == Exit.USAGE
    assert admin.calls == []


def test_finished_decommission_tells_user_to_stop_the_broker(
    admin: type[Admin], capsys: pytest.CaptureFixture[str]
) -> None:
    admin.plans = [msgspec.structs.replace(RUNNING, state="done", kind="decommission", broker_id=2)]
    main(["cluster", "apply", "ab12", "--wait"])
    assert "broker 2 is empty, and can be stopped" in capsys.readouterr().err
