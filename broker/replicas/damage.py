"""Replicas that have lost flushed bytes: what that costs, and when one is given up.

Owns the order: a log is mended, and dropped only where that cannot be. Must not know who met the
damage, how bytes come back (`broker.replicas.repair`), nor how a log is made blank
(`broker.replicas.loader`).

    held by nobody else       it answers with its damage, and its files stay
    open                      it is mended with what others hold, now or when they are back; until
                              then only reads of what is lost fail, and clients try them again
    open, lost on all         whoever reads it is told which offsets are lost, and goes on by hand
    open, below the log start others may have removed it, and begin behind it: a leader that cannot
                              fill a replica past it lets one of them lead
    open, and nobody has it   it was never committed. A leader is closed as soon as the others can
                              elect one of themselves, for they cannot get it either
    closed, another leads     what does not open of it is dropped, and fetched anew

Invariants:
    DO1 No log is dropped before another replica leads: a majority has elected that one, so that it
        holds what was acknowledged. Where all replicas are damaged, each keeps what it has.
    DO2 A partition that has lost bytes gets no clean mark.
    DO3 What a read cannot give costs no log, if it was committed: others may be damaged too, in
        other places, and together they still have everything. A job that meets damage does cost
        it: a log that cannot be written to cannot go on.
    DO4 A file that somebody removed costs nothing while it is open, whoever holds the partition.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.replicas.damage_history import DamageNotes
from ringlog.broker.replicas.loader import LOST
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.repair import Mender
from ringlog.broker.replicas.slots import HostedTopic, Slot
from ringlog.broker.runtime.interface import Shell
from ringlog.broker.runtime.metrics import CoreMetrics
from ringlog.client.errors import (
    BrokerError,
    LeaderNotAvailable,
    NotLeader,
    PartitionDamaged,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.storage.errors import (
    AccessRefused,
    DamagedLog,
    GivenUp,
    LogDirFailed,
    RemovedFile,
    UnprovenLog,
)
from ringlog.storage.types import Offset, TopicPartition

LOOK_MS = 200
"""Between two looks at whether somebody else leads. Mending is tried again after as long, doubled
each time up to `TRIES`."""

TRIES = 3
"""After so many a leader that holds up its group leaves it, and what no replica has is lost."""

LOST_LOOK_MS = 60_000
"""Between two tries to mend what no replica has: a disk may read again what it could not."""

DAMAGED_HINT = "ringlog log verify DATA_DIR shows the extent; restore the files from a backup"
LOST_REPLICA_HINT = (
    "this replica cannot know what it has promised, the others go on: stop the broker, move its "
    "data directory away and start it; it is filled again, and votes when it holds all records: "
    "until then the loss of another broker may stop the partition"
)
LOST_COPY_HINT = (
    "a plan was filling it to be the only replica: while ringlog topic describe names another "
    "leader, cancel the plan and make it anew"
)
LOST_GROUPS_HINT = (
    "the state of its groups cannot be read past them: stop the brokers, ringlog log verify "
    "DATA_DIR --repair --replicated on each, and go on as docs/damage.md says for __groups"
)
HOLDS_UP_HINT = (
    "start the brokers of all its replicas; if it stays so, stop this broker until another leads; "
    "where none comes to lead, ringlog cluster recover {0.topic} --partition {0.partition} says "
    "what is left to go on from"
)

_log = logging.getLogger(__name__)


class Host(Protocol):
    """Who keeps the partitions: `broker.replicas.manager`."""

    topics: dict[str, HostedTopic]
    closing: BrokerError | None
    elsewhere: Callable[[str, bytes, int], BrokerError]
    on_status: Callable[[str], None]
    on_news: Callable[[Partition], None]

    def end(self, partition: Partition, error: BrokerError) -> None:
        """Close a partition; whoever waits for it to serve need not."""


class _Loss:
    """What an open partition cannot read, from one damaged batch on."""

    def __init__(self, partition: Partition, error: Exception) -> None:
        self.partition = partition
        self.error = error
        self.missing: Offset | None = None
        """An offset of that segment which no replica has any more; None: somebody may have all."""
        self.stays = False
        """Whether mending was tried `TRIES` times in vain."""
        self._truncations = partition.log.truncations
        self._hand_overs = self._hand_over_ms = 0

    @property
    def place(self) -> tuple[Partition, str, int]:
        """Partition, segment and first offset, as far as they are known."""
        error = self.error
        known = (error.path, error.first_offset) if isinstance(error, DamagedLog) else ("", 0)
        return (self.partition, *known)

    @property
    def is_over(self) -> bool:
        """Whether nobody wants to read it any more: the partition was closed, or it was removed."""
        partition, error = self.partition, self.error
        if partition.closed_by is not None:
            return True
        if not isinstance(error, DamagedLog):
            return False
        return error.end_offset <= partition.log.base.offset or self._was_cut_off(error)

    @property
    def is_committed(self) -> bool:
        """Whether what is lost is known to be."""
        error = self.error
        return isinstance(error, DamagedLog) and error.first_offset < self.partition.high_watermark

    def _was_cut_off(self, error: DamagedLog) -> bool:
        """Other records may have its offsets by now. What is still there is met anew."""
        log = self.partition.log
        return log.truncations != self._truncations and not log.closed_segment(error.first_offset)

    def make_way(self, now_ms: int) -> None:
        """Let another lead if a replica waits for deleted records that cannot be read here.

        Where the others begin is not known: each gets its turn, one in `LOST_LOOK_MS`.
        """
        log, group, error = self.partition.log, self.partition.group, self.error
        if self.is_over or not isinstance(error, DamagedLog) or now_ms < self._hand_over_ms:
            return
        first = error.first_offset if self.missing is None else self.missing
        if first >= log.log_start or not group.knows_commit or group.is_handing_over:
            return
        others = [one for one in group.configuration.members if one != group.me]
        heirs = [one for one in others if group.has_caught_up(one)]
        ends = [group.match_of(one).offset for one in others if group.is_up(one)]
        if heirs and min(ends) < max(error.end_offset, log.log_start + 1):
            self._hand_over_ms = now_ms + LOST_LOOK_MS
            self._hand_overs += 1
            group.transfer(heirs[self._hand_overs % len(heirs)])

    def told(self) -> PartitionDamaged:
        """What to tell who looks after the broker."""
        answer, key = self.answer(), self.partition.key
        if answer is None or self.missing is None:
            hint = "the brokers of its other replicas may have them: start them"
            if self.partition.is_leader and not self.is_committed:
                hint = HOLDS_UP_HINT.format(key)
            return PartitionDamaged(f"partition {key}: {self.error}", hint=hint)
        closed = self.partition.log.closed_segment(self.missing)
        if closed is None or not self.partition.is_leader or key.topic == GROUPS_TOPIC:
            return answer
        # What a leader keeps begins with a segment of its own: others have other edges.
        delete = (
            f"ringlog topic delete-records {key.topic} --partition {key.partition} "
            f"--before-offset {closed.segment.next_offset}"
        )
        if self.missing < self.partition.log.log_start:
            hint = f"{answer.hint}; only if each says this, at the cost of valid records: {delete}"
        else:
            hint = f"no replica can be filled past them before {delete}; {answer.hint}"
        return PartitionDamaged(answer.cause, hint=hint)

    def answer(self) -> PartitionDamaged | None:
        """What to tell who wants to read it; None: it may come back by itself."""
        error, key = self.error, self.partition.key
        if self.missing is None or not isinstance(error, DamagedLog):
            return None
        begin, end = error.first_offset, error.end_offset
        if self.missing < self.partition.log.log_start:
            name = f"{key.topic} {key.partition}"
            return PartitionDamaged(
                f"offsets {begin} to {end} (exclusive) of partition {key} are damaged on this "
                f"broker, and are not mended: that takes offset {self.missing}, which is below the "
                "log start, and which no other replica has any more",
                hint=f"others may have all that is valid: ringlog topic transfer {name} OTHER, "
                f"then ringlog cluster refetch {name} BROKER",
            )
        if isinstance(error, UnprovenLog):
            return PartitionDamaged(
                f"nothing proves that offsets {begin} to {end} (exclusive) of partition {key} are "
                "its own: all replicas have lost the seal and the index of that segment, or more",
                hint="stop one broker and look at them (ringlog log dump); ringlog log verify "
                "DATA_DIR --repair --replicated takes them as they are",
            )
        if begin <= self.missing < end:
            hint = (
                f"seek to offset {end} to go on behind them; for a group: ringlog group reset "
                f"GROUP {key.topic} --offset {key.partition}={end} --force"
            )
            return PartitionDamaged(
                f"records of partition {key} are lost, within offsets {begin} to {end} "
                f"(exclusive): no replica can read offset {self.missing} any more",
                hint=LOST_GROUPS_HINT if key.topic == GROUPS_TOPIC else hint,
            )
        return PartitionDamaged(
            f"offsets {begin} to {end} (exclusive) of partition {key} are damaged on this broker, "
            "and do not come back: nothing proves what others have of that segment, since no "
            f"replica can read offset {self.missing} of it any more",
            hint="another broker may read them: ringlog topic transfer "
            f"{key.topic} {key.partition} BROKER",
        )


class DamagedLogs:
    """Of one broker, on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        host: Host,
        renew: Callable[[HostedTopic, Slot, Exception], None],
        metrics: CoreMetrics,
        notes: DamageNotes,
    ) -> None:
        """`renew` gives up the log of a slot that is closed, and opens it blank."""
        self.mender = Mender(shell, self.met)
        self._shell = shell
        self._host = host
        self._renew = renew
        self._metrics = metrics
        self._notes = notes
        self._losses: list[_Loss] = []
        self._places: dict[Partition, tuple[HostedTopic, Slot]] = {}

    def adopt(self, topic: HostedTopic, slot: Slot, partition: Partition) -> None:
        """A partition is about to start; it may meet damage long before its topic is served."""
        self._places[partition] = topic, slot
        self.mender.adopt(partition)

    def drop(self, partition: Partition) -> None:
        """It was closed."""
        self._places.pop(partition, None)

    def lacking(self) -> list[tuple[TopicPartition, BrokerError]]:
        """Open partitions that have lost bytes which nobody could bring back so far."""
        return [(one.partition.key, one.told()) for one in self._losses if not one.is_over]

    def loss_of(self, partition: Partition | None) -> BrokerError | None:
        """The first thing that an open partition has lost, if it has."""
        losses = (one for one in self._losses if one.partition is partition and not one.is_over)
        return next((one.told() for one in losses), None)

    def refusals(self, partition: Partition) -> list[tuple[Exception, BrokerError]]:
        """Damage of an open partition that does not mend by itself, with what readers are told."""
        losses = (one for one in self._losses if one.partition is partition and not one.is_over)
        return [(one.error, answer) for one in losses if (answer := one.answer())]

    # -- open ones ---------------------------------------------------------------------------

    def met(self, partition: Partition, error: Exception) -> BrokerError:
        """A read found damage. Returns what to answer to whoever has asked."""
        if partition.closed_by is not None:
            return partition.closed_by
        if isinstance(error, RemovedFile):
            return self._put_back(partition, error)
        if self._place(partition, error) is None:
            return self.end(partition, error)
        new = _Loss(partition, error)
        loss = next((one for one in self._losses if one.place == new.place), new)
        loss.error = error  # of a closed segment it is known where the damage ends
        if loss is new:
            self._note(partition.key, error)
            self._losses.append(loss)
            self._mend(loss)
        if loss.stays:
            # A read for a replica that waits meets it again and again.
            due_ms = self._shell.monotonic_ms() + LOOK_MS
            self._shell.call_at(due_ms, partial(loss.make_way, due_ms))
        return loss.answer() or LeaderNotAvailable(
            f"what was asked for of partition {partition.key} is damaged on this broker, and comes "
            "back from others",
            hint="try again in a moment",
        )

    def _put_back(self, partition: Partition, error: RemovedFile) -> BrokerError:
        """Write a file that somebody removed anew, from what is still open here (DO4)."""
        key, closed = partition.key, partition.log.closed_segment(error.first_offset)

        def done(_none: None, failure: Exception | None) -> None:
            if isinstance(failure, AccessRefused):
                _log.error("partition %s: %s; %s", key, failure, failure.hint)
            elif isinstance(failure, LogDirFailed):
                self._shell.fatal(failure)
            elif failure is not None:
                _log.error("partition %s: it could not be put back: %s", key, failure)
            else:
                _log.warning("partition %s: the file that was removed is there again", key)

        self._notes.add(key, error)
        _log.error("partition %s: %s", key, error)
        if closed is not None:
            self._shell.run(partial(closed.segment.put_back, closed.place), done)
        return LeaderNotAvailable(
            f"a file of partition {key} was removed on this broker, and is written anew",
            hint="try again in a moment",
        )

    def opened_without(self, partition: Partition, lost: Sequence[Exception]) -> None:
        """Others hold what closed segments of a partition have lost, which is open without it."""
        for error in lost:
            self._lose(partition, error)

    def _lose(self, partition: Partition, error: Exception) -> _Loss:
        loss = _Loss(partition, error)
        known = next((one for one in self._losses if one.place == loss.place), None)
        if known is None:
            self._note(partition.key, error)
            self._losses.append(loss)
            self._mend(loss)
        return known or loss

    def _mend(self, loss: _Loss, tries: int = 0) -> None:
        """Get back what was lost, as soon as somebody can bring it."""
        if loss not in self._losses:
            return
        if loss.is_over:
            self._losses.remove(loss)
            _find_producers(loss.partition)
            return

        def mended(lost_bytes: int | None, missing: Offset | None) -> None:
            if loss.is_over:
                self._mend(loss)
                return
            if lost_bytes is not None:
                self._is_mended(loss, lost_bytes)
                return
            if tries >= TRIES:
                loss.stays = True
                if self._holds_up(loss):
                    self.end(loss.partition, loss.error)
                if missing is not None:
                    loss.missing = missing
                    _find_producers(loss.partition, is_past_damage=True)
                self._host.on_news(loss.partition)
            pause_ms = LOOK_MS << min(tries, TRIES) if loss.missing is None else LOST_LOOK_MS
            due_ms = self._shell.monotonic_ms() + pause_ms
            self._shell.call_at(due_ms, partial(self._mend, loss, tries + 1))

        self.mender.mend(loss.partition, loss.error, mended)

    def _holds_up(self, loss: _Loss) -> bool:
        """Whether a leader cannot read for its followers what was never committed.

        The others lack it too, and can elect one of themselves.
        """
        return not loss.is_committed and loss.partition.group.is_dispensable

    def _is_mended(self, loss: _Loss, lost_bytes: int) -> None:
        """A segment is whole: nothing of it is lost any more."""
        self._losses = [one for one in self._losses if one.place[:2] != loss.place[:2]]
        _find_producers(loss.partition)
        self._host.on_news(loss.partition)
        self._metrics.mended_segments += 1
        _log.warning(
            "partition %s: %d bytes that were damaged are as they were: other brokers had them",
            loss.partition.key,
            lost_bytes,
        )

    def end(self, partition: Partition, error: Exception) -> BrokerError:
        """A damaged partition cannot go on, or need not."""
        if partition.closed_by is not None:
            return partition.closed_by
        key, place = partition.key, self._place(partition, error)
        is_known = self.loss_of(partition) is not None
        is_led = partition.group.leader not in {None, partition.group.me}
        answer: BrokerError = _given_up(key)
        if place is None:
            answer = self._damage_of(key, error)
        elif not is_known:
            self._note(key, error)
        self._host.end(partition, answer)
        if place is not None:
            partition.abandon()
            partition.when_idle(partial(self._idle, *place, error, is_led=is_led))
        self._host.on_status(key.topic)
        return answer

    def _place(self, partition: Partition, error: Exception) -> tuple[HostedTopic, Slot] | None:
        """Whose place it is, if others can make good what it has lost."""
        topic, slot = self._places[partition]
        can_be = slot.is_replicated and isinstance(error, LOST) and self._host.closing is None
        return (topic, slot) if can_be else None

    def _idle(self, topic: HostedTopic, slot: Slot, error: Exception, *, is_led: bool) -> None:
        """The disk is done with a partition that was closed."""
        if slot.is_dropped or self._host.closing is not None:
            return
        if slot.partition is not None:
            slot.given_up_end = slot.partition.log.end
        slot.partition, slot.error = None, _given_up(slot.identity.topic_partition)
        if is_led:
            self._renew(topic, slot, error)
        else:
            self._await_leader(topic, slot, error)

    # -- closed ones -------------------------------------------------------------------------

    def not_opened(self, topic: HostedTopic, slot: Slot, error: Exception) -> None:
        """Others hold a partition whose log cannot be opened."""
        key = slot.identity.topic_partition
        self._note(key, error)
        slot.error = _given_up(key)
        self._await_leader(topic, slot, error)

    def _await_leader(
        self, topic: HostedTopic, slot: Slot, error: Exception, *, was_served: bool = False
    ) -> None:
        """Give a log up as soon as another broker leads (DO1)."""
        host, number = self._host, slot.identity.partition
        hosted = host.topics.get(topic.name)
        # While the broker starts the topic is not served yet.
        is_served = hosted is topic and topic.slots.get(number) is slot
        where = host.elsewhere(topic.name, topic.topic_uuid, number)
        is_gone = isinstance(where, UnknownTopic | StaleTopic | UnknownPartition)
        if is_gone or host.closing is not None or (was_served and not is_served):
            return
        if is_served and isinstance(where, NotLeader):
            self._renew(topic, slot, error)
            return
        again = partial(self._await_leader, topic, slot, error, was_served=is_served)
        self._shell.call_at(self._shell.monotonic_ms() + LOOK_MS, again)

    def given_up(self, slot: Slot, error: Exception, kept: Offset) -> None:
        """A log was given up from offset `kept` on, and waits for its leader."""
        self._metrics.renewed_replicas += 1
        _log.error(
            "partition %s: %s; this replica is given up and fetched anew from the leader, "
            "from offset %d on",
            slot.identity.topic_partition,
            error,
            kept,
        )

    def lost(self, slot: Slot, error: Exception) -> None:
        """What a slot holds can neither be opened nor given up."""
        hint = LOST_COPY_HINT if slot.is_joining else ""
        if slot.is_replicated:
            hint = LOST_REPLICA_HINT
        slot.error = self._damage_of(slot.identity.topic_partition, error, hint)

    def _note(self, key: TopicPartition, error: Exception) -> None:
        if isinstance(error, GivenUp):
            return  # no damage: `given_up` says it
        self._metrics.damaged_partitions += 1
        self._notes.add(key, error)
        _log.error(
            "partition %s is damaged: %s; other brokers hold it, and what is lost comes from them",
            key,
            error,
        )

    def _damage_of(self, key: TopicPartition, error: Exception, hint: str = "") -> PartitionDamaged:
        self._metrics.damaged_partitions += 1
        self._notes.add(key, error)
        hint = hint or getattr(error, "hint", "") or DAMAGED_HINT
        _log.error("partition %s is damaged and answers nothing: %s; %s", key, error, hint)
        return PartitionDamaged(f"partition {key} is damaged: {error}", hint=hint)


def _find_producers(partition: Partition, *, is_past_damage: bool = False) -> None:
    """Lost batches are back, or never will be: who has sent what may have to be read from them."""
    if partition.closed_by is None and not partition.log.knows_producers:
        partition.log.find_producers(is_past_damage=is_past_damage)
        partition.pump()


def _given_up(key: TopicPartition) -> LeaderNotAvailable:
    return LeaderNotAvailable(
        f"the replica of partition {key} on this broker is damaged; it is fetched anew once "
        "another broker leads",
        hint="clients find the leader by themselves; ringlog topic describe shows who it is",
    )
