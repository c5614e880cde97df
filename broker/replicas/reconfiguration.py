"""Bringing the members of groups led here to what the registry wants, a step at a time.

Owns who is wanted, and what is said of it to the controller. Must not know the order of steps
(`replication.reconfiguration`), when to look again (`broker.replicas.leadership`), or who decides
where a
partition is to be (`broker.cluster.reassignment`).

Wanted are the data directories that the brokers of the assignment have now. So a broker that came
back with an empty disk and a move to other brokers are one thing.

    | assignment             | wanted are the brokers of                                         |
    |------------------------|-------------------------------------------------------------------|
    | stands                 | `replicas`                                                        |
    | moves                  | `target`                                                          |
    | moves, was cancelled   | `replicas`; `target` once one that was to leave has no vote, and  |
    |                        | one that was to come has, or learns and can be reached            |

Invariants:
    RH1 What is said to be committed is: the members in force, by their own entry, and nobody else
        but those of RH5.
    RH2 A leader goes by no older assignment than the members in force were asked for by.
    RH3 Where the directory of a wanted broker is not known, nothing changes.
    RH4 The others are told of brokers that cannot be reached and hold a move up, and of a move that
        comes no nearer to its end.
    RH5 A broker of the assignment that has no vote and cannot be reached, as after a recovery by
        force, holds nothing up: it stays named as it was, and joins when it is back.
"""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence

from ringlog.broker.peers.raft_transport import ReplicaLinks
from ringlog.broker.peers.replica_states import MembersNews
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.slots import Nearest, Slot
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.registry.model import Assignment
from ringlog.replication.configuration import ChangeRefused, Configuration
from ringlog.replication.reconfiguration import Deed, Step, next_step

PERCENT_STEP = 5
"""So much more has to be there before others are told."""

STILL_MS = 60_000
"""Members that come no nearer to what is wanted for so long stand still. Copies take turns, which
may be many seconds apart at the least speed (`broker.peers.throttle`)."""

_log = logging.getLogger(__name__)


class Reshaper:
    """Of one broker, on the reactor thread."""

    def __init__(
        self,
        links: ReplicaLinks,
        hand_to: Callable[[Partition, str], None],
        monotonic_ms: Callable[[], int],
    ) -> None:
        """`hand_to` begins to hand leadership of a partition to a data directory."""
        self._links = links
        self._hand_to = hand_to
        self._monotonic_ms = monotonic_ms
        self._limited = LimitedLog(_log)

    def wanted(self, slot: Slot, partition: Partition) -> tuple[int, ...]:
        """Brokers that are to hold a partition led here, the preferred leader first."""
        assignment = slot.assignment
        moving = assignment.moving
        if moving is None:
            return assignment.replicas
        if not moving.is_cancelled:
            return moving.target
        group = partition.group
        voters, learners = group.configuration.voters, group.configuration.learners
        leaving = [broker for broker in assignment.replicas if broker not in moving.target]
        have_left = [broker for broker in leaving if not self._votes(assignment, broker, voters)]
        # By members alone: the directory of a broker that is away may not be known.
        have_come = {*voters, *filter(group.is_up, learners)}.difference(
            assignment.directories, map(self._links.directory_of, assignment.replicas)
        )
        return moving.target if have_left and have_come else assignment.replicas

    def look(self, slot: Slot, partition: Partition) -> bool:
        """Make the next step, if there is one; False: the members are as the registry says."""
        wanted = self.wanted(slot, partition)
        brokers = tuple(one for one in wanted if not self._is_left_out(slot, partition, one))
        found = [self._directory(slot.assignment, broker) for broker in brokers]
        directories = tuple(directory for directory in found if directory)
        if len(directories) < len(brokers):
            if slot.assignment.moving is None:
                return False
            missing = self._missing(slot, partition, brokers)
            slot.news = MembersNews(slot.assignment.generation, 0, missing=missing)
            return True
        group = partition.group
        if (group.is_lonely or not group.is_changing) and not group.is_handing_over:
            step = next_step(group.configuration, directories, group)
            if step is not None:
                self._make(step, partition, slot.assignment.generation, directories)
        slot.news = self._news(slot, partition, wanted, dict(zip(brokers, found, strict=True)))
        return slot.news is not None or brokers != wanted

    def _is_left_out(self, slot: Slot, partition: Partition, broker_id: int) -> bool:
        """RH5."""
        assignment, group = slot.assignment, partition.group
        return (
            bool(_named(assignment, broker_id))
            and not self._votes(assignment, broker_id, group.configuration.voters)
            and not group.is_up(self._directory(assignment, broker_id))
        )

    def _make(
        self, step: Step, partition: Partition, generation: int, directories: Sequence[str]
    ) -> None:
        group = partition.group
        if step.deed is Deed.HAND_OVER:
            heir = next((one for one in directories if group.has_caught_up(one)), None)
            if heir is not None:
                self._hand_to(partition, heir)
            return

        def change(configuration: Configuration) -> Configuration:
            return step.apply(configuration).asked_for_by(generation)

        try:
            group.change(change)
        except ChangeRefused as refusal:
            _log.debug("partition %s: %s", partition.key, refusal)
        else:
            broker = self._links.broker_of(step.member)
            whose = "that is nowhere any more" if broker is None else f"of broker {broker}"
            self._limited.log(
                step.deed.value,
                logging.INFO,
                self._monotonic_ms(),
                "partition %s: the replica %s %s",
                partition.key,
                whose,
                step.deed.value,
            )

    def _news(
        self,
        slot: Slot,
        partition: Partition,
        brokers: tuple[int, ...],
        taking_part: Mapping[int, str],
    ) -> MembersNews | None:
        """`taking_part`: the directories of those of `brokers` that are not left out."""
        group, assignment = partition.group, slot.assignment
        members = group.configuration
        directories = tuple(taking_part.values())
        named = tuple(taking_part.get(one) or _named(assignment, one) for one in brokers)
        is_named = assignment.moving is None and assignment.directories == named
        if is_named and set(members.members) == set(directories) == set(members.voters):
            return None
        is_there = set(members.voters) == set(directories) and not members.learners
        if is_there and not group.is_changing and members.generation <= assignment.generation:
            return MembersNews(assignment.generation, 100, brokers, named)
        lacking = _lacking(partition, directories)
        return MembersNews(
            assignment.generation,
            _percent(partition, lacking),
            missing=self._missing(slot, partition, tuple(taking_part)),
            is_still=self._is_still(slot, partition, lacking),
        )

    def _is_still(self, slot: Slot, partition: Partition, lacking: int) -> bool:
        """Whether the new replicas have come no nearer to the end for `STILL_MS`."""
        now_ms, nearest = self._monotonic_ms(), slot.nearest
        aim = partition.leader_epoch, slot.assignment.generation
        if nearest is None or nearest.aim != aim or lacking < nearest.records:
            slot.nearest = nearest = Nearest(aim, lacking, now_ms)
        return now_ms - nearest.since_ms >= STILL_MS

    def _missing(self, slot: Slot, partition: Partition, brokers: Sequence[int]) -> tuple[int, ...]:
        """Wanted brokers that cannot be reached and have no vote yet, or one of two (RH4)."""
        group = partition.group
        voters = group.configuration.voters

        def is_missing(broker_id: int) -> bool:
            directory = self._directory(slot.assignment, broker_id)
            is_needed = directory not in voters or len(voters) == 2
            return is_needed and not group.is_up(directory)

        return tuple(filter(is_missing, brokers))

    def _directory(self, assignment: Assignment, broker_id: int) -> str:
        """The data directory that a broker has now, or had when the registry named it; or empty."""
        return self._links.directory_of(broker_id) or _named(assignment, broker_id)

    def _votes(self, assignment: Assignment, broker_id: int, voters: Collection[str]) -> bool:
        return (
            self._links.directory_of(broker_id) in voters or _named(assignment, broker_id) in voters
        )


def _named(assignment: Assignment, broker_id: int) -> str:
    """The data directory that the registry names for a broker; or empty."""
    named = dict(zip(assignment.replicas, assignment.directories, strict=False))
    return named.get(broker_id, "")


def _lacking(partition: Partition, directories: Sequence[str]) -> int:
    """How many records the emptiest of the wanted replicas without a vote lacks."""
    group, log = partition.group, partition.log
    new = set(directories).difference(group.configuration.voters)
    return max(
        (log.end.offset - max(group.match_of(one).offset, log.log_start) for one in new), default=0
    )


def _percent(partition: Partition, lacking: int) -> int:
    """How much the emptiest of them holds, in steps."""
    records = partition.log.end.offset - partition.log.log_start
    percent = 100 * (records - lacking) // records if records else 0
    return min(percent, 99) // PERCENT_STEP * PERCENT_STEP
