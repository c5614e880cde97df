"""`ringlog cluster`: the command group and its `status`, `brokers` and `republish` commands.

The other subcommands are in the modules `plan`, `replicas`, `recover` and `launch.cluster_command`.
"""

import click
import msgspec

from ringlog.client import Admin
from ringlog.client.cluster_info import ClusterStatus, Plan
from ringlog.client.errors import RinglogError
from ringlog.services.console.overview import balancer_of
from ringlog.tools.cli import cluster_balance, replicas
from ringlog.tools.cli import plan as plan_commands
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import bootstrap_option, json_option, open_admin
from ringlog.tools.cli.output import counted, print_json, print_table, say, time_text
from ringlog.tools.cli.recover import recover
from ringlog.tools.launch.cluster_command import local

MAX_SHOWN_PROBLEMS = 50
"""Maximum rows in the table of problems. `--json` lists all that the broker reported."""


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
):
    command.add_command(_command)

# -- Status ------------------------------------------------------------------------------------


@command.command()
@bootstrap_option
@json_option
def status(bootstrap_servers: str | None, *, as_json: bool) -> int:
    """Show the cluster's health, as seen by one broker.

    The first line of the output is one of:

    \b
    - `healthy`
    - `healthy, with warnings`: everything works, but for example a broker
      is down, a replica cannot vote or a topic has a weak flush policy.
    - `AT RISK`: everything works, but an internal topic such as `__groups`
      has too few replicas, or a topic's dead letters, scheduled records
      or chunks have fewer than the topic.
    - `NOT healthy`: a partition has no reachable leader or rejects records
      because a disk is full, a topic is being created or deleted, the
      registry has a problem, or there is no controller.

    Running plans are shown with their progress. While ZooKeeper is unavailable, only their
    individual moves are shown. `ringlog cluster brokers --help` explains the broker states.

    Exit codes: 0 healthy or at risk; 1 not healthy; 4 no broker reachable.
    """  # noqa: D301  click needs the \b marker
    with open_admin(bootstrap_servers) as admin:
        found = admin.cluster_status()
        plans, balancer = _active_plans(admin, found), balancer_of(admin, found)
    if as_json:
        facts = {"is_healthy": found.is_healthy, "plans": msgspec.to_builtins(plans)}
        print_json(msgspec.to_builtins(found) | facts | {"balancer": msgspec.to_builtins(balancer)})
    else:
        _print_status(found)
        if balancer is not None:
            cluster_balance.print_balancer(balancer)
        if plans is None:
            plan_commands.print_active_moves(found.moves)
        for plan in plans or ():
            plan_commands.print_progress(plan)
    return Exit.DONE if found.is_healthy else Exit.FAILED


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
    facts += [("warning", warning) for warning in found.warnings]
    click.echo(f"{health}: {_unhealthy_reasons(found)}" if _unhealthy_reasons(found) else health)
    disconnected = [str(row.broker_id) for row in found.brokers if not row.connected]
    if disconnected:
        click.echo(
            f"broker {found.broker_id} has no connection to "
            f"these brokers: {', '.join(disconnected)}"
        )
    print_table(("", ""), facts)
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
    if not found.is_healthy:
        return "NOT healthy"
    if found.is_at_risk:
        return "AT RISK"
    all_brokers_up = all(row.registered and row.connected for row in found.brokers)
    return "healthy" if all_brokers_up and not found.warnings else "healthy, with warnings"


def _unhealthy_reasons(found: ClusterStatus) -> str:
    """Summarize why the cluster is unhealthy, or return "" if it is healthy."""
    reasons = []
    if found.registry_trouble or not found.registry_connected:
        reasons.append("the registry has a problem")
    if found.controller < 0:
        reasons.append("there is no controller")
    if found.troubles:
        reasons.append(f"{counted(len(found.troubles), 'problem')} with topics")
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


# -- Registry ----------------------------------------------------------------------------------


@command.command()
@click.option(
    "--broker",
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
