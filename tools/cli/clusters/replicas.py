"""`ringlog cluster compare` and `refetch`: find replicas that differ, and re-replicate them.

The comparison algorithm is in `comparison`.
"""

import time
from collections.abc import Sequence

import click
import msgspec

from ringlog.client import Admin
from ringlog.client.errors import InvalidArgument
from ringlog.client.topic_info import NOT_THERE, PartitionInfo, TopicInfo
from ringlog.storage.shell import shell_command
from ringlog.storage.suggestions import for_named_cluster
from ringlog.tools.cli.clusters.comparison import ComparedRange, Comparison, Digest
from ringlog.tools.cli.confirmation import confirm, yes_option
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import bootstrap_option, json_option, open_admin
from ringlog.tools.cli.output import bar, print_json, print_text, say

PAUSE_S = 0.25
MAX_SHOWN_DIFFERENCES = 20
"""Maximum differences printed per partition. `--json` lists all of them."""


@click.command()
@click.argument("topic")
@click.option(
    "--partition",
    "partitions",
    type=int,
    multiple=True,
    help="Compare only this partition. Repeatable.",
)
@bootstrap_option
@json_option
def compare(
    topic: str, partitions: Sequence[int], bootstrap_servers: str | None, *, as_json: bool
) -> int:
    """Compare the replicas of TOPIC on a running cluster.

    Compares checksums up to the high watermark, and reports the offset ranges and brokers that
    differ from the majority. Brokers repair any damage that they find while reading. Reads may come
    from the page cache, so this does not test the disks; the scrubber (scrub_interval_ms) and
    `ringlog log verify` do.

    Exit codes: 0 all replicas are equal; 1 some could not be compared; 6 replicas differ.

    Example: ringlog cluster compare orders --partition 3
    """
    with open_admin(bootstrap_servers) as admin:
        chosen = chosen_partitions(admin.describe_topic(topic), partitions)
        found = [(row, _compare(admin, topic, row)) for row in chosen]
    if as_json:
        print_json([_as_json(topic, row, one) for row, one in found])
    else:
        for row, one in found:
            _show(topic, row, one)
    if any(one.differences for _, one in found):
        return Exit.DAMAGED
    return Exit.FAILED if any(one.missing for _, one in found) else Exit.DONE


def chosen_partitions(topic: TopicInfo, partitions: Sequence[int]) -> Sequence[PartitionInfo]:
    """Return the given partitions, or all without any. Raises InvalidArgument if out of range."""
    rows = topic.partitions
    for number in partitions:
        if not 0 <= number < len(rows):
            raise InvalidArgument(f"{topic.name} has partitions 0 to {len(rows) - 1}, not {number}")
    return [rows[number] for number in sorted(set(partitions))] or rows


def _compare(admin: Admin, topic: str, row: PartitionInfo) -> Comparison:
    def ask(broker: int, offset: int, end_offset: int, max_bytes: int) -> Digest:
        return admin.digest_replica(
            topic, row.partition, broker, offset, end_offset, max_bytes=max_bytes
        )

    leader_first = sorted(row.replicas, key=lambda broker: broker != row.leader)
    found = Comparison(leader_first, ask, lambda: time.sleep(PAUSE_S))
    for broker, condition in zip(row.replicas, row.conditions, strict=False):
        if condition == NOT_THERE:  # do not wait for a broker that is known to be down
            found.missing[broker] = "the broker is down"
    records = max(row.high_watermark + row.held_back - row.log_start, 0)
    with bar(f"comparing {topic}-{row.partition}", records) as advance:
        for passed in found.run():
            advance(passed)
    return found


def _show(topic: str, row: PartitionInfo, found: Comparison) -> None:
    name = f"{topic}-{row.partition}"
    compared = [str(broker) for broker in sorted(row.replicas) if broker not in found.missing]
    is_empty = found.first_offset == found.end_offset
    if len(compared) > 1 and not found.differences and not is_empty:
        span = f"offsets {found.first_offset} to {found.end_offset} (exclusive)"
        print_text(f"{name}: equal on brokers {', '.join(compared)}: {span}")
    elif len(row.replicas) == 1 and not found.missing:
        print_text(f"{name}: only one replica, so there is nothing to compare")
    elif not found.missing and is_empty:
        print_text(f"{name}: no records to compare")
    for broker, why in sorted(found.missing.items()):
        print_text(f"{name}: broker {broker} was not compared: {why}")
    for one in found.differences[:MAX_SHOWN_DIFFERENCES]:
        print_text(f"{name}: {_text(one)}")
    if len(found.differences) > MAX_SHOWN_DIFFERENCES:
        say(f"and {len(found.differences) - MAX_SHOWN_DIFFERENCES} more; --json shows them")
    outliers = {broker for one in found.differences for broker in one.outliers}
    for broker in sorted(outliers):
        say(
            "to replace the replica, run: "
            + shell_command("ringlog cluster refetch", topic, row.partition, broker)
        )


def _text(one: ComparedRange) -> str:
    span = f"offsets {one.first_offset} to {one.end_offset} (exclusive) DIFFER"
    if one.outliers:
        most = ", ".join(map(str, one.groups[0]))
        return f"{span}: broker {', '.join(map(str, one.outliers))} disagrees with brokers {most}"
    groups = " / ".join(", ".join(map(str, group)) for group in one.groups)
    return f"{span}, and no majority agrees: brokers {groups}"


def _as_json(topic: str, row: PartitionInfo, found: Comparison) -> dict[str, object]:
    return {
        "topic": topic,
        "partition": row.partition,
        "first_offset": found.first_offset,
        "end_offset": found.end_offset,
        "not_compared": {str(one): for_named_cluster(why) for one, why in found.missing.items()},
        "differences": [
            {**msgspec.to_builtins(one), "odd": one.outliers} for one in found.differences
        ],
    }


@click.command()
@click.argument("topic")
@click.argument("partition", type=int)
@click.argument("broker", type=int)
@yes_option
@bootstrap_option
def refetch(topic: str, partition: int, broker: int, bootstrap_servers: str | None) -> None:
    """Discard BROKER's replica and copy it again from the leader.

    Use this for a replica that differs from the others. It cannot vote until it has caught up, so
    the command is refused unless a majority is up and holds all acknowledged records without it. To
    refetch the leader, first move leadership with `ringlog topic transfer`.

    Example: ringlog cluster refetch orders 3 2
    """
    with open_admin(bootstrap_servers) as admin:
        confirm(
            f"Discard this replica of {topic}-{partition}?",
            lambda: [
                f"would delete {topic}-{partition} on broker {broker}, and copy it from the leader"
            ],
        )
        admin.refetch_replica(topic, partition, broker)
    describe = shell_command("ringlog topic describe", topic)
    say(f"broker {broker} is refetching {topic}-{partition}; see {describe}")
