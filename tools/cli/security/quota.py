"""`ringlog quota`: set and list users' byte rates and connection limits."""

import click

from ringlog.client.errors import UnknownUser
from ringlog.client.protocol.access import UserInfo
from ringlog.client.runtime.units import RATE
from ringlog.storage.types import MAX_NUMBER, Quota
from ringlog.tools.cli.options import Amount, bootstrap_option, json_option, open_admin
from ringlog.tools.cli.output import print_json, print_table

_NUMBER = click.IntRange(0, MAX_NUMBER)
_RATE = Amount(RATE, "B/s", _NUMBER)


@click.group(name="quota")
def command() -> None:
    """Limit each user's byte rates and connections."""


@command.command(name="set")
@click.argument("user")
@click.option("--bytes-in", "bytes_in_per_second", type=_RATE, help="Produced bytes per second.")
@click.option("--bytes-out", "bytes_out_per_second", type=_RATE, help="Fetched bytes per second.")
@click.option("--connections", type=_NUMBER, help="Open connections, native and Kafka together.")
@bootstrap_option
def set_quota(user: str, bootstrap_servers: str | None, **limits: int | None) -> None:
    """Change the given limits of a user, and keep the others. 0 removes a limit.

    Each broker applies the limits separately, to all of the user's clients together.

    Example: ringlog quota set billing --bytes-in 10MB/s --bytes-out 20MB/s --connections 50
    """
    changes = {name: value for name, value in limits.items() if value is not None}
    if not changes:
        raise click.UsageError("give --bytes-in, --bytes-out or --connections")
    with open_admin(bootstrap_servers) as admin:
        quota = _find(admin.list_users(), user).quota._replace(**changes)
        admin.alter_user(user, quota=quota)
    _print_quotas({user: quota})


@command.command(name="list")
@click.argument("user", required=False)
@bootstrap_option
@json_option
def list_quotas(user: str | None, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List the quotas of all users, or of one. Every user may see its own."""
    with open_admin(bootstrap_servers) as admin:
        users = admin.list_users()
    quotas = {one.name: one.quota for one in (users if user is None else [_find(users, user)])}
    if as_json:
        print_json([{"user": name, **quota._asdict()} for name, quota in quotas.items()])
    else:
        _print_quotas(quotas)


def _find(users: list[UserInfo], name: str) -> UserInfo:
    for user in users:
        if user.name == name:
            return user
    raise UnknownUser(
        f"user {name!r} does not exist, or you may not see it",
        hint="list the users with ringlog user list; admin and broker have no quotas",
    )


def _print_quotas(quotas: dict[str, Quota]) -> None:
    rows = [(name, *(limit or "unlimited" for limit in quota)) for name, quota in quotas.items()]
    print_table(("user", "bytes in per second", "bytes out per second", "connections"), rows)
