"""`ringlog user password`: set the password with which Kafka clients log in."""

import secrets
import sys

import click

from ringlog.client.protocol.passwords import MAX_LENGTH
from ringlog.storage.shell import shell_command
from ringlog.tools.cli.confirmation import confirm, yes_option
from ringlog.tools.cli.options import bootstrap_option, open_admin
from ringlog.tools.cli.output import say


@click.command(name="password", context_settings={"allow_extra_args": True})
@click.argument("name")
@click.option("--generate", is_flag=True, help="Set a random password, and print it.")
@click.option("--remove", is_flag=True, help="Remove the password. The user's key keeps working.")
@click.option("--keep-old", is_flag=True, help="Keep accepting the old password until --finish.")
@click.option("--finish", is_flag=True, help="Stop accepting the passwords that --keep-old kept.")
@yes_option
@bootstrap_option
def command(
    name: str,
    bootstrap_servers: str | None,
    *,
    generate: bool,
    remove: bool,
    keep_old: bool,
    finish: bool,
) -> None:
    """Set the password with which a user's Kafka clients log in.

    The password is asked for, or read from standard input. It is never sent to a broker. Kafka
    connections that logged in with the user's previous password are closed. To change a password
    without an interruption, use --keep-old, move the clients to the new one, and then use --finish.

    Example: ringlog user password billing --generate
    """
    if click.get_current_context().args:  # click's own error would repeat the argument
        raise click.UsageError(
            "a password is not accepted as an argument, which other processes can see; "
            "type it when asked, or pass it on standard input"
        )
    if remove + finish + (generate or keep_old) > 1:
        raise click.UsageError("--remove and --finish cannot be combined with other changes")
    if finish:
        with open_admin(bootstrap_servers) as admin:
            confirm(
                f"Remove the old passwords of user {name}?",
                lambda: [f"would lock out the Kafka clients that use an old password of {name}"],
            )
            admin.remove_old_passwords(name)
        say(f"user {name} now has only its newest password")
        return
    password = None if remove else secrets.token_hex(20) if generate else _read_password()
    with open_admin(bootstrap_servers) as admin:
        if remove:
            confirm(
                f"Remove the password of user {name}?",
                lambda: [f"would lock out the Kafka clients that use a password of {name}"],
            )
        admin.set_password(name, password, keep_old=keep_old)
    if generate:
        click.echo(password)
    say(f"{'removed' if remove else 'set'} the password of user {name}")
    if keep_old:
        say(f"once it is in use, run: {shell_command('ringlog user password', name, finish=True)}")


def _read_password() -> str:
    if sys.stdin is None:  # standard input is closed
        return ""
    if sys.stdin.isatty():
        return str(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))
    data = sys.stdin.buffer.read(8 * MAX_LENGTH)
    # A byte that is not UTF-8 becomes an unprintable character, which is then refused.
    return data.decode("utf-8-sig", "surrogateescape").removesuffix("\n").removesuffix("\r")
