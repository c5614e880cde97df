"""`ringlog cluster recover`: unsafe recovery of partitions that have lost their majority.

This module picks the most up-to-date remaining replica and asks for confirmation. The broker that
holds that replica checks the situation again and performs the recovery.

- Nothing changes without both `--unsafe` and a confirmation, and the possible data loss of each
  partition is printed first.
- A partition that has a leader is never touched. Metadata can list a dead leader for several
  seconds, so a leader is only trusted if it responds and a majority of the replicas is up.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import click
import msgspec

from ringlog.client import Admin
from ringlog.client.errors import BrokerError, DeadlineExceeded, NoBrokerReachable, RinglogError
from ringlog.client.protocol.replicas import DigestReplicaResponse
from ringlog.client.topic_info import FETCHED_ANEW, NO_SPACE, PartitionInfo
from ringlog.tools.cli.clusters.replicas import chosen_partitions
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import BOOTSTRAP_TIMEOUT_MS, bootstrap_option
from ringlog.tools.cli.output import counted, is_confirmed, print_text, say

REQUEST_TIMEOUT_MS = 10_000
"""Request timeout, which limits the wait for a broker that is permanently lost."""

MAX_PARALLEL_REQUESTS = 32
NO_BROKER = -1

POLL_INTERVAL_S = 1.0
MAX_POLLS = 30
STABLE_POLLS = 6
"""Consecutive polls that must agree after a problem is seen.

A dead or hung broker can affect further partitions, which only shows several seconds later.
"""


_NOTHING_LEFT = (
    "no usable replica is left: truncate a damaged one (stop its broker, then run "
    "ringlog log verify --repair --replicated), or restore a data directory"
)
_STOP_CLIENTS = (
    "before recovering, stop the producers and consumers of these topics (for "
    "__groups, the members of all groups): a client that keeps running may stall or "
    "skip records"
)
_OFFSETS_REUSED = (
    "new records will reuse offsets from the recovered end offset onwards: groups that "
    "had read further rewind automatically (shown as rewound in ringlog group "
    "describe); applications that store their own offsets must lower them to that "
    "offset"
)


class RemainingReplicas(msgspec.Struct):
    """The remaining replicas of a partition that has no leader."""

    topic: str
    partition: int
    replicas: dict[int, DigestReplicaResponse]
    """The digest from each broker that responded."""
    silent: dict[int, str]
    """The error for each broker that did not return a digest."""
    adding: tuple[int, ...] = ()
    """Brokers that a plan is adding, which are not yet in the partition's assignment."""

    @property
    def best(self) -> int:
        """The broker with the most up-to-date log, or -1 if no broker has a log."""
        held = {b: (r.last_epoch, r.log_end) for b, r in self.replicas.items() if r.last_epoch}
        return max(held, key=lambda broker: (held[broker], -broker), default=NO_BROKER)

    def lines(self) -> list[str]:
        """Describe each replica and the data that a recovery could lose."""
        name = f"{self.topic}-{self.partition}"
        lines = [f"{name} has no leader"]
        for broker, row in sorted(self.replicas.items()):
            held = f"offsets {row.log_start} to {row.log_end} (exclusive), epoch {row.last_epoch}"
            lines.append(f"  broker {broker}: {held if row.last_epoch else 'no log'}")
        lines += [f"  broker {broker}: {why}" for broker, why in sorted(self.silent.items())]
        if self.best == NO_BROKER:
            return [*lines, f"  {_NOTHING_LEFT}"]
        end = self.replicas[self.best].log_end
        loss = (
            f"  recovering from broker {self.best} LOSES any records that the other "
            f"replicas held from offset {end} onwards, even acknowledged ones; it is "
            "unknown whether they held any"
        )
        return [*lines, loss]


@click.command()
@click.argument("topic", required=False)
@click.option(
    "--partition",
    "partitions",
    type=int,
    multiple=True,
    help="Recover only this partition of TOPIC. Repeatable.",
)
@click.option("--unsafe", is_flag=True, help="Perform the recovery, after confirmation.")
@click.option("--yes", is_flag=True, help="With --unsafe: do not ask for confirmation.")
@bootstrap_option
def recover(
    topic: str | None,
    partitions: tuple[int, ...],
    bootstrap_servers: str | None,
    *,
    unsafe: bool,
    yes: bool,
) -> int:
    """Recover partitions that lost a majority (MAY LOSE RECORDS).

    First start every broker that still has its disk: if that restores a majority, the partition
    recovers automatically and loses nothing. Otherwise this command continues from the most
    up-to-date reachable replica. Records that only the lost replicas held are gone, even if they
    were acknowledged. Afterwards, start the lost brokers with empty data directories, never with
    their old ones.

    Without --unsafe, the command only lists the leaderless partitions, their remaining replicas and
    the possible loss. A broker records each recovery in its log and in a `recovered-...` file in
    its data directory.

    Exit codes: 0 everything was recovered or nothing needed recovery; 1 otherwise.

    Example: ringlog cluster recover orders --unsafe
    """
    if partitions and topic is None:
        raise click.UsageError("--partition requires a TOPIC")
    if yes and not unsafe:
        raise click.UsageError("--yes requires --unsafe")
    with Admin(
        bootstrap_servers,
        bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
        request_timeout_ms=REQUEST_TIMEOUT_MS,
    ) as admin:
        rows, warnings = _find_leaderless(admin, topic, partitions)
        with ThreadPoolExecutor(
            MAX_PARALLEL_REQUESTS
        ) as pool:  # in parallel, since requests may time out
            found = list(pool.map(partial(_query_replicas, admin, {}), rows))
        _print(found, warnings)
        recoverable = [one for one in found if one.best != NO_BROKER]
        if not found:
            if not warnings:
                click.echo("every partition has a leader: there is nothing to recover")
            return Exit.FAILED if warnings else Exit.DONE
        if recoverable:
            say(_STOP_CLIENTS)
        if not unsafe:
            go_on = "; add --unsafe to recover from the remaining replicas" if recoverable else ""
            say(f"nothing was changed{go_on}")
            return Exit.FAILED
        question = (
            f"Recover {counted(len(recoverable), 'partition')} and lose any records that only the "
            "other replicas hold?"
        )
        if not recoverable or not (yes or is_confirmed(question)):
            say("nothing was changed")
            return Exit.FAILED
        is_done = _force_all(admin, recoverable)
    return Exit.DONE if is_done and len(recoverable) == len(found) and not warnings else Exit.FAILED


def _print(found: list[RemainingReplicas], warnings: list[str]) -> None:
    for line in warnings:
        say(line)
    for one in found:
        for line in one.lines():
            print_text(line)


def _find_leaderless(
    admin: Admin, topic: str | None, partitions: tuple[int, ...]
) -> tuple[list[tuple[str, PartitionInfo]], list[str]]:
    """Poll until the set of leaderless partitions is stable.

    Returns the leaderless partitions with their topics, and a warning for anything that is still
    uncertain.
    """
    seen: list[list[tuple[str, int]]] = []
    while True:
        names, truncation_warnings = _topics_to_check(admin) if topic is None else ([topic], [])
        rows = [
            (name, row)
            for name in names
            for row in chosen_partitions(admin.describe_topic(name), partitions)
        ]
        found = [(name, row) for name, row in rows if row.leader == NO_BROKER]
        warnings = [
            f"{name}-{row.partition}: {why}"
            for name, row in rows
            if (why := _stale_leader_reason(row))
        ]
        seen.append([(name, row.partition) for name, row in found])
        is_steady = not warnings and seen[-STABLE_POLLS:] == seen[-1:] * STABLE_POLLS
        if is_steady or len(seen) == MAX_POLLS or not (found or warnings or any(seen)):
            return found, warnings + truncation_warnings
        time.sleep(POLL_INTERVAL_S)


def _topics_to_check(admin: Admin) -> tuple[list[str], list[str]]:
    """Return the topics to check, and a warning if that list may be incomplete.

    `list_topics` omits internal topics, so those are taken from the problems in the cluster status,
    which the broker may have truncated.
    """
    status = admin.cluster_status()
    problem_topics = (one.topic for one in status.troubles if one.partition >= 0)
    truncation_warnings = [
        f"{text}: internal topics may be missing from this list; run the command again "
        "after recovering these partitions"
        for text in status.warnings
        if text.endswith(" troubles are told")
    ]
    return sorted({*admin.list_topics(), *problem_topics}), truncation_warnings


def _stale_leader_reason(row: PartitionInfo) -> str:
    """Explain why the reported leader may be stale, or return "" if it is sound or absent."""
    if row.leader == NO_BROKER:
        return ""
    if row.error is not None:
        return f"broker {row.leader} is listed as the leader but does not respond: {row.error}"
    live_replicas = sum(
        one in {"leading", "following", FETCHED_ANEW, NO_SPACE} for one in row.conditions
    )
    if row.conditions and 2 * live_replicas <= len(row.replicas):
        return (
            f"broker {row.leader} is the leader, but has only {live_replicas} of "
            f"{len(row.replicas)} replicas"
        )
    return ""


def _query_replicas(
    admin: Admin, unreachable: dict[int, str], one: tuple[str, PartitionInfo]
) -> RemainingReplicas:
    """Request a digest from every replica, including those that a plan is adding.

    Unreachable brokers are recorded in `unreachable` and skipped for later partitions.
    """
    topic, row = one
    found = RemainingReplicas(topic, row.partition, {}, {}, row.adding_replicas)
    for broker in (*row.replicas, *row.adding_replicas):
        if broker in unreachable:
            found.silent[broker] = unreachable[broker]
            continue
        try:
            found.replicas[broker] = admin.digest_replica(topic, row.partition, broker)
        except RinglogError as error:
            found.silent[broker] = str(error)
            is_there = isinstance(error.__cause__, BrokerError)  # only this replica is unusable
            if isinstance(error, DeadlineExceeded | NoBrokerReachable) and not is_there:
                unreachable[broker] = str(error)
    return found


def _force_all(admin: Admin, recoverable: list[RemainingReplicas]) -> bool:
    with ThreadPoolExecutor(
        MAX_PARALLEL_REQUESTS
    ) as pool:  # in parallel, since each takes a few seconds
        done = list(pool.map(partial(_force, admin), recoverable))
    if any(done):
        say(_OFFSETS_REUSED)
    return all(done)


def _force(admin: Admin, one: RemainingReplicas) -> bool:
    name, best = f"{one.topic}-{one.partition}", one.best
    reason = f"ringlog cluster recover; silent: {sorted(one.silent) or 'nobody'}"
    try:
        done = admin.force_replica(one.topic, one.partition, best, one.replicas[best], reason)
    except RinglogError as error:
        say(f"recovery of {name} was NOT confirmed: {error}")
        return False
    say(
        f"recovered {name} from broker {best} in leader epoch {done.leader_epoch}; the "
        f"recovered end offset is {one.replicas[best].log_end}"
    )
    if best in one.adding:
        say(
            f"do not start clients of {name} or brokers with old disks until ringlog "
            f"topic describe lists broker {best} as a replica: until then, the old "
            "replicas could take the partition back"
        )
    return True
