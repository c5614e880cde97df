"""`ringlog cluster balance`: show, pause and resume the automatic moving of replicas."""

import click
import msgspec

from ringlog.client.cluster_info import BalancerStatus
from ringlog.tools.cli.options import bootstrap_option, json_option, open_admin
from ringlog.tools.cli.output import print_json, print_text


@click.group(name="balance")
def group() -> None:
    """Control the balancer, which rebuilds the replicas of lost brokers.

    The broker setting `auto_balance` says what it may do.
    """


@group.command()
@bootstrap_option
@json_option
def status(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Show what the balancer does, will do, or cannot do."""
    with open_admin(bootstrap_servers) as admin:
        found = admin.describe_balancer()
    if as_json:
        print_json(msgspec.to_builtins(found))
    else:
        print_balancer(found)


@group.command()
@bootstrap_option
def pause(bootstrap_servers: str | None) -> None:
    """Start no automatic plan, for example during maintenance. A running one continues."""
    with open_admin(bootstrap_servers) as admin:
        admin.pause_balancer()
        print_balancer(admin.describe_balancer())


@group.command()
@bootstrap_option
def resume(bootstrap_servers: str | None) -> None:
    """End a pause."""
    with open_admin(bootstrap_servers) as admin:
        admin.resume_balancer()
        print_balancer(admin.describe_balancer())


def print_balancer(found: BalancerStatus) -> None:
    """Print the balancer's state in one line."""
    print_text(f"balancer: {found.text} (mode {found.mode})")
