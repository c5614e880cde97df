"""`ringlog cluster`: the command group, `status`, `brokers`, `can-stop` and `republish`.

The other subcommands are in the modules `plan`, `replicas`, `recover` and `launch.cluster_command`.
"""

import time

import click
import msgspec

from ringlog.client import Admin
from ringlog.client.cluster_info import ClusterStatus, Plan, StopCheck
from ringlog.client.errors import DeadlineExceeded, NoBrokerReachable, RinglogError
from ringlog.client.protocol.health import STUCK
from ringlog.client.runtime.units import DURATION
from ringlog.services.console.overview import balancer_of
from ringlog.storage.suggestions import for_named_cluster
from ringlog.tools.cli.clusters import cluster_balance, replicas
from ringlog.tools.cli.clusters import plan as plan_commands
from ringlog.tools.cli.clusters.recover import recover
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import Amount, FiniteRange, bootstrap_option, json_option, open_admin
from ringlog.tools.cli.output import counted, print_json, print_table, print_text, say, time_text
from ringlog.tools.cli.zookeeper import password as zookeeper_password
from ringlog.tools.launch.cluster_command import local
from ringlog.tools.launch.repeated_options import LastOne, OnlyOne

MAX_SHOWN_PROBLEMS = 50
"""Maximum rows in the table of problems. `--json` lists all that the broker reported."""
SHOWN_APART = frozenset({"registry", "controller", "partition"})
"""The kinds of problem that have a line or a table of their own."""
WAIT_PAUSE_S = 0.5


@click.group(name="cluster")
def command() -> None:
    """Inspect a cluster, move replicas, recover, or run a trial cluster."""


for _command in (
    local,
    plan_commands.group,
    plan_commands.apply,
    plan_commands.cancel,
    cluster_balance.group,
    replicas.compare,
    replicas.refetch,
    recover,
    zookeeper_password.command,
):
    command.add_command(_command)

# -- Status ------------------------------------------------------------------------------------


@command.command()
@bootstrap_option
@json_option
def status(bootstrap_servers: str | None, *, as_json: bool) -> int:
    """Show the cluster's health and its problems.

    The first line of the output is one of:

    \b
    - `healthy`: nothing is stuck or at risk.
    - `healthy, with warnings`: the same, but for example a topic has a
      weak flush policy.
    - `AT RISK`: everything works, but for example a broker is down, a
      replica lags, a link between brokers is broken, the backup is overdue
      or an internal topic has too few replicas.
    - `NOT healthy`: something is stuck. For example, a partition has no
      reachable leader or rejects records, scheduled records are late, a
      topic is being created or deleted, the registry has a problem, or
      there is no controller.

    Running plans are shown with their progress. While ZooKeeper is unavailable, only their
    individual moves are shown. `ringlog cluster brokers --help` explains the broker states.

    Exit codes: 0 healthy or at risk; 1 not healthy; 4 no broker reachable.
    """  # noqa: D301  click needs the \b marker
    with open_admin(bootstrap_servers) as admin:
        found = admin.cluster_status()
        plans, balancer = _active_plans(admin, found), balancer_of(admin, found)
    if as_json:
        facts = {
            "is_healthy": found.is_healthy,
            "is_stuck": found.is_stuck,
            "problems": [msgspec.structs.asdict(one) for one in found.problems],
            "warning_details": [msgspec.structs.asdict(one) for one in found.warning_details],
            "plans": msgspec.to_builtins(plans),
        }
        print_json(msgspec.to_builtins(found) | facts | {"balancer": msgspec.to_builtins(balancer)})
    else:
        _print_status(found)
        if balancer is not None:
            cluster_balance.print_balancer(balancer)
        if plans is None:
            plan_commands.print_active_moves(found.moves)
        for plan in plans or ():
            plan_commands.print_progress(plan)
    return Exit.FAILED if found.is_stuck else Exit.DONE


@command.command()
@bootstrap_option
@json_option
def brokers(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List the brokers with their state and replica counts.

    `replicas` counts a broker's assigned replicas, `preferred` the partitions whose preferred
    leader (first replica) it is, and `leading` those that it leads now. `state` is the view of the
    broker that answered:

    \b
    - `up`: registered and connected.
    - `NO LINK`: registered but unreachable. It may have just crashed.
    - `NOT REGISTERED`: connected, but without a ZooKeeper session. All
      brokers have this state while ZooKeeper is unavailable.
    - `AWAY`: neither registered nor connected, but still holds replicas.
    """  # noqa: D301  click needs the \b marker
    with open_admin(bootstrap_servers) as admin:
        found = admin.cluster_status()
    if as_json:
        print_json(msgspec.to_builtins(found.brokers))
    else:
        _print_brokers(found)
        _print_addresses(found)


def _active_plans(admin: Admin, found: ClusterStatus) -> list[Plan] | None:
    """Return the plans in progress, or None if the registry cannot be read."""
    if found.registry == "standalone":
        return []
    if not found.registry_connected:
        say("cannot list plans while the registry is unavailable; moves in progress continue")
        return None
    try:
        return [plan for plan in admin.list_plans() if plan.is_under_way]
    except RinglogError as error:
        say(f"cannot list plans: {error}")
        return None


def _print_status(found: ClusterStatus) -> None:
    health = _health(found)
    controller = f"broker {found.controller}" if found.controller >= 0 else "none"
    facts = [
        ("cluster", found.cluster_id),
        ("seen by", f"broker {found.broker_id}"),
        ("controller", f"{controller}, epoch {found.controller_epoch}"),
        ("registry", f"{found.registry}, {_registry_state(found)}"),
        ("registry version", found.registry_version),
        ("feature level", found.feature_level),
        ("topics", f"{found.topics} with {counted(found.partitions, 'partition')}"),
    ]
    if kafka := [row.kafka_endpoint for row in found.brokers if row.kafka_endpoint]:
        facts.append(("Kafka clients", ",".join(kafka)))
    if found.pending_deletions:
        waiting = counted(found.pending_deletions, "deleted topic")
        facts.append(("deletions", f"{waiting} still to be removed from offline brokers"))
    facts += [
        (one.severity.replace("_", " "), one.text)
        for one in found.problems
        if one.kind not in SHOWN_APART
    ]
    print_text(f"{health}: {_unhealthy_reasons(found)}" if _unhealthy_reasons(found) else health)
    disconnected = [str(row.broker_id) for row in found.brokers if not row.connected]
    if disconnected:
        print_text(
            f"broker {found.broker_id} has no connection to "
            f"these brokers: {', '.join(disconnected)}"
        )
    print_table(("", ""), [(name, for_named_cluster(str(fact))) for name, fact in facts])
    _print_brokers(found)
    if found.troubles:
        rows = [
            (row.topic, "" if row.partition < 0 else row.partition, row.trouble)
            for row in found.troubles[:MAX_SHOWN_PROBLEMS]
        ]
        print_table(("topic", "partition", "problem"), rows)
        if len(found.troubles) > MAX_SHOWN_PROBLEMS:
            say(f"and {len(found.troubles) - MAX_SHOWN_PROBLEMS} more; --json shows them")


def _health(found: ClusterStatus) -> str:
    if found.is_stuck:
        return "NOT healthy"
    if not found.is_healthy:
        return "AT RISK"
    return "healthy, with warnings" if found.problems else "healthy"


def _unhealthy_reasons(found: ClusterStatus) -> str:
    """Summarize why the cluster is unhealthy, or return "" if it is healthy."""
    reasons = []
    if found.registry_trouble or not found.registry_connected:
        reasons.append("the registry has a problem")
    if found.controller < 0:
        reasons.append("there is no controller")
    if found.troubles:
        reasons.append(f"{counted(len(found.troubles), 'problem')} with topics")
    if any(one.severity == STUCK and one.kind not in SHOWN_APART for one in found.problems):
        reasons.append("work is stuck")
    return ", ".join(reasons)


def _registry_state(found: ClusterStatus) -> str:
    if found.registry == "standalone":
        return "stored in a local file"
    since = f"since {time_text(found.registry_since_ms)}"
    if found.registry_trouble:
        hint = f"; {found.registry_hint}" if found.registry_hint else ""
        return f"PROBLEM {since}: {found.registry_trouble}{hint}"
    return f"connected {since}" if found.registry_connected else f"NOT connected {since}"


def _print_brokers(found: ClusterStatus) -> None:
    print_table(
        ("broker", "address", "rack", "state", "replicas", "preferred", "leading"),
        [
            (
                row.broker_id,
                row.endpoint,
                row.rack,
                _broker_state(registered=row.registered, connected=row.connected),
                row.replicas,
                row.preferred,
                row.leading,
            )
            for row in found.brokers
        ],
    )


def _print_addresses(found: ClusterStatus) -> None:
    print_table(
        ("broker", "peer address", "weight", "version"),
        [
            (row.broker_id, row.peer_endpoint, row.weight, row.software_version)
            for row in found.brokers
        ],
    )


def _broker_state(*, registered: bool, connected: bool) -> str:
    match registered, connected:
        case True, True:
            return "up"
        case True, False:
            return "NO LINK"
        case False, True:
            return "NOT REGISTERED"
        case _:
            return "AWAY"


# -- Restarts ----------------------------------------------------------------------------------


@command.command(name="can-stop")
@click.option(
    "--broker",
    cls=OnlyOne,
    required=True,
    type=click.IntRange(0),
    metavar="ID",
    help="Broker to stop.",
)
@click.option("--wait", is_flag=True, help="Check again until the broker can stop.")
@click.option(
    "--timeout",
    type=Amount(DURATION, "s", FiniteRange(0)),
    help="Like --wait, but give up after this time.",
)
@bootstrap_option
@json_option
def can_stop(
    broker: int, timeout: float | None, bootstrap_servers: str | None, *, wait: bool, as_json: bool
) -> int:
    """Check that stopping a broker costs no partition its majority.

    The remaining replicas must be in sync, have disk space and reach each other. A partition with
    two replicas needs both, so it ends `--wait` at once. Partitions with one replica are only
    counted. The answer reserves nothing, so stop one broker at a time.

    Exit codes: 0 it can stop; 1 it cannot, or that is unknown; 3 no such broker; 4 no broker
    reachable.

    Example: ringlog cluster can-stop --broker 2 --wait
    """
    if timeout is None:
        timeout = float("inf") if wait else 0
    with open_admin(bootstrap_servers) as admin:
        check = _wait_for_stop(admin, broker, time.monotonic() + timeout)
    if as_json:
        print_json({"can_stop": bool(check)} | msgspec.to_builtins(check))
    else:
        click.echo(f"broker {broker} {'can' if check else 'CANNOT'} stop")
        for obstacle in check.obstacles:
            print_text(obstacle)
        if check.unreplicated:
            say(f"{counted(check.unreplicated, 'partition')} with one replica will be unavailable")
    return Exit.DONE if check else Exit.FAILED


def _wait_for_stop(admin: Admin, broker: int, end_s: float) -> StopCheck:
    """Return the first check that passes or that waiting cannot change, or else the last."""
    told = ""
    while True:
        try:
            check = admin.can_stop(broker)
            if check or check.is_permanent or time.monotonic() >= end_s:
                return check
            reason = "; ".join(check.obstacles)
        except (DeadlineExceeded, NoBrokerReachable) as error:  # it may just be restarting
            if time.monotonic() >= end_s:
                raise
            reason = str(error)
        if reason != told:
            say(f"waiting: {reason}")
            told = reason
        time.sleep(WAIT_PAUSE_S)


# -- Registry ----------------------------------------------------------------------------------


@command.command()
@click.option(
    "--broker",
    cls=LastOne,
    required=True,
    metavar="ID|HOST:PORT",
    help="Broker whose cached metadata is written to the registry.",
)
@bootstrap_option
def republish(broker: str, bootstrap_servers: str | None) -> None:
    """Rebuild a wiped or restored registry from a broker's cache.

    If ZooKeeper loses metadata, brokers stop following it and keep serving from their cached copy,
    and `cluster status` reports the problem. Run `cluster status -b` against each broker, and
    republish from the one with the highest registry version. A registry that is newer or belongs to
    another cluster is never overwritten.

    Example: ringlog cluster republish --broker 1
    """
    with open_admin(bootstrap_servers) as admin:
        admin.republish(int(broker) if broker.isascii() and broker.isdecimal() else broker)
    say(f"broker {broker} republished its metadata; see ringlog cluster status")
