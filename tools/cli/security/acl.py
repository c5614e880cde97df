"""`ringlog acl`: allow and deny operations, and list and remove the rules."""

from collections.abc import Callable, Sequence
from typing import Any

import click
import msgspec

from ringlog.client.admin.access import acls_for
from ringlog.client.protocol.access import Acl
from ringlog.tools.cli.confirmation import confirm, yes_option
from ringlog.tools.cli.options import bootstrap_option, json_option, open_admin
from ringlog.tools.cli.output import print_json, print_table, say


@click.group(name="acl")
def command() -> None:
    """Allow and deny users operations on topics, groups and the cluster."""


def _rule_options[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    pattern = "name, or a prefix followed by * (quote it). Repeatable."
    for option in (
        bootstrap_option,
        click.option(
            "--operations",
            required=True,
            multiple=True,
            metavar="LIST",
            help="Any of read, write, create, delete, alter, describe, all, purge and redrive, "
            "with commas.",
        ),
        click.option("--cluster", is_flag=True, help="The cluster: brokers, plans, users, ACLs."),
        click.option(
            "--transactional-id",
            multiple=True,
            metavar="PATTERN",
            help=f"Transactional id: a {pattern}",
        ),
        click.option("--group", multiple=True, metavar="PATTERN", help=f"Group {pattern}"),
        click.option("--topic", multiple=True, metavar="PATTERN", help=f"Topic {pattern}"),
        click.argument("user"),
    ):
        function = option(function)
    return function


@command.command()
@_rule_options
def allow(bootstrap_servers: str | None, **rule: Any) -> None:  # noqa: ANN401  as `Admin.allow`
    """Allow a user some operations. Any of them also allows `describe`.

    Example: ringlog acl allow billing --topic 'orders*' --group billing --operations read,write
    """
    with open_admin(bootstrap_servers) as admin:
        _report("added", admin.allow(**rule))


@command.command()
@_rule_options
def deny(bootstrap_servers: str | None, **rule: Any) -> None:  # noqa: ANN401  as `Admin.deny`
    """Deny a user some operations, even if other rules allow them.

    Example: ringlog acl deny billing --topic orders.audit --operations all
    """
    with open_admin(bootstrap_servers) as admin:
        _report("added", admin.deny(**rule))


@command.command()
@click.option("--deny", "is_deny", is_flag=True, help="Remove deny rules instead of allow rules.")
@yes_option
@_rule_options
def remove(bootstrap_servers: str | None, *, is_deny: bool, **rule: Any) -> None:  # noqa: ANN401  as `acls_for`
    """Remove rules. Give the pattern and operations exactly as `ringlog acl list` shows them.

    Example: ringlog acl remove billing --topic 'orders*' --operations write
    """
    acls = acls_for(effect="deny" if is_deny else "allow", **rule)
    confirm("Remove these rules?", lambda: _lines("would remove", acls))
    with open_admin(bootstrap_servers) as admin:
        admin.remove_acls(acls)
    _report("removed", acls)


@command.command(name="list")
@click.argument("user", required=False)
@bootstrap_option
@json_option
def list_acls(user: str | None, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List the rules of one user or of all. Without the right to describe the cluster, your own."""
    with open_admin(bootstrap_servers) as admin:
        acls = admin.list_acls(user)
    if as_json:
        print_json([msgspec.structs.asdict(acl) for acl in acls])
    else:
        print_table(("user", "effect", "resource", "pattern", "operations"), _rows(acls))


def _report(what: str, acls: Sequence[Acl]) -> None:
    for line in _lines(what, acls):
        say(line)


def _lines(what: str, acls: Sequence[Acl]) -> list[str]:
    return [
        f"{what}: {effect} {user} {operations} on {resource} {pattern}".rstrip()
        for user, effect, resource, pattern, operations in _rows(acls)
    ]


def _rows(acls: Sequence[Acl]) -> list[tuple[str, ...]]:
    """Return one row for each set of rules that differ only in their operation."""
    grouped: dict[tuple[str, ...], list[str]] = {}
    for acl in acls:
        key = (acl.user, acl.effect, acl.resource, acl.pattern)
        grouped.setdefault(key, []).append(acl.operation)
    return [(*key, ",".join(operations)) for key, operations in grouped.items()]
