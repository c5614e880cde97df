"""`ringlog cluster recover`: partitions whose majority is lost for good go on from what is left.

Owns which replica is proposed, the price that is told, and the question. Must not know how it is
done: the broker that holds the replica does it, and looks once more.

Invariants:
    RV1 Without --unsafe nothing is changed, and without a yes neither.
    RV2 A partition that has a leader is not touched, and that all have one is only said of leaders
        that answer and have a majority with them: who has just died is still told of for seconds.
    RV3 The price is told before the question, for each partition.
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
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import BOOTSTRAP_TIMEOUT_MS, bootstrap_option
from ringlog.tools.cli.output import counted, is_confirmed, say, visible
from ringlog.tools.cli.replicas import chosen_partitions

ANSWER_MS = 10_000
"""A broker that is lost for good is not waited for longer than that."""

AT_ONCE = 32
NOBODY = -1

LOOK_EVERY_S = 1.0
MOST_LOOKS = 30
STEADY_LOOKS = 6
"""Looks that have to agree once a partition is in trouble: who dies or hangs takes others with it,
which are noticed seconds later."""


_NOTHING_LEFT = (
    "nothing is left to go on from: a damaged replica can be cut back to what is whole (stop its "
    "broker, then ringlog log verify --repair --replicated); else restore a data directory"
)
_STOP_CLIENTS = (
    "before a recovery, stop the producers and consumers of these topics (for __groups: the "
    "members of all groups): one that lives through it may stand still, or pass over records"
)
_OFFSETS_AGAIN = (
    "offsets from a recovered end on go to new records: groups that had read further go back by "
    "themselves (ringlog group describe GROUP shows it as rewound); offsets that programs keep for "
    "themselves have to be lowered to that end"
)


class Left(msgspec.Struct):
    """What is left of a partition without a leader."""

    topic: str
    partition: int
    replicas: dict[int, DigestReplicaResponse]
    """By broker id: those that answer."""
    silent: dict[int, str]
    """The others, and why."""
    adding: tuple[int, ...] = ()
    """Brokers that only a plan names."""

    @property
    def best(self) -> int:
        """Broker with the newest log, -1: nobody has any."""
        held = {b: (r.last_epoch, r.log_end) for b, r in self.replicas.items() if r.last_epoch}
        return max(held, key=lambda broker: (held[broker], -broker), default=NOBODY)

    def lines(self) -> list[str]:
        """Who has what, and what going on from there costs."""
        name = f"{self.topic}-{self.partition}"
        lines = [f"{name} has no leader"]
        for broker, row in sorted(self.replicas.items()):
            held = f"offsets {row.log_start} to {row.log_end} (exclusive), epoch {row.last_epoch}"
            lines.append(f"  broker {broker}: {held if row.last_epoch else 'no log'}")
        lines += [f"  broker {broker}: {why}" for broker, why in sorted(self.silent.items())]
        if self.best == NOBODY:
            return [*lines, f"  {_NOTHING_LEFT}"]
        end = self.replicas[self.best].log_end
        price = (
            f"  to go on from broker {self.best} LOSES every record from offset {end} on, also "
            "acknowledged ones, if the others had any; nobody can tell"
        )
        return [*lines, price]


@click.command()
@click.argument("topic", required=False)
@click.option("--partition", type=int, help="Only this one of TOPIC; all without it.")
@click.option("--unsafe", is_flag=True, help="Do it, after a question.")
@click.option("--yes", is_flag=True, help="Do not ask; with --unsafe.")
@bootstrap_option
def recover(
    topic: str | None,
    partition: int | None,
    bootstrap_servers: str | None,
    *,
    unsafe: bool,
    yes: bool,
) -> int:
    """Let partitions go on whose majority of replicas is lost for good. THIS MAY LOSE RECORDS.

    Bring back whatever broker still has its disk, first: with a majority there, a partition goes on
    by itself and loses nothing. What is left is for partitions that never can: of the replicas that
    still answer, the newest goes on alone. Records that only the lost ones had are gone, also
    acknowledged ones. Then start the lost brokers with empty data directories, never with the old
    ones: they are filled anew.

    Without --unsafe it only says which partitions have no leader, what is left of them, and what
    going on would cost. What was done is in the log of the broker, and in a file `recovered-...` of
    its data directory. Exit code 0: nothing is to be recovered, or all is; 1: something is left.

    Example: ringlog cluster recover orders --unsafe
    """
    if partition is not None and topic is None:
        raise click.UsageError("--partition belongs to a TOPIC")
    if yes and not unsafe:
        raise click.UsageError("--yes belongs to --unsafe")
    with Admin(
        bootstrap_servers,
        bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
        request_timeout_ms=ANSWER_MS,
    ) as admin:
        rows, unsure = _look(admin, topic, partition)
        with ThreadPoolExecutor(AT_ONCE) as pool:  # who does not answer is waited for
            found = list(pool.map(partial(_left, admin, {}), rows))
        _print(found, unsure)
        able = [one for one in found if one.best != NOBODY]
        if not found:
            if not unsure:
                click.echo("every partition has a leader: there is nothing to recover")
            return Exit.FAILED if unsure else Exit.DONE
        if able:
            say(_STOP_CLIENTS)
        if not unsafe:
            go_on = "; ringlog cluster recover --unsafe goes on from what is left" if able else ""
            say(f"nothing was changed{go_on}")
            return Exit.FAILED
        question = f"Give up what only the others have, in {counted(len(able), 'partition')}?"
        if not able or not (yes or is_confirmed(question)):
            say("nothing was changed")
            return Exit.FAILED
        is_done = _force_all(admin, able)
    return Exit.DONE if is_done and len(able) == len(found) and not unsure else Exit.FAILED


def _print(found: list[Left], unsure: list[str]) -> None:
    for line in unsure:
        say(line)
    for one in found:
        for line in one.lines():
            click.echo(visible(line))


def _look(
    admin: Admin, topic: str | None, partition: int | None
) -> tuple[list[tuple[str, PartitionInfo]], list[str]]:
    """Partitions that nobody leads, with their topics; and a line for each that is not certain."""
    seen: list[list[tuple[str, int]]] = []
    while True:
        names, cuts = _names(admin) if topic is None else ([topic], [])
        rows = [
            (name, row)
            for name in names
            for row in chosen_partitions(admin.describe_topic(name), partition)
        ]
        found = [(name, row) for name, row in rows if row.leader == NOBODY]
        unsure = [f"{name}-{row.partition}: {why}" for name, row in rows if (why := _doubt(row))]
        seen.append([(name, row.partition) for name, row in found])
        is_steady = not unsure and seen[-STEADY_LOOKS:] == seen[-1:] * STEADY_LOOKS
        if is_steady or len(seen) == MOST_LOOKS or not (found or unsure or any(seen)):
            return found, unsure + cuts
        time.sleep(LOOK_EVERY_S)


def _names(admin: Admin) -> tuple[list[str], list[str]]:
    """All topics, and internal ones that are in trouble; and a line if those may not be all."""
    status = admin.cluster_status()
    troubled = (one.topic for one in status.troubles if one.partition >= 0)
    cuts = [
        f"{text}: internal topics may be missing here; run it again when these are recovered"
        for text in status.warnings
        if text.endswith(" troubles are told")
    ]
    return sorted({*admin.list_topics(), *troubled}), cuts


def _doubt(row: PartitionInfo) -> str:
    """Why the leader that is told of may be none; empty: it is one, or there is none."""
    if row.leader == NOBODY:
        return ""
    if row.error is not None:
        return f"broker {row.leader} is said to lead it, and does not answer: {row.error}"
    there = sum(one in {"leading", "following", FETCHED_ANEW, NO_SPACE} for one in row.conditions)
    if row.conditions and 2 * there <= len(row.replicas):
        return f"broker {row.leader} leads it, with {there} of {len(row.replicas)} replicas"
    return ""


def _left(admin: Admin, away: dict[int, str], one: tuple[str, PartitionInfo]) -> Left:
    """Ask every replica, also those that a plan adds; who is `away` is not asked again."""
    topic, row = one
    found = Left(topic, row.partition, {}, {}, row.adding_replicas)
    for broker in (*row.replicas, *row.adding_replicas):
        if broker in away:
            found.silent[broker] = away[broker]
            continue
        try:
            found.replicas[broker] = admin.digest_replica(topic, row.partition, broker)
        except RinglogError as error:
            found.silent[broker] = str(error)
            is_there = isinstance(error.__cause__, BrokerError)  # its replica is of no use, it says
            if isinstance(error, DeadlineExceeded | NoBrokerReachable) and not is_there:
                away[broker] = str(error)
    return found


def _force_all(admin: Admin, able: list[Left]) -> bool:
    with ThreadPoolExecutor(AT_ONCE) as pool:  # a broker watches a partition for some seconds
        done = list(pool.map(partial(_force, admin), able))
    if any(done):
        say(_OFFSETS_AGAIN)
    return all(done)


def _force(admin: Admin, one: Left) -> bool:
    name, best = f"{one.topic}-{one.partition}", one.best
    reason = f"ringlog cluster recover; silent: {sorted(one.silent) or 'nobody'}"
    try:
        done = admin.force_replica(one.topic, one.partition, best, one.replicas[best], reason)
    except RinglogError as error:
        say(f"{name} is NOT known to be recovered: {error}")
        return False
    say(
        f"{name} goes on from broker {best}, from epoch {done.leader_epoch} on; "
        f"its recovered end is offset {one.replicas[best].log_end}"
    )
    if best in one.adding:
        say(
            f"start no client of {name} and no old disk before ringlog topic describe names broker "
            f"{best} among the replicas: until then old ones may take the partition back"
        )
    return True
