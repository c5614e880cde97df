"""`ringlog cluster`: how the cluster is, its brokers, and its registry put right.

Owns the commands' arguments and what they print; those of plans are in `tools.cli.plan`. Must not
know the wire: `client.admin.sync` does.
"""

import click
import msgspec

from ringlog.client import Admin
from ringlog.client.cluster_info import ClusterStatus, Plan
from ringlog.client.errors import RinglogError
from ringlog.tools.cli import plan as plan_commands
from ringlog.tools.cli import replicas
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import admin_of, bootstrap_option, json_option
from ringlog.tools.cli.output import counted, print_json, print_table, say, time_text
from ringlog.tools.cli.recover import recover

SHOWN_TROUBLES = 50
"""Troubles in a table; `--json` has all that the broker tells."""


@click.group(name="cluster")
def command() -> None:
    """Show the cluster and its brokers, move replicas, put its registry right."""


for _command in (
    plan_commands.group,
    plan_commands.apply,
    plan_commands.cancel,
    replicas.compare,
    replicas.refetch,
    recover,
):
    command.add_command(_command)

# -- how it is ---------------------------------------------------------------------------------


@command.command()
@bootstrap_option
@json_option
def status(bootstrap_servers: str | None, *, as_json: bool) -> int:
    """Show how one broker sees the cluster: registry, controller, brokers, troubles, warnings.

    The first line is one of three. `healthy`. `healthy, with warnings`: everything works, and
    something should be known, such as a broker that is away while others go on without it, a
    replica without a vote, or a weak flush policy. `NOT healthy`: a partition has no leader, or
    one to which this broker has no link, or takes no records, because a broker that its majority
    needs has no disk space; a topic is being made or deleted; the registry has trouble; or there is
    no controller.

    A plan that is carried out is shown with how far it is. Plans are kept in ZooKeeper: while that
    is away, what moves is shown without them.

    Exit code 0: healthy, with warnings or without; 1: not healthy; 4: no broker answers.

    `ringlog cluster brokers --help` explains the state of a broker.
    """
    with admin_of(bootstrap_servers) as admin:
        found = admin.cluster_status()
        plans = _under_way(admin, found)
    if as_json:
        facts = {"is_healthy": found.is_healthy, "plans": msgspec.to_builtins(plans)}
        print_json(msgspec.to_builtins(found) | facts)
    else:
        _print_status(found)
        if plans is None:
            plan_commands.print_under_way(found.moves)
        for plan in plans or ():
            plan_commands.print_progress(plan)
    return Exit.DONE if found.is_healthy else Exit.FAILED


@command.command()
@bootstrap_option
@json_option
def brokers(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List the brokers of the cluster, and what each of them holds.

    state, as the broker sees it that answers. `up`: registered, with a link. `NO LINK`:
    registered, and cannot be reached from the broker that answers, or has just died. `NOT
    REGISTERED`: reached, without a session in the registry (with the registry away, all are).
    `AWAY`: neither; it is listed because it holds replicas.

    replicas: assigned to it. preferred: partitions of which it is the first replica, to which
    leadership goes back by itself. leading: partitions that it leads now.
    """
    with admin_of(bootstrap_servers) as admin:
        found = admin.cluster_status()
    if as_json:
        print_json(msgspec.to_builtins(found.brokers))
    else:
        _print_brokers(found)
        _print_addresses(found)


def _under_way(admin: Admin, found: ClusterStatus) -> list[Plan] | None:
    """Plans that are carried out; None: nobody can tell."""
    if found.registry == "standalone":
        return []
    if not found.registry_connected:
        say("plans are not known while the registry is away; what moves goes on")
        return None
    try:
        return [plan for plan in admin.list_plans() if plan.is_under_way]
    except RinglogError as error:
        say(f"plans are not known: {error}")
        return None


def _print_status(found: ClusterStatus) -> None:
    health = _health(found)
    controller = f"broker {found.controller}" if found.controller >= 0 else "none just now"
    facts = [
        ("cluster", found.cluster_id),
        ("seen by", f"broker {found.broker_id}"),
        ("controller", f"{controller}, epoch {found.controller_epoch}"),
        ("registry", f"{found.registry}, {_registry_state(found)}"),
        ("registry version", found.registry_version),
        ("feature level", found.feature_level),
        ("topics", f"{found.topics} with {counted(found.partitions, 'partition')}"),
    ]
    if found.pending_deletions:
        waiting = counted(found.pending_deletions, "deleted topic")
        facts.append(("deletions", f"not yet removed on absent brokers: {waiting}"))
    facts += [("warning", warning) for warning in found.warnings]
    click.echo(f"{health}: {_why(found)}" if _why(found) else health)
    unlinked = [str(row.broker_id) for row in found.brokers if not row.connected]
    if unlinked:
        click.echo(f"broker {found.broker_id} has no link to: {', '.join(unlinked)}")
    print_table(("", ""), facts)
    _print_brokers(found)
    if found.troubles:
        rows = [
            (row.topic, "" if row.partition < 0 else row.partition, row.trouble)
            for row in found.troubles[:SHOWN_TROUBLES]
        ]
        print_table(("topic", "partition", "trouble"), rows)
        if len(found.troubles) > SHOWN_TROUBLES:
            say(f"and {len(found.troubles) - SHOWN_TROUBLES} more; --json shows them")


def _health(found: ClusterStatus) -> str:
    if not found.is_healthy:
        return "NOT healthy"
    everybody = all(row.registered and row.connected for row in found.brokers)
    return "healthy" if everybody and not found.warnings else "healthy, with warnings"


def _why(found: ClusterStatus) -> str:
    """Each reason in a few words."""
    reasons = []
    if found.registry_trouble or not found.registry_connected:
        reasons.append("the registry has trouble")
    if found.controller < 0:
        reasons.append("there is no controller")
    if found.troubles:
        reasons.append(f"{counted(len(found.troubles), 'trouble')} with topics")
    return ", ".join(reasons)


def _registry_state(found: ClusterStatus) -> str:
    if found.registry == "standalone":
        return "a file of this broker's own"
    since = f"since {time_text(found.registry_since_ms)}"
    if found.registry_trouble:
        hint = f"; {found.registry_hint}" if found.registry_hint else ""
        return f"TROUBLE {since}: {found.registry_trouble}{hint}"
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
        ("broker", "for other brokers", "weight", "version"),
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


# -- the registry ------------------------------------------------------------------------------


@command.command()
@click.option(
    "--broker",
    required=True,
    metavar="ID|HOST:PORT",
    help="Whose knowledge is written: choose one that saw the newest registry version.",
)
@bootstrap_option
def republish(broker: str, bootstrap_servers: str | None) -> None:
    """Write what one broker knows into a registry that was wiped or put back.

    Brokers never follow a registry that lost what they know: they serve on as they were, and
    `cluster status` says so. This ends that state. Look at `cluster status -b` of each broker
    first, and choose the one with the highest registry version. A registry of another cluster,
    or one that is newer, is never written to.

    Example: ringlog cluster republish --broker 1
    """
    with admin_of(bootstrap_servers) as admin:
        admin.republish(int(broker) if broker.isascii() and broker.isdecimal() else broker)
    say(f"broker {broker} has written what it knows; see ringlog cluster status")
