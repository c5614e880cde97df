"""`ringlog topic`: make, show, change and delete topics.

Owns the commands' arguments and what they print. Must not know the wire: `client.admin.sync` does.
"""

from collections.abc import Iterator

import click
import msgspec

from ringlog.client.admin.dead_letter_topic import DEAD_LETTER_SUFFIX
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.tools.cli.options import admin_of, bootstrap_option, json_option, settings_from
from ringlog.tools.cli.output import counted, print_json, print_table, say, visible


@click.group(name="topic")
def command() -> None:
    """Make, show, change and delete topics."""


@command.command()
@click.argument("name")
@click.option("--partitions", type=int, default=1, show_default=True, help="How many logs.")
@click.option(
    "--replication-factor",
    type=int,
    help="Replicas of each partition, each on its own broker.  [default: 3, or all brokers where "
    "fewer are known, also those that are away just now; 1 with storage=memory or a weak "
    "flush.policy]",
)
@click.option("--config", "pairs", multiple=True, metavar="NAME=VALUE", help="A topic setting.")
@bootstrap_option
def create(
    name: str,
    partitions: int,
    replication_factor: int | None,
    pairs: tuple[str, ...],
    bootstrap_servers: str | None,
) -> None:
    """Create the topic NAME; returns once it is online.

    Example: ringlog topic create orders --partitions 6 --config retention.ms=86400000
    """
    settings = settings_from(pairs)
    with admin_of(bootstrap_servers) as admin:
        made = admin.create_topic(name, partitions, replication_factor, settings)
    say(f"created {name} with {_partitions(partitions, made.replication_factor)}")
    for text in made.warnings:
        say(f"warning: {text}")
    if name.endswith(DEAD_LETTER_SUFFIX):
        say(
            "warning: a group makes its dead-letter topic itself, and refuses one that was made by "
            f"hand; if this was meant to be one: ringlog topic delete {name}"
        )


@command.command(name="list")
@bootstrap_option
@json_option
def list_topics(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List all topics but internal ones."""
    with admin_of(bootstrap_servers) as admin:
        names = admin.list_topics()
    if as_json:
        print_json(names)
    else:
        for name in names:
            click.echo(visible(name))


@command.command()
@click.argument("name")
@bootstrap_option
@json_option
def describe(name: str, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """Show partitions and settings of the topic NAME.

    Each partition's numbers are told by its leader; ? is what nobody told. `following` lists the
    replicas that follow the leader; each of the others is in a second table, with the reason:
    `waiting` (nobody leads), `no link` (the broker that tells cannot reach it), `not there`,
    `starting`, `does not serve` (with the error), `gives no vote` (nobody leads, and its log was
    lost), `being fetched anew` (its log was lost, and the leader fills it), or `learner, does not
    vote` (its data directory is a new one: it is filled, and counts for no majority).
    How many records a replica is behind is not told in this version.
    """
    with admin_of(bootstrap_servers) as admin:
        topic = admin.describe_topic(name)
    if as_json:
        print_json(_as_json(topic))
        return
    print_table(
        (*("#", "leader", "epoch", "replicas", "following", "log start", "end", "bytes"),),
        [
            (
                row.partition,
                "none" if row.leader < 0 else row.leader,
                row.leader_epoch,
                " ".join(map(str, row.replicas)),
                _following(row),
                *_numbers(row),
            )
            for row in topic.partitions
        ],
        title=f"{topic.name}: {topic.state}, replication factor {topic.replication_factor}",
    )
    for text in topic.warnings:
        say(f"warning: {text}")
    troubles = [trouble for row in topic.partitions for trouble in _troubles(row)]
    if troubles:
        print_table(("#", "trouble"), troubles)
    print_table(
        ("setting", "value", "from"),
        [
            (key, value, "this topic" if key in topic.overrides else "default")
            for key, value in sorted(topic.config.items())
        ],
    )


@command.command()
@click.argument("name")
@click.option("--config", "pairs", multiple=True, metavar="NAME=VALUE", help="Set a setting.")
@click.option("--default", "defaults", multiple=True, metavar="NAME", help="Back to its default.")
@bootstrap_option
def alter(
    name: str, pairs: tuple[str, ...], defaults: tuple[str, ...], bootstrap_servers: str | None
) -> None:
    """Change settings of the topic NAME.

    Example: ringlog topic alter orders --config retention.ms=60000 --default retention.bytes
    """
    if not pairs and not defaults:
        raise click.UsageError("nothing to change; give --config NAME=VALUE or --default NAME")
    changes: dict[str, str | None] = {**settings_from(pairs)}
    for setting in defaults:
        if setting in changes:
            raise click.UsageError(f"{setting} is given twice; give each setting once")
        changes[setting] = None
    with admin_of(bootstrap_servers) as admin:
        admin.alter_topic(name, changes)
    say(f"altered {name}")


@command.command()
@click.argument("name")
@bootstrap_option
def delete(name: str, bootstrap_servers: str | None) -> None:
    """Delete the topic NAME and all its records."""
    with admin_of(bootstrap_servers) as admin:
        admin.delete_topic(name)
    say(f"deleted {name}")


@command.command(name="add-partitions")
@click.argument("name")
@click.argument("total", type=int)
@bootstrap_option
def add_partitions(name: str, total: int, bootstrap_servers: str | None) -> None:
    """Give the topic NAME partitions up to TOTAL. Keys may then map to other partitions."""
    with admin_of(bootstrap_servers) as admin:
        admin.add_partitions(name, total)
    say(f"{name} has {total} partitions")


@command.command(name="delete-records")
@click.argument("name")
@click.option("--partition", type=int, required=True, help="Number of the partition.")
@click.option("--before-offset", type=int, required=True, help="Exclusive; -1: all there is.")
@bootstrap_option
def delete_records(
    name: str, partition: int, before_offset: int, bootstrap_servers: str | None
) -> None:
    """Delete the records of one partition below an offset."""
    with admin_of(bootstrap_servers) as admin:
        log_start = admin.delete_records(name, partition, before_offset)
    say(f"{name}-{partition} now starts at offset {log_start}")


@command.command()
@click.argument("name")
@click.argument("partition", type=int)
@click.argument("broker", type=int)
@bootstrap_option
def transfer(name: str, partition: int, broker: int, bootstrap_servers: str | None) -> None:
    """Let BROKER lead one PARTITION of the topic NAME; it must hold a replica of it.

    Leadership goes back to the first of the replicas by and by.

    Example: ringlog topic transfer orders 3 2
    """
    with admin_of(bootstrap_servers) as admin:
        admin.transfer_leader(name, partition, broker)
    say(f"{name}-{partition} is led by broker {broker}")


def _partitions(count: int, replication_factor: int) -> str:
    told = counted(count, "partition")
    if replication_factor > 1:
        told += f" of {replication_factor} replicas"
    return told


def _numbers(row: PartitionInfo) -> tuple[object, ...]:
    """What its leader alone knows."""
    if row.log_start < 0:
        return ("?", "?", "?")
    return row.log_start, row.high_watermark, row.size_bytes


def _following(row: PartitionInfo) -> str:
    if len(row.conditions) != len(row.replicas):
        return "?"
    pairs = zip(row.replicas, row.conditions, strict=True)
    return " ".join(str(broker) for broker, condition in pairs if condition == "following")


def _troubles(row: PartitionInfo) -> Iterator[tuple[int, str]]:
    if row.error is not None:
        yield row.partition, row.error.cause
    elif len(row.conditions) == len(row.replicas):
        for broker, condition in zip(row.replicas, row.conditions, strict=True):
            if condition not in {"leading", "following"}:
                yield row.partition, f"replica on broker {broker}: {condition}"


def _as_json(topic: TopicInfo) -> dict[str, object]:
    return {
        "name": topic.name,
        "topic_uuid": topic.topic_uuid.hex(),
        "state": topic.state,
        "replication_factor": topic.replication_factor,
        "config": dict(topic.config),
        "overrides": list(topic.overrides),
        "warnings": list(topic.warnings),
        "partitions": [
            {
                **{
                    name: msgspec.to_builtins(getattr(row, name))
                    for name in row.__struct_fields__
                    if name != "error"
                },
                "error": row.error.cause if row.error else None,
            }
            for row in topic.partitions
        ],
    }
