"""`ringlog context`: add, list and remove named clusters."""

from pathlib import Path

import click

from ringlog.client.runtime.config import bootstrap_addresses
from ringlog.client.runtime.credentials import Credentials
from ringlog.tools.cli.completers import context_names
from ringlog.tools.cli.contexts import file
from ringlog.tools.cli.options import json_option
from ringlog.tools.cli.output import print_json, print_table, say
from ringlog.tools.launch.repeated_options import LastServers


@click.group(name="context")
def command() -> None:
    """Name clusters, for the option --context of the other commands.

    There is no current context: a command uses one only if --context names it.
    """


@command.command()
@click.argument("name")
@click.option(
    "-b",
    "--bootstrap-servers",
    cls=LastServers,
    required=True,
    metavar="HOST:PORT[,...]",
    help="The cluster's broker addresses.",
)
@click.option(
    "--credentials",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Its key file. Only the path is stored. Default: no key.",
)
@click.option(
    "--confirm",
    is_flag=True,
    help="Make deletions, resets and a redrive to all groups show their dry run, and ask.",
)
def add(name: str, bootstrap_servers: str, credentials: Path | None, *, confirm: bool) -> None:
    """Store a cluster's addresses and key file under NAME. No broker is contacted.

    Example: ringlog context add prod -b broker1:5555,broker2:5555 --credentials ops.key --confirm
    """
    addresses = ",".join(bootstrap_addresses(bootstrap_servers, {}, "-b"))
    key_file = ""
    if credentials is not None:
        key_file = str(credentials.absolute())
        Credentials.load(key_file)  # report a wrong file now, and not during an incident
    file.add(file.Context(name, addresses, key_file, confirm))
    say(f"added context {name} to {file.path()}")


@command.command(name="list")
@json_option
def list_contexts(*, as_json: bool) -> None:
    """List the contexts."""
    contexts = file.load().values()
    if as_json:
        print_json([one._asdict() for one in contexts])
    elif contexts:
        rows = [
            (
                one.name,
                one.bootstrap_servers.replace(",", ", "),
                one.credentials or "-",
                "yes" if one.confirm else "no",
            )
            for one in contexts
        ]
        print_table(("context", "brokers", "key file", "confirm"), rows)
    else:
        say(f"no contexts in {file.path()}; add one with ringlog context add")


@command.command()
@click.argument("name", shell_complete=context_names)
def remove(name: str) -> None:
    """Remove a context. Its key file and its cluster stay as they are."""
    file.remove(name)
    say(f"removed context {name}")
