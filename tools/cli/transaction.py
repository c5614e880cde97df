"""`ringlog transaction`: list and abort transactions."""

import click
import msgspec

from ringlog.tools.cli.confirmation import confirm, yes_option
from ringlog.tools.cli.options import bootstrap_option, json_option, open_admin
from ringlog.tools.cli.output import print_json, print_table, say

SHOWN_NAMES = 10


@click.group(name="transaction")
def command() -> None:
    """List and abort transactions."""


@command.command(name="list")
@click.option("--all", "include_finished", is_flag=True, help="Also list the ids that are idle.")
@bootstrap_option
@json_option
def list_all(bootstrap_servers: str | None, *, include_finished: bool, as_json: bool) -> None:
    """List the unfinished transactions, oldest first.

    Consumers cannot read a partition past the first record of an unfinished transaction. One that
    stays `committing` or `aborting` waits for a partition or a group that has no leader.
    """
    with open_admin(bootstrap_servers) as admin:
        found = admin.list_transactions(include_finished=include_finished)
    if as_json:
        print_json(msgspec.to_builtins(found))
        return
    rows = [
        (
            *(one.transactional_id, one.state),
            f"{one.age_ms / 1000:.1f}" if one.age_ms else "",
            f"{one.timeout_ms / 1000:g}",
            _names([f"{topic}-{number}" for topic, number in one.partitions]),
            _names(list(one.groups)),
        )
        for one in found
    ]
    print_table(("id", "state", "age, s", "timeout, s", "partitions", "groups"), rows)


def _names(names: list[str]) -> str:
    more = f" and {len(names) - SHOWN_NAMES:,} more" if len(names) > SHOWN_NAMES else ""
    return ", ".join(names[:SHOWN_NAMES]) + more


@command.command()
@click.argument("transactional_id", metavar="ID")
@yes_option
@bootstrap_option
def abort(transactional_id: str, bootstrap_servers: str | None) -> None:
    """Abort the open transaction of a transactional id, as if it had timed out.

    Its producer can no longer commit it. A transaction that is `committing` cannot be aborted.

    Example: ringlog transaction abort billing-1
    """
    with open_admin(bootstrap_servers) as admin:
        confirm(
            f"Abort the transaction of {transactional_id}?",
            lambda: [
                f"would discard the records and offsets that {transactional_id} has not committed"
            ],
        )
        was_open = admin.abort_transaction(transactional_id)
    if was_open:
        say(f"aborted the transaction of {transactional_id}")
    else:
        say(f"nothing to abort: {transactional_id} has no open transaction")
