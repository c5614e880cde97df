"""`ringlog restore`: bring back a cluster's contents, or some topics, from its backup."""

import click

from ringlog.copying import backups
from ringlog.copying.restore import Choice, Restore
from ringlog.copying.target import Target
from ringlog.tools.cli.copying.backup import checkpoint_options, client_config, progress_of
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import json_option, parse_settings
from ringlog.tools.cli.output import print_json, print_table, say


@click.command(name="restore")
@click.option("--from", "url", required=True, metavar="URL", help="The brokers' `object_store`.")
@click.option(
    "--target", required=True, metavar="HOST:PORT[,...]", help="The brokers to restore onto."
)
@click.option(
    "--credentials", metavar="FILE", help="Key file for the target. Default: $RINGLOG_CREDENTIALS."
)
@checkpoint_options
@click.option(
    "--suffix",
    default="",
    metavar="TEXT",
    help="Add this to each topic's name, and restore only records and settings.",
)
@click.option(
    "--config",
    multiple=True,
    metavar="NAME=VALUE",
    help="Replace a setting of each restored topic. May be repeated.",
)
@json_option
def command(
    *,
    url: str,
    target: str,
    credentials: str | None,
    topics: str | None,
    at: int | None,
    cluster: str | None,
    suffix: str,
    config: tuple[str, ...],
    as_json: bool,
) -> int:
    """Restore topics with their offsets, settings, groups and dead letters from a backup.

    Without --topics, users and ACLs are restored too. The target may have any number of brokers. A
    topic that holds other records is never changed. Run the same command again to continue after an
    interruption.

    Exit codes: 0 done; 1 a part was left out; 3 refused; 6 an object is missing or corrupt.

    Example: ringlog restore --from s3://backups/ringlog --target broker1:5555 --topics orders
    """
    choice, warnings = Choice(topics, suffix, parse_settings(config)), list[str]()

    def warn(text: str) -> None:
        warnings.append(text)
        say(f"warning: {text}")

    with Target(client_config(target, "--target", credentials)) as written:
        own_id = written.admin.describe_cluster().cluster_id
        archive = backups.find_archive(url, cluster, besides=own_id if topics is None else "")
        checkpoint = backups.find_checkpoint(archive, at, topics, warn)
        say(f"restoring checkpoint {checkpoint.number}, from {backups.time_of(checkpoint.time_ms)}")
        for text in checkpoint.problems:
            warn(f"a part of it is older, because of this: {text}")
        restore = Restore(archive, checkpoint, written, choice, warn)
        with progress_of("restoring") as on_progress:
            restored = restore.run(on_progress)
    if as_json:
        head = {"checkpoint": checkpoint.number, "time_ms": checkpoint.time_ms}
        rows = [one._asdict() for one in restored]
        print_json({**head, "topics": rows, "warnings": warnings, "problems": restore.problems})
    else:
        print_table(("topic", "partitions", "offsets", "groups", "complete up to"), restored)
        for text in restore.problems:
            say(f"problem: {text}")
    return Exit.FAILED if restore.problems else Exit.DONE
