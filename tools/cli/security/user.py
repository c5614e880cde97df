"""`ringlog user`: add, list and remove users, and replace their keys."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
import msgspec

from ringlog.client.errors import InvalidArgument, RinglogError, UnknownUser
from ringlog.client.protocol.access import UserInfo
from ringlog.client.runtime.credentials import Credentials, credentials_from, is_key
from ringlog.storage.shell import shell_command
from ringlog.tools.cli.confirmation import confirm, yes_option
from ringlog.tools.cli.exits import Exit, exit_of
from ringlog.tools.cli.options import bootstrap_option, json_option, open_admin
from ringlog.tools.cli.output import counted, print_json, print_table, say
from ringlog.tools.cli.security import password
from ringlog.tools.cli.security.keys import FILE, write_new


@click.group(name="user")
def command() -> None:
    """Add, list and remove users, and replace their keys and passwords."""


command.add_command(password.command)


@command.command()
@click.argument("name")
@click.option("--out", type=FILE, help="The key file to create for the user. It must not exist.")
@click.option(
    "--public-key", metavar="KEY", help="Use an existing key, as `ringlog keys show` prints it."
)
@click.option("--no-key", is_flag=True, help="Add a user for Kafka clients only, without a key.")
@bootstrap_option
def add(
    name: str,
    out: Path | None,
    public_key: str | None,
    bootstrap_servers: str | None,
    *,
    no_key: bool,
) -> None:
    """Add a user and write its key file. It has no rights until `ringlog acl allow`.

    The secret key is created here and is never sent to a broker. The file trusts the same brokers
    as your own key file. With --public-key no file is written, so a user of another site can keep
    its key.

    Example: ringlog user add billing --out billing.key --credentials ./keys/admin.key
    """
    if [out is not None, public_key is not None, no_key].count(True) != 1:
        raise click.UsageError("give one of --out FILE, --public-key KEY and --no-key")
    if public_key is not None and not is_key(public_key):
        raise InvalidArgument(
            "a public key must have 64 lower-case hexadecimal digits",
            hint="ringlog keys show FILE prints it",
        )
    with open_admin(bootstrap_servers) as admin:
        if out is None:
            admin.add_user(name, public_key)
        else:
            with _new_key(name, out) as new_key:
                admin.add_user(name, new_key)
    say(f"added user {name}" + (f" and wrote {out}" if out else ""))
    allow = shell_command("ringlog acl allow", name, topic="NAME", operations="read")
    say(f"give it rights, for example: {allow}")


@command.command()
@click.argument("name")
@click.option("--out", type=FILE, help="The new key file. It must not exist.")
@click.option("--finish", is_flag=True, help="Stop accepting all but the user's newest key.")
@yes_option
@bootstrap_option
def rotate(name: str, out: Path | None, bootstrap_servers: str | None, *, finish: bool) -> None:
    """Replace a user's key without downtime.

    With --out, the user gets a second key. Move the new file over the old one wherever it is used,
    and then run the command with --finish. Running clients reconnect with the new file. If the old
    key was stolen, give both options at once.

    Example: ringlog user rotate billing --out billing.new
    """
    if out is None and not finish:
        raise click.UsageError("give --out FILE, --finish or both")
    with open_admin(bootstrap_servers) as admin:
        keys = next((one.public_keys for one in admin.list_users() if one.name == name), None)
        if keys is None:
            raise UnknownUser(
                f"user {name!r} does not exist, or you may not see it",
                hint="list the users with ringlog user list",
            )
        old_keys = counted(len(keys if out else keys[:-1]), "old key")
        if finish:
            confirm(
                f"Remove the old keys of user {name}?",
                lambda: [f"would stop accepting {old_keys} of {name}"],
            )
        if out is None:
            admin.alter_user(name, public_keys=keys[-1:])
        else:
            with _new_key(name, out) as public_key:
                admin.alter_user(name, public_keys=[*([] if finish else keys), public_key])
            say(f"wrote {out}")
    if finish:
        say(f"stopped accepting {old_keys} of {name}")
    else:
        say(f"once it is in use, run: {shell_command('ringlog user rotate', name, finish=True)}")


@command.command()
@click.argument("name")
@yes_option
@bootstrap_option
def remove(name: str, bootstrap_servers: str | None) -> None:
    """Remove a user and its ACLs, and close its connections. Its topics and groups stay."""
    with open_admin(bootstrap_servers) as admin:
        confirm(
            f"Remove user {name}?",
            lambda: [
                f"would remove {name}, with {counted(len(admin.list_acls(name)), 'ACL rule')}"
            ],
        )
        admin.remove_user(name)
    say(f"removed user {name}")


@command.command(name="list")
@bootstrap_option
@json_option
def list_users(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List the users. The built-in users `admin` and `broker` are not shown."""
    with open_admin(bootstrap_servers) as admin:
        users = admin.list_users()
    if as_json:
        print_json([msgspec.structs.asdict(one) | {"quota": one.quota._asdict()} for one in users])
    else:
        rows = [(one.name, " ".join(one.public_keys), _password_state(one)) for one in users]
        print_table(("user", "public keys", "password"), rows)


def _password_state(user: UserInfo) -> str:
    return "new and old" if user.has_old_passwords else "yes" if user.scram_mechanisms else "no"


@contextmanager
def _new_key(name: str, out: Path) -> Iterator[str]:
    """Write a key file and yield its public key. Remove it if the block certainly had no effect."""
    own = credentials_from(None, os.environ)
    if own is None:
        raise InvalidArgument(
            "the new key file must name the brokers' key, which is taken from your own key file",
            hint="pass --credentials ./keys/admin.key; ringlog keys init ./keys creates it",
        )
    credentials = Credentials.generate(name, own.broker_keys)
    write_new(out, credentials)
    try:
        yield credentials.public_key
    except RinglogError as error:
        if exit_of(error) is Exit.UNKNOWN:
            say(f"keeping {out}, because its key may have been added; see ringlog user list")
        else:
            out.unlink()
        raise
