"""Rewinds a group when a log has been truncated and its offsets reused, as in KIP-320.

Each ledger stores the leader epoch that its offsets refer to.

- A ledger moves to a later epoch only together with discarding its state beyond the offset at which
  its old epoch ends in the new leader's log. Only a leader can supply that offset.
- A member that may hold lost records loses the partition, either before the new records are
  delivered or at its first acknowledgement or commit. No attempt is charged.
- The offsets that a member claims to have read can cost it the partition, but never move the
  group's offsets.
- Nothing is rewound if an epoch is unknown, because the group log has commands without one.
- A ledger that no member reads is checked when it is queried or when its dead letters fail. A
  dead-letter copy that began before a rewind cannot finish a record after it.
"""

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress

from ringlog.broker.groups.context import CoordinatorContext, Send
from ringlog.broker.groups.heartbeats import HeartbeatHandler
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import OffsetCommitted, Settled
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.runtime.interface import Reply
from ringlog.client.errors import BrokerError, FencedMember
from ringlog.client.protocol.groups import CommitPartition, SettlePartition
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.struct import Message

_log = logging.getLogger(__name__)


class TruncationHandler:
    """Detects log truncation for one group. Methods raise BrokerError if an append fails."""

    def __init__(
        self,
        context: CoordinatorContext,
        heartbeats: HeartbeatHandler,
        start_dead_letters: Callable[[PartitionKey], None],
    ) -> None:
        """Create the handler. `start_dead_letters` restarts a partition's copies after a rewind."""
        self._context = context
        self._heartbeats = heartbeats
        self._group = heartbeats.group
        self._start_dead_letters = start_dead_letters
        self._waiting: dict[Reply, None] = {}
        self._is_dropped = False

    def follow_epoch(self, key: PartitionKey) -> None:
        """Move a ledger to the leader's current epoch, rewinding it if records were lost.

        Call this before comparing the ledger with the partition's cached offsets.
        """
        ledger, epoch = self._group.ledgers.get(key), self._context.ends.epoch(key)
        if ledger is None or not ledger.has_offset or epoch is None or epoch == ledger.log_epoch:
            return
        known = self._context.ends.known(key)
        if ledger.log_epoch == NO_EPOCH and known and ledger.committed > known.high_watermark:
            return  # a Kafka client has committed beyond the end, which is no sign of truncation
        if NO_EPOCH not in {epoch, ledger.log_epoch}:
            cut = self._context.ends.end_of(key, ledger.log_epoch)
            if cut is None:
                return  # the ledger's epoch is newer than the cached offsets
            if cut < _state_end(ledger):
                self._rewind(ledger, cut, epoch)
                return
        self._context.change(self._heartbeats.group_id, [Settled(*key, [], log_epoch=epoch)])

    def catch_up(
        self, keys: Iterable[PartitionKey], then: Callable[[], None] = lambda: None
    ) -> None:
        """Check possibly unwatched partitions for truncation, waiting briefly for leaders."""
        group, topics = self._group, self._context.topics()
        asked = {
            key: name
            for key in keys
            if (name := group.topics.get(key[0], "")) in topics
            and topics[name].topic_uuid == key[0]
        }

        def known() -> None:
            if self._is_dropped:
                return
            with suppress(BrokerError):  # describing a group must work even if appends fail
                for key in asked:
                    self.follow_epoch(key)
            then()

        self._context.ends.when_known(asked, known)

    def reply_to_read(
        self, reply: Reply, make: Callable[[], Message], send: Send | None = None
    ) -> None:
        """Reply to a read-only request after confirming leadership and checking for truncation."""

        def answer() -> None:
            del self._waiting[reply]
            self._context.reply_with(reply, make, send)

        # Confirm leadership first, because unwatched offsets stay cached only while `answer` runs.
        def confirmed(error: BrokerError | None) -> None:
            if self._is_dropped:
                return
            if error is None:
                self.catch_up(self._group.ledgers, answer)
            else:
                del self._waiting[reply]
                reply.fail(error)

        self._waiting[reply] = None
        self._context.log.confirm(confirmed)

    def drop(self, error: BrokerError) -> None:
        """Fail all waiting requests with `error`."""
        self._is_dropped = True
        waiting, self._waiting = self._waiting, {}
        for reply in waiting:
            reply.fail(error)

    def fence_stale_reader(
        self, member_id: str, member_epoch: int, rows: Iterable[SettlePartition | CommitPartition]
    ) -> None:
        """Fence a member that has read lost records. Call this before applying its request."""
        for row in rows:
            key = (row.topic_uuid, row.partition)
            self.follow_epoch(key)
            member = self._group.membership.members.get(member_id)
            if member is None or not self._context.ends.has_lost(key, row.read):
                continue
            if self._is_shared:
                self._heartbeats.remove_member(member_id)
            elif key in member.owned and member.owned[key] <= member_epoch:
                self._heartbeats.change_ledgers(
                    self._group.ledger(key).release_leases(member_id), [key]
                )

    def reject_stale_commit(self, row: CommitPartition) -> None:
        """Raise FencedMember if a commit may refer to lost records read under an earlier grant.

        The member keeps the partition. Otherwise an application that commits in `on_revoke` would
        lose every new grant in turn.
        """
        key = (row.topic_uuid, row.partition)
        committed = self._group.ledger(key).committed
        if self._context.ends.has_lost(
            key, tuple(at for at in row.read_before if at[1] > committed)
        ):
            raise FencedMember(
                f"{row.topic}-{row.partition} has lost records below offset "
                f"{row.offset}, and this member has not received the records that "
                "replaced them",
                hint="discard the records polled so far, then poll again to receive the new ones",
            )

    def _rewind(self, ledger: Ledger, cut: int, epoch: int) -> None:
        key, group = (ledger.topic_uuid, ledger.partition), self._group
        before, holders = ledger.committed, {lease.member_id for *_, lease in ledger.leases}
        if self._is_shared:
            # Shared mode has no grants to revoke, so the members must rejoin with no records in
            # flight.
            for member_id, member in list(group.membership.members.items()):
                if member_id in holders or group.topics.get(key[0]) in member.topics:
                    self._heartbeats.remove_member(member_id)
        let_go = [
            command for holder in sorted(holders) for command in ledger.release_leases(holder)
        ]
        # The commit's leader epoch and metadata do not apply to a lower offset.
        said = (ledger.leader_epoch, ledger.metadata) if before <= cut else (NO_EPOCH, "")
        back = OffsetCommitted(*key, min(before, cut), *said, log_epoch=epoch, cut=cut)
        self._heartbeats.change_ledgers([*let_go, back], [key])
        self._context.dead_letter_writer.stop(self._heartbeats.group_id, *key)
        self._start_dead_letters(key)
        _log.warning(
            "%s has lost its records from offset %d on; rewinding group %r (committed "
            "offset %d) to read the records that replace them",
            *(group.name_of(key), cut, self._heartbeats.group_id, before),
        )

    @property
    def _is_shared(self) -> bool:
        return self._group.settings.group_mode == "shared"


def _state_end(ledger: Ledger) -> int:
    """Return the exclusive end of all offsets for which the ledger has any state."""
    parts = (ledger.settled, ledger.retries, ledger.parking, ledger.leases)
    held = [
        one.commit.offset if one.commit else max([0, *one.ranges]) for one in ledger.holds.values()
    ]
    return max([ledger.committed, *held, *(end for part in parts for end in part.flat()[-1:])])
