"""`ringlog cluster plan`, `apply` and `cancel`: what would move, what moves, and how far it is.

Owns the commands' arguments and what they print. Must not know the wire: `client.admin.sync` does.
"""

import time
from collections.abc import Sequence

import click
import msgspec

from ringlog.client import Admin
from ringlog.client.cluster_info import Plan, PlanMove
from ringlog.client.errors import RinglogError
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import admin_of, bootstrap_option, json_option
from ringlog.tools.cli.output import bar, counted, print_json, print_table, say, time_text, visible

SHOWN_MOVES = 20
"""Moves of a plan in a table; `--json` has all."""

LOOK_EVERY_S = 0.5
"""Between two looks at a plan that is waited for."""


class NoSuchPlan(RinglogError):
    """No plan that is kept has this id."""

    code = "NO_SUCH_PLAN"


@click.group(name="plan")
def group() -> None:
    """Compute which replicas would move, and show it. `ringlog cluster apply` carries it out."""


@group.command()
@click.option("--broker", "broker_id", type=int, required=True, help="Id of who joins.")
@bootstrap_option
@json_option
def join(broker_id: int, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Plan what a broker that came to the cluster would take over.

    Example: ringlog cluster plan join --broker 4
    """
    with admin_of(bootstrap_servers) as admin:
        _show_new(admin.make_plan("join", broker_id), as_json=as_json)


@group.command()
@click.option("--broker", "broker_id", type=int, required=True, help="Id of who leaves.")
@bootstrap_option
@json_option
def decommission(broker_id: int, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Plan who would take over what a broker holds, so that it can leave.

    Example: ringlog cluster plan decommission --broker 2
    """
    with admin_of(bootstrap_servers) as admin:
        _show_new(admin.make_plan("decommission", broker_id), as_json=as_json)


@group.command()
@click.option("--broker", "broker_id", type=int, required=True, help="Id of who is replaced.")
@click.option("--by", type=int, required=True, help="Id of who takes over all it holds.")
@bootstrap_option
@json_option
def replace(broker_id: int, by: int, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Plan to put one broker in the place of another.

    Example: ringlog cluster plan replace --broker 2 --by 5
    """
    with admin_of(bootstrap_servers) as admin:
        _show_new(admin.make_plan("replace", broker_id, by=by), as_json=as_json)


@group.command()
@click.option("--broker", "broker_id", type=int, required=True, help="Id of who is weighed anew.")
@click.option("--weight", "new_weight", type=int, required=True, help="Its new share; 1 is usual.")
@bootstrap_option
@json_option
def weight(
    broker_id: int, new_weight: int, bootstrap_servers: str | None, *, as_json: bool
) -> None:
    """Plan what would move if a broker had another share of the replicas.

    Example: ringlog cluster plan weight --broker 1 --weight 2
    """
    with admin_of(bootstrap_servers) as admin:
        _show_new(admin.make_plan("weight", broker_id, weight=new_weight), as_json=as_json)


@group.command(name="list")
@bootstrap_option
@json_option
def list_plans(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List the plans that are kept, the newest first."""
    with admin_of(bootstrap_servers) as admin:
        plans = admin.list_plans()
    if as_json:
        print_json(msgspec.to_builtins(plans))
        return
    print_table(
        ("plan", "aim", "made", "moves", "state", "done"),
        [
            (one.plan_id, _aim(one), time_text(one.created_ms), _moves(one), one.state, _done(one))
            for one in plans
        ],
    )


@group.command()
@click.argument("plan_id")
@bootstrap_option
@json_option
def show(plan_id: str, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Show the plan PLAN_ID again."""
    with admin_of(bootstrap_servers) as admin:
        plan = _kept(admin, plan_id)
    _show(plan, as_json=as_json)


# -- carried out -------------------------------------------------------------------------------


@click.command()
@click.argument("plan_id")
@click.option(
    "--max-bytes-per-second",
    type=click.IntRange(min=1),
    help="Most that one broker sends to new replicas. Default: as that broker is set.",
)
@click.option("--wait", is_flag=True, help="Return when it has ended. Ctrl-C ends only the wait.")
@bootstrap_option
def apply(
    plan_id: str, max_bytes_per_second: int | None, bootstrap_servers: str | None, *, wait: bool
) -> int:
    """Carry the plan PLAN_ID out, while producers and consumers go on.

    A partition gets its new replicas first; an old one goes when they hold all records. Whoever
    dies meanwhile, it goes on. Again for a plan that runs or is being taken back: change its speed.

    Exit code with --wait: 0: done; 1: somebody has cancelled it.

    Example: ringlog cluster apply 1f0c9a5b7d3e2468 --wait
    """
    with admin_of(bootstrap_servers) as admin:
        plan = admin.apply_plan(plan_id, max_bytes_per_second)
        if wait:
            plan = _await_end(admin, plan)
    if plan.is_under_way:
        state = "runs" if plan.state == "running" else f"is {plan.state}"
        say(f"plan {plan_id} {state}; ringlog cluster status shows how far it is")
        return Exit.DONE
    say(f"plan {plan_id} is {plan.state}")
    if plan.state == "done" and plan.kind in {"decommission", "replace"}:
        say(f"stop broker {plan.broker_id} now: while it runs, new topics are placed on it")
    return Exit.DONE if plan.state == "done" else Exit.FAILED


@click.command()
@click.argument("plan_id")
@bootstrap_option
def cancel(plan_id: str, bootstrap_servers: str | None) -> None:
    """End the plan PLAN_ID.

    What has been moved stays; what moves goes back, or on to its end where that is nearer.
    """
    with admin_of(bootstrap_servers) as admin:
        plan = admin.cancel_plan(plan_id)
    say(f"plan {plan_id} is {plan.state}")
    for line in _held_up(plan):
        say(line)


def _await_end(admin: Admin, plan: Plan) -> Plan:
    """Wait until a plan has ended, with a bar; what keeps it from that is said once."""
    said: set[str] = set()
    with bar("moved", 100) as advance:
        shown = 0
        while plan.is_under_way:
            time.sleep(LOOK_EVERY_S)
            plan = _kept(admin, plan.plan_id)
            for line in _held_up(plan):
                if line not in said:
                    said.add(line)
                    say(line)
            advance(plan.percent - shown)
            shown = plan.percent
    return plan


def _kept(admin: Admin, plan_id: str) -> Plan:
    for plan in admin.list_plans():
        if plan.plan_id == plan_id:
            return plan
    raise NoSuchPlan(f"no plan {plan_id!r} is kept", hint="ringlog cluster plan list")


# -- printed -----------------------------------------------------------------------------------


def _show_new(plan: Plan, *, as_json: bool) -> None:
    _show(plan, as_json=as_json)
    say(f"nothing moves yet; to carry it out: ringlog cluster apply {plan.plan_id}")


def _show(plan: Plan, *, as_json: bool) -> None:
    if as_json:
        print_json(msgspec.to_builtins(plan))
        return
    click.echo(visible(f"plan {plan.plan_id}: {_aim(plan)}; {_total(plan)}; {plan.state}"))
    _print_moves(plan.moves)


def _print_moves(moves: Sequence[PlanMove]) -> None:
    print_table(
        ("topic", "partition", "replicas before", "replicas after", "state", "done"),
        [
            (
                move.topic,
                move.partition,
                _ids(move.before),
                _ids(move.after),
                move.state,
                f"{move.percent} %",
            )
            for move in moves[:SHOWN_MOVES]
        ],
    )
    if len(moves) > SHOWN_MOVES:
        more = counted(len(moves) - SHOWN_MOVES, "more partition")
        say(f"and {more}; --json shows them")


def print_progress(plan: Plan) -> None:
    """How far a plan is that is carried out, and what moves just now."""
    ended = sum(move.state in {"done", "dropped"} for move in plan.moves)
    click.echo(
        visible(
            f"plan {plan.plan_id} is {plan.state}: {_aim(plan)}; {ended} of "
            f"{counted(len(plan.moves), 'partition')} done, {_done(plan)}"
        )
    )
    print_under_way(plan.moves)
    if plan.waits_because:
        click.echo(visible(_waits(plan)))


def print_under_way(moves: Sequence[PlanMove]) -> None:
    """What moves just now, and why something does not get on."""
    if moving := [move for move in moves if move.state == "moving"]:
        _print_moves(moving)
    for line in _obstacles(moves):
        click.echo(visible(line))


def _obstacles(moves: Sequence[PlanMove]) -> list[str]:
    return [
        f"{move.topic}-{move.partition} does not get on: {move.obstacle}"
        for move in moves
        if move.obstacle
    ]


def _held_up(plan: Plan) -> list[str]:
    """Why a plan does not get on, and what helps."""
    return _obstacles(plan.moves) + ([_waits(plan)] if plan.waits_because else [])


def _waits(plan: Plan) -> str:
    return f"it waits with the next partition: {plan.waits_because}"


def _done(plan: Plan) -> str:
    return f"{plan.percent} %"


def _total(plan: Plan) -> str:
    return f"{counted(_moves(plan), 'move')} of {counted(plan.replicas, 'replica')}"


def _moves(plan: Plan) -> int:
    """Replicas that go to another broker."""
    return sum(len(set(move.after) - set(move.before)) for move in plan.moves)


def _aim(plan: Plan) -> str:
    match plan.kind:
        case "replace":
            return f"replace broker {plan.broker_id} by {plan.by}"
        case "weight":
            return f"weight {plan.weight} for broker {plan.broker_id}"
        case _:
            return f"{plan.kind} broker {plan.broker_id}"


def _ids(brokers_in_order: tuple[int, ...]) -> str:
    return " ".join(map(str, brokers_in_order))
