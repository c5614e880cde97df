"""A group goes back where a log has lost records and given their offsets to new ones.

Owns which leader epoch a ledger is of, and what happens when a later one begins below what the
ledger has, or a member has read. Must not know why a log has lost records, nor verdicts.

Invariants:
    RW1 A ledger takes a later epoch only together with forgetting all it has from the offset on at
        which its own ends in that leader's log. Only a leader says where that is.
    RW2 Whoever may have such records in hand loses the partition before the new ones are given out,
        or with the first verdict or commit: those are of other records. No attempt counts.
    RW3 What a member says it has read costs that member its partition at most, and moves no offset.
    RW4 Where an epoch is not known, because an older broker leads or has coordinated, nothing is
        taken back.
    RW5 A ledger that no member reads follows when somebody asks about it, or its copies fail. No
        copy that was begun before it went back settles anything after.

Source: KIP-320; decision 0069.
"""

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress

from ringlog.broker.groups.context import Desk
from ringlog.broker.groups.heartbeats import Attendance
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import OffsetCommitted, Settled
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.runtime.interface import Reply
from ringlog.client.errors import BrokerError, FencedMember
from ringlog.client.protocol.groups import CommitPartition, SettlePartition
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.struct import Message

_log = logging.getLogger(__name__)


class Rewinds:
    """Of one group, while this broker coordinates it. Calls raise BrokerError: not logged."""

    def __init__(
        self, desk: Desk, attendance: Attendance, park: Callable[[PartitionKey], None]
    ) -> None:
        """`park` is called where records may wait for copies."""
        self._desk = desk
        self._attendance = attendance
        self._group = attendance.group
        self._park = park
        self._waiting: set[Reply] = set()
        self._is_dropped = False

    def follow(self, key: PartitionKey) -> None:
        """Bring a ledger to the epoch of the ends that are known, before it is judged by them."""
        ledger, epoch = self._group.ledgers.get(key), self._desk.ends.epoch(key)
        if ledger is None or not ledger.has_begun or epoch is None or epoch == ledger.log_epoch:
            return
        if NO_EPOCH not in {epoch, ledger.log_epoch}:
            cut = self._desk.ends.end_of(key, ledger.log_epoch)
            if cut is None:
                return  # it has heard of a later leader than the ends have
            if cut < _reach(ledger):
                self._rewind(ledger, cut, epoch)
                return
        self._desk.change(self._attendance.group_id, [Settled(*key, [], log_epoch=epoch)])

    def catch_up(
        self, keys: Iterable[PartitionKey], then: Callable[[], None] = lambda: None
    ) -> None:
        """Follow leaders that nobody may be listening to (RW5), as far as they answer soon."""
        group, topics = self._group, self._desk.topics()
        asked = {
            key: name
            for key in keys
            if (name := group.topics.get(key[0], "")) in topics
            and topics[name].topic_uuid == key[0]
        }

        def known() -> None:
            if self._is_dropped:
                return
            with suppress(BrokerError):  # a group is to be described also while its log is full
                for key in asked:
                    self.follow(key)
            then()

        self._desk.ends.when_known(asked, known)

    def answer_read(self, reply: Reply, make: Callable[[], Message]) -> None:
        """`Desk.answer_read` for offsets: they are to be of the logs that there are now."""

        def answer() -> None:
            self._waiting.remove(reply)
            self._desk.answer_with(reply, make)

        # In this order: ends that nobody listens to are kept only while `answer` runs.
        def confirmed(error: BrokerError | None) -> None:
            if self._is_dropped:
                return
            if error is None:
                self.catch_up(self._group.ledgers, answer)
            else:
                self._waiting.remove(reply)
                reply.fail(error)

        self._waiting.add(reply)
        self._desk.log.confirm(confirmed)

    def drop(self, error: BrokerError) -> None:
        """Answer everybody who waits with `error`."""
        self._is_dropped = True
        waiting, self._waiting = self._waiting, set()
        for reply in waiting:
            reply.fail(error)

    def hear(
        self, member_id: str, member_epoch: int, rows: Iterable[SettlePartition | CommitPartition]
    ) -> None:
        """Before what a member says is judged: it is fenced where that is of lost records (RW2)."""
        for row in rows:
            key = (row.topic_uuid, row.partition)
            self.follow(key)
            member = self._group.membership.members.get(member_id)
            if member is None or not self._desk.ends.has_lost(key, row.read):
                continue
            if self._is_shared:
                self._attendance.dismiss(member_id)
            elif key in member.owned and member.owned[key] <= member_epoch:
                self._attendance.change_ledgers(self._group.ledger(key).let_go(member_id), [key])

    def refuse_lost(self, row: CommitPartition) -> None:
        """Raise FencedMember where a commit may be of records lost under an earlier grant.

        The grant stands: an application that commits in `on_revoke` would lose one after the other.
        """
        key = (row.topic_uuid, row.partition)
        committed = self._group.ledger(key).committed
        if self._desk.ends.has_lost(key, tuple(at for at in row.read_before if at[1] > committed)):
            raise FencedMember(
                f"{row.topic}-{row.partition} has lost records below offset {row.offset}, and this "
                "member has not got those that take their offsets",
                hint="drop what was polled before, and poll: the new records come",
            )

    def _rewind(self, ledger: Ledger, cut: int, epoch: int) -> None:
        key, group = (ledger.topic_uuid, ledger.partition), self._group
        before, holders = ledger.committed, {lease.member_id for *_, lease in ledger.leases}
        if self._is_shared:
            # They have no grant that could end: they join again, with nothing in hand.
            for member_id, member in list(group.membership.members.items()):
                if member_id in holders or group.topics.get(key[0]) in member.topics:
                    self._attendance.dismiss(member_id)
        let_go = [command for holder in sorted(holders) for command in ledger.let_go(holder)]
        # What was said about an offset is not about a lower one.
        said = (ledger.leader_epoch, ledger.metadata) if before <= cut else (NO_EPOCH, "")
        back = OffsetCommitted(*key, min(before, cut), *said, log_epoch=epoch, cut=cut)
        self._attendance.change_ledgers([*let_go, back], [key])
        self._desk.parker.stop(self._attendance.group_id, *key)
        self._park(key)
        _log.warning(
            "%s has lost its records from offset %d on: group %r, whose committed offset was %d, "
            "gets those that take their offsets",
            *(group.name_of(key), cut, self._attendance.group_id, before),
        )

    @property
    def _is_shared(self) -> bool:
        return self._group.settings.group_mode == "shared"


def _reach(ledger: Ledger) -> int:
    """Exclusive end of all records of which a ledger says anything."""
    parts = (ledger.settled, ledger.retries, ledger.parking, ledger.leases)
    return max([ledger.committed, *(end for part in parts for end in part.flat()[-1:])])
