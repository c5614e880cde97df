"""`ringlog cluster plan`, `apply` and `cancel`: create, run and monitor replica reassignments."""

import contextlib
import time
from collections.abc import Sequence
from functools import partial

import click
import msgspec

from ringlog.client import Admin
from ringlog.client.cluster_info import Plan, PlanMove
from ringlog.client.errors import (
    InvalidConfig,
    InvalidReplicationFactor,
    InvalidRequest,
    NeedsCluster,
    NotAuthorized,
    RinglogError,
    UnknownTopic,
)
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.client.protocol.mirror import SITE_TOPIC
from ringlog.client.runtime.units import RATE
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import Amount, bootstrap_option, json_option, open_admin
from ringlog.tools.cli.output import (
    bar,
    counted,
    print_json,
    print_table,
    print_text,
    say,
    time_text,
)
from ringlog.tools.launch.repeated_options import LastOne

SHOWN_MOVES = 20
"""Maximum rows in the table of moves. `--json` lists all of them."""

POLL_INTERVAL_S = 0.5
"""Seconds between polls while `apply --wait` waits for a plan."""

_broker_option = partial(
    click.option, "--broker", "broker_id", cls=LastOne, type=int, required=True
)


class NoSuchPlan(RinglogError):
    """No stored plan has the given ID."""

    code = "NO_SUCH_PLAN"


@click.group(name="plan")
def group() -> None:
    """Plan replica moves between brokers.

    A plan changes nothing until you run `ringlog cluster apply`.
    """


@group.command()
@_broker_option(help="ID of the new broker.")
@bootstrap_option
@json_option
def join(broker_id: int, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Plan moving replicas to a new broker.

    Example: ringlog cluster plan join --broker 4
    """
    with open_admin(bootstrap_servers) as admin:
        _show_new(admin.make_plan("join", broker_id), as_json=as_json)


@group.command()
@_broker_option(help="ID of the broker to remove.")
@bootstrap_option
@json_option
def decommission(broker_id: int, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Plan moving all replicas off a broker.

    Example: ringlog cluster plan decommission --broker 2
    """
    with open_admin(bootstrap_servers) as admin:
        _show_new(admin.make_plan("decommission", broker_id), as_json=as_json)


@group.command()
@_broker_option(help="ID of the broker to replace.")
@click.option("--by", cls=LastOne, type=int, required=True, help="ID of the replacement broker.")
@bootstrap_option
@json_option
def replace(broker_id: int, by: int, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Plan moving all replicas of one broker to another.

    Example: ringlog cluster plan replace --broker 2 --by 5
    """
    with open_admin(bootstrap_servers) as admin:
        _show_new(admin.make_plan("replace", broker_id, by=by), as_json=as_json)


@group.command()
@_broker_option(help="ID of the broker to change.")
@click.option(
    "--weight", "new_weight", type=int, required=True, help="New relative weight; 1 is normal."
)
@bootstrap_option
@json_option
def weight(
    broker_id: int, new_weight: int, bootstrap_servers: str | None, *, as_json: bool
) -> None:
    """Plan changing a broker's share of the replicas.

    Example: ringlog cluster plan weight --broker 1 --weight 2
    """
    with open_admin(bootstrap_servers) as admin:
        _show_new(admin.make_plan("weight", broker_id, weight=new_weight), as_json=as_json)


@group.command()
@bootstrap_option
@json_option
def spread(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Plan separating replicas that share a rack or a host.

    Example: ringlog cluster plan spread
    """
    with open_admin(bootstrap_servers) as admin:
        _show_new(admin.make_spread_plan(), as_json=as_json)


@group.command(name="list")
@bootstrap_option
@json_option
def list_plans(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List the stored plans, newest first."""
    with open_admin(bootstrap_servers) as admin:
        plans = admin.list_plans()
    if as_json:
        print_json(msgspec.to_builtins(plans))
        return
    print_table(
        ("plan", "goal", "created", "moves", "state", "done"),
        [
            (one.plan_id, _goal(one), time_text(one.created_ms), _moves(one), one.state, _done(one))
            for one in plans
        ],
    )


@group.command()
@click.argument("plan_id")
@bootstrap_option
@json_option
def show(plan_id: str, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Show a stored plan."""
    with open_admin(bootstrap_servers) as admin:
        plan = _find_plan(admin, plan_id)
    _show(plan, as_json=as_json)


# -- Applying plans ----------------------------------------------------------------------------


@click.command()
@click.argument("plan_id")
@click.option(
    "--max-bytes-per-second",
    type=Amount(RATE, "B/s", click.IntRange(min=1)),
    help="Limit on each broker's copy rate. Default: its replica_copy_bytes_per_second.",
)
@click.option(
    "--wait", is_flag=True, help="Wait for the plan to finish. Ctrl-C stops only the wait."
)
@bootstrap_option
def apply(
    plan_id: str, max_bytes_per_second: int | None, bootstrap_servers: str | None, *, wait: bool
) -> int:
    """Run a plan while the cluster keeps serving clients.

    An old replica is removed only after the new ones have caught up. The plan continues after
    broker failures. To change the rate of a plan that is running or being cancelled, apply it
    again.

    Exit codes with --wait: 0 done; 1 cancelled.

    Example: ringlog cluster apply 1f0c9a5b7d3e2468 --wait
    """
    with open_admin(bootstrap_servers) as admin:
        return _run(admin, plan_id, max_bytes_per_second, wait=wait)


def change_replication_factor(
    admin: Admin, topic: str, factor: int, *, wait: bool, allow_fewer: bool = False
) -> int:
    """Create and run the plan for `topic alter --replication-factor`. Return the exit code."""
    has_factor = admin.describe_topic(topic).replication_factor == factor
    try:
        # Also if it has that factor, because the topics that it owns may have another.
        plan = admin.make_replication_plan(topic, factor, allow_fewer=allow_fewer)
    except (InvalidRequest, NeedsCluster, InvalidReplicationFactor, NotAuthorized) as error:
        if not has_factor:
            raise
        say(f"{topic} already has replication factor {factor}")
        if isinstance(error, InvalidReplicationFactor | NotAuthorized):
            say(f"warning: the topics that it owns were not checked: {error}")
        return Exit.DONE
    names = ", ".join(dict.fromkeys(move.topic for move in plan.moves))
    if added := _moves(plan):
        say(f"plan {plan.plan_id} adds {counted(added, 'replica')} to {names}")
    if removed := _removals(plan):
        say(f"plan {plan.plan_id} removes {counted(removed, 'replica')} from {names}")
    if factor == 2:
        say("warning: with 2 replicas, losing either broker stops writes; 3 tolerate one failure")
    with contextlib.suppress(UnknownTopic):  # no group has run yet
        if topic != GROUPS_TOPIC and admin.describe_topic(GROUPS_TOPIC).replication_factor < factor:
            say(
                "warning: the state of consumer groups has fewer replicas; raise it too: "
                f"ringlog topic alter {GROUPS_TOPIC} --replication-factor {factor}"
            )
    return _run(admin, plan.plan_id, None, wait=wait)


def raise_all_replication_factors(admin: Admin, factor: int) -> int:
    """Run a plan for each topic with fewer replicas, internal ones first. Return the exit code."""
    total = admin.cluster_status().topics
    names = [GROUPS_TOPIC, SITE_TOPIC, *admin.list_topics()]
    seen = 0
    left_out = []
    for name in names:
        try:
            current = admin.describe_topic(name).replication_factor
            seen += 1
            if current < factor and change_replication_factor(admin, name, factor, wait=True):
                return Exit.FAILED  # someone has cancelled the plan
        except UnknownTopic:
            continue  # an internal topic that has not been needed yet, or a deleted one
        except InvalidConfig as error:
            left_out.append(name)
            say(f"{name} keeps its replication factor: {error}")
    if left_out:
        say(f"{counted(len(left_out), 'topic')} still below {factor}: {', '.join(left_out)}")
    if seen < total:
        say(f"checked only {seen} of {total} topics; run this again as a user who may see them all")
    if left_out or seen < total:
        return Exit.FAILED
    say(f"every topic has at least {counted(factor, 'replica')}")
    return Exit.DONE


def _run(admin: Admin, plan_id: str, max_bytes_per_second: int | None, *, wait: bool) -> int:
    plan = admin.apply_plan(plan_id, max_bytes_per_second)
    if wait:
        plan = _await_end(admin, plan)
    if plan.is_under_way:
        say(f"plan {plan_id} is {plan.state}; ringlog cluster status shows its progress")
        return Exit.DONE
    say(f"plan {plan_id} is {plan.state}")
    if plan.state == "done" and plan.kind in {"decommission", "replace"}:
        say(_left_out(plan) or f"broker {plan.broker_id} is empty, and can be stopped")
    return Exit.DONE if plan.state == "done" else Exit.FAILED


@click.command()
@click.argument("plan_id")
@bootstrap_option
def cancel(plan_id: str, bootstrap_servers: str | None) -> None:
    """Cancel a plan.

    Completed moves are kept. A move in progress is rolled back, unless it has already removed an
    old replica, in which case it finishes.
    """
    with open_admin(bootstrap_servers) as admin:
        plan = admin.cancel_plan(plan_id)
    say(f"plan {plan_id} is {plan.state}")
    for line in _blocking_reasons(plan):
        say(line)


def _await_end(admin: Admin, plan: Plan) -> Plan:
    """Wait for a plan to finish, showing a progress bar and printing each obstacle once."""
    said: set[str] = set()
    with bar("moving", 100) as advance:
        shown = 0
        while plan.is_under_way:
            time.sleep(POLL_INTERVAL_S)
            plan = _find_plan(admin, plan.plan_id)
            for line in _blocking_reasons(plan):
                if line not in said:
                    said.add(line)
                    say(line)
            advance(plan.percent - shown)
            shown = plan.percent
    return plan


def _find_plan(admin: Admin, plan_id: str) -> Plan:
    for plan in admin.list_plans():
        if plan.plan_id == plan_id:
            return plan
    raise NoSuchPlan(f"plan {plan_id!r} not found", hint="see ringlog cluster plan list")


# -- Output ------------------------------------------------------------------------------------


def _show_new(plan: Plan, *, as_json: bool) -> None:
    _show(plan, as_json=as_json)
    say(f"nothing has moved yet; to start, run: ringlog cluster apply {plan.plan_id}")


def _show(plan: Plan, *, as_json: bool) -> None:
    if as_json:
        print_json(msgspec.to_builtins(plan))
        return
    print_text(f"plan {plan.plan_id}: {_goal(plan)}; {_total(plan)}; {plan.state}")
    _print_moves(plan.moves)
    if plan.left_out:
        say(_left_out(plan))


def _left_out(plan: Plan) -> str:
    names = ", ".join(plan.left_out)
    if plan.kind in {"decommission", "replace"}:
        return names and f"broker {plan.broker_id} keeps replicas of these topics: {names}"
    return names and f"left out, because of their storage or flush.policy: {names}"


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
    """Print the progress of a running plan and its active moves."""
    ended = sum(move.state in {"done", "dropped"} for move in plan.moves)
    print_text(
        f"plan {plan.plan_id} is {plan.state}: {_goal(plan)}; {ended} of "
        f"{counted(len(plan.moves), 'partition')} done, {_done(plan)}"
    )
    print_active_moves(plan.moves)
    if plan.waits_because:
        print_text(_waiting_message(plan))


def print_active_moves(moves: Sequence[PlanMove]) -> None:
    """Print the active moves and the reason for each blocked move."""
    if moving := [move for move in moves if move.state == "moving"]:
        _print_moves(moving)
    for line in _obstacles(moves):
        print_text(line)


def _obstacles(moves: Sequence[PlanMove]) -> list[str]:
    return [
        f"{move.topic}-{move.partition} is blocked: {move.obstacle}"
        for move in moves
        if move.obstacle
    ]


def _blocking_reasons(plan: Plan) -> list[str]:
    """Return one message for each reason that a plan is not making progress."""
    return _obstacles(plan.moves) + ([_waiting_message(plan)] if plan.waits_because else [])


def _waiting_message(plan: Plan) -> str:
    return f"the next move is waiting: {plan.waits_because}"


def _done(plan: Plan) -> str:
    return f"{plan.percent} %"


def _total(plan: Plan) -> str:
    if _removals(plan) and not _moves(plan):
        return f"removes {_removals(plan)} of {counted(plan.replicas, 'replica')}"
    return f"{counted(_moves(plan), 'move')} of {counted(plan.replicas, 'replica')}"


def _moves(plan: Plan) -> int:
    """Return the number of replicas that the plan creates on another broker."""
    return sum(len(set(move.after) - set(move.before)) for move in plan.moves)


def _removals(plan: Plan) -> int:
    """Return the number of replicas that the plan removes without a successor."""
    return sum(max(0, len(move.before) - len(move.after)) for move in plan.moves)


def _goal(plan: Plan) -> str:
    match plan.kind:
        case "replace":
            return f"replace broker {plan.broker_id} with broker {plan.by}"
        case "weight":
            return f"weight {plan.weight} for broker {plan.broker_id}"
        case "replication":
            return f"replication factor {len(plan.moves[0].after)} for {plan.moves[0].topic}"
        case "assignment":
            return f"chosen brokers for {counted(len(plan.moves), 'partition')}"
        case _:
            return f"{plan.kind} broker {plan.broker_id}"


def _ids(brokers_in_order: tuple[int, ...]) -> str:
    return " ".join(map(str, brokers_in_order))
