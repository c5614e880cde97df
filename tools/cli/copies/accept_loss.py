"""`ringlog backup accept-loss`: give up records that a tiered topic cannot keep."""

import time
from contextlib import closing

import click

from ringlog.archive.target import ImportRefused
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.network.io_thread import Client
from ringlog.client.protocol.backup import BackupRequest, BackupStatus, HistoryLoss
from ringlog.tools.cli.copies.backup_requests import POLL_S, ask, client_config, timeout_option
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import bootstrap_option, json_option
from ringlog.tools.cli.output import counted, is_confirmed, print_json, say


@click.command(name="accept-loss")
@click.argument("topic")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@bootstrap_option
@timeout_option
@json_option
def accept_loss(
    topic: str, bootstrap_servers: str | None, timeout: float, *, yes: bool, as_json: bool
) -> int:
    """Give up the records that a tiered topic has lost, so that its readers and uploads go on.

    It lists the offsets that `ringlog backup status` knows of, and gives up only those. Damaged
    ones become a gap that is marked as lost. First try to put the objects back.
    """
    with closing(Client(client_config(bootstrap_servers, "-b"))) as client:
        losses = _losses_of(topic, _after_a_round(client, (), time.monotonic() + timeout))
        if not losses:
            raise ImportRefused(
                f"the controller knows of no loss in topic {topic!r}",
                hint="see ringlog backup status; ringlog backup verify looks for damage",
            )
        for loss in losses:
            why = "damaged in the object store" if loss.objects else "lost or replaced in the log"
            if loss.is_foreign:
                why = "stored by a copy of this cluster, or before its data was put back"
            for number, begin, end in loss.ranges:
                say(f"{topic}-{number}: offsets {begin} to {end - 1}, {why}")
        ranges = [one for loss in losses for one in loss.ranges]
        amount = counted(sum(end - begin for _, begin, end in ranges), "offset")
        if not yes and not is_confirmed(f"Give up {amount} of topic {topic} for good?"):
            say("nothing was changed")
            return Exit.FAILED
        deadline_s = time.monotonic() + timeout
        while left := _losses_of(topic, _after_a_round(client, losses, deadline_s)):
            if any(one not in losses for one in left):
                raise ImportRefused(
                    f"topic {topic!r} has lost other offsets than those listed",
                    hint="run this again to see what is left",
                )
    if as_json:
        rows = [{"partition": n, "begin": begin, "end": end} for n, begin, end in ranges]
        print_json({"topic": topic, "lost": rows})
    else:
        click.echo(f"gave up {amount}")
    return Exit.DONE


def _losses_of(topic: str, status: BackupStatus) -> tuple[HistoryLoss, ...]:
    return tuple(one for one in status.losses if one.topic == topic)


def _after_a_round(
    client: Client, accepted: tuple[HistoryLoss, ...], deadline_s: float
) -> BackupStatus:
    """Wait for a whole new round. Only that examines the damage, also on a new controller."""
    first = 0
    status = ask(client, BackupRequest())
    while not first or status.checkpoint < first + 2:
        if time.monotonic() > deadline_s:
            why = next((one for one in status.problems if one not in status.damaged), "it is busy")
            raise DeadlineExceeded(
                f"the controller has not finished in time: {why}", hint="see ringlog backup status"
            )
        first = first or status.checkpoint
        time.sleep(POLL_S)
        status = ask(client, BackupRequest(status.now_ms, accepted=accepted))
    return status
