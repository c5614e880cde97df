"""Result types of the `Admin` calls for consumer groups and dead letters.

A record is *finished* when the group will not deliver it again, for example because it was acked or
dead-lettered. Unknown values are reported as -1, None or an empty string.
"""

import re
from datetime import UTC, datetime
from typing import Self

import msgspec

from ringlog.client.protocol.group_admin import DescribeGroupResponse, GroupPartition, GroupRow
from ringlog.client.protocol.offset_gaps import Gaps, count_records
from ringlog.client.record import Record
from ringlog.storage.records.wrapped import WRAPPED_HEADER, unwrap
from ringlog.storage.shell import shell_command
from ringlog.storage.types import TopicPartition

DEAD_LETTER_PREFIX = "ringlog.dlq."
"""The prefix of the headers that the broker appends to a dead letter's original headers."""

REDRIVE_SUFFIX = ".redrive"
"""Ends the id of the group that tracks which dead letters of another group were redriven."""

NO_END_HINT = "the group resumes when the partition's leader responds; check ringlog cluster status"


class GroupPause(msgspec.Struct, frozen=True):
    """An operator's pause of a group."""

    since_ms: int
    """When it began, as Unix time in milliseconds."""
    user: str
    """The authenticated user or, without keys, the login name on the operator's machine."""
    reason: str
    """The operator's text."""

    def __str__(self) -> str:
        since = datetime.fromtimestamp(self.since_ms / 1000, UTC)
        text = f"paused since {since:%Y-%m-%d %H:%M:%S} UTC by {self.user or 'an unknown user'}"
        return f"{text}: {self.reason}" if self.reason else text


class GroupListing(msgspec.Struct, frozen=True):
    """The summary of a group in a list of groups."""

    group_id: str
    """The group's id."""
    state: str
    """`empty`, `stable` or `reconciling`."""
    group_mode: str
    """`ordered`, `exclusive` or `shared`."""
    members: int
    """The number of members."""
    topics: tuple[str, ...]
    """The topics that the group reads."""
    is_idle: bool = False
    """Whether it has had no members for seven days, or for `group_offsets_retention_ms`."""
    protocol: str = ""
    """That of its present or last members: `native`, or Kafka's `classic`, `consumer` or `share`.

    It is empty if the group has had no member on this cluster.
    """
    pause: GroupPause | None = None
    """Set while an operator has paused the group."""
    outputs: tuple[str, ...] = ()
    """The topics to which its runs with `output` have written."""

    @classmethod
    def of(cls, row: GroupRow) -> Self:
        """Convert from the wire message."""
        return cls(
            row.group_id,
            row.state,
            row.group_mode,
            row.members,
            tuple(row.topics),
            row.is_idle,
            row.protocol,
            GroupPause(*row.pause) if row.pause else None,
            row.outputs,
        )


class GroupMember(msgspec.Struct, frozen=True):
    """A member of a consumer group."""

    member_id: str
    """The member's unique id in the group."""
    client_id: str
    """The consumer's `client_id` setting."""
    topics: tuple[str, ...]
    """The topics to which the member subscribes."""
    partitions: tuple[TopicPartition, ...]
    """The partitions that the member owns. Empty in `shared` mode."""
    idle_ms: int
    """The time since the member's last heartbeat."""
    is_paused: bool = False
    """Whether it has slowed down because every call of its handler fails."""
    release: str = ""
    """The consumer's `release` setting."""
    host: str = ""
    """The name of its host, or a Kafka client's address. Empty if unknown."""
    pid: int = 0
    """Its process id, or 0 if that is unknown."""


class GroupProgress(msgspec.Struct, frozen=True):
    """A group's progress in one partition. End offsets are exclusive, and -1 means unknown."""

    topic: str
    """The topic's name."""
    partition: int
    """The partition number."""
    owner: str
    """The id of the member that owns the partition. Empty if there is no owner."""
    committed: int
    """The first offset that the group has not finished, or -1 if no start position has been chosen
    yet.
    """
    log_start: int
    """The offset at which the log starts. Earlier records have been deleted."""
    high_watermark: int
    """The end of the committed records, which is as far as consumers can read."""
    unsettled: int
    """The number of finished, retrying and dead-lettering ranges tracked above the committed
    offset.
    """
    retrying: int
    """The number of failed records that are waiting for a retry."""
    parking: int
    """The number of records that are being copied to the dead-letter topic."""
    parked: int
    """The total number of records that have been dead-lettered."""
    lost: int
    """The total number of records that retention deleted before the group finished them.

    While no member subscribes to the topic, this includes all offsets from `committed` to
    `log_start`.
    """
    metadata: str
    """The text that a client stored with its committed offset, if any."""
    trouble: str
    """Why the group cannot make progress in this partition. Empty if it can."""
    hint: str
    """What to do about `trouble`."""
    rejected: int = 0
    """The total number of rejected records that were dropped because dead letters are disabled."""
    rewound: int = 0
    """The total number of finished records that the log later lost.

    The group rewound to read the new records at those offsets.
    """
    held_back: int = 0
    """The offsets from `high_watermark` on that wait for a transaction. They count as lag."""
    suspects: int = 0
    """The number of unfinished records among which the group searches for a poison record."""
    gaps: Gaps = ()
    """The ranges of offsets that restores and forced promotions have left unused."""
    unfinished: int = -1
    """The broker's count for `lag`, or -1 if it has none."""
    is_lag_exact: bool = False
    """False if `lag` is only an upper bound, or unknown."""
    lag_seconds: float = -1
    """For how long the oldest unfinished record has been in the cluster, or -1 if unknown."""
    stalled_seconds: float = 0
    """For how long the committed offset has stood still with records after it.

    The time in which the partition waits for its turn or for a rate's permit does not count.
    """
    finished_ahead: int = 0
    """The number of finished offsets above the committed offset."""
    resets: int = 0
    """A number that changes with each reset, and can change with the coordinator."""

    @property
    def lag(self) -> int:
        """The number of records that the group has yet to finish, or -1 if unknown."""
        if self.high_watermark < 0:
            return -1
        if self.unfinished >= 0:
            return self.unfinished
        start = max(self.committed, self.log_start)
        end = self.high_watermark + self.held_back
        return count_records(self.gaps, start, end) if start <= end else end - start

    @classmethod
    def of(cls, row: GroupPartition) -> Self:
        """Convert from the wire message."""
        return cls(
            row.topic,
            row.partition,
            row.owner,
            row.committed,
            row.log_start,
            row.high_watermark,
            row.unsettled,
            row.retrying,
            row.parking,
            row.parked,
            row.lost,
            row.metadata,
            row.trouble,
            row.hint,
            row.rejected,
            row.rewound,
            row.held_back,
            row.suspects,
            row.gaps,
            row.unfinished,
            row.is_exact and row.high_watermark >= 0,
            row.waited_ms / 1000 if row.waited_ms >= 0 else -1,
            stalled_seconds=row.stalled_ms / 1000,
            finished_ahead=row.finished_ahead,
            resets=row.resets,
        )


class GroupInfo(msgspec.Struct, frozen=True):
    """The full description of a consumer group."""

    group_id: str
    """The group's id."""
    state: str
    """`empty`, `stable` or `reconciling`."""
    settings: dict[str, str | int]
    """The effective value of every setting.

    `dead_letter_topic` is empty if dead letters are disabled.
    """
    members: tuple[GroupMember, ...]
    """The group's current members."""
    partitions: tuple[GroupProgress, ...]
    """The group's progress in each partition."""
    coordinator: int
    """The coordinator's broker id."""
    health: str
    """`ok`, `waiting` or `stuck`."""
    why: str
    """The reason if `health` is not `ok`.

    In that state it names the partitions that a busy key holds up, and counts the records that wait
    for a retry.
    """
    hint: str
    """What to do about `why`."""
    share_auto_offset_reset: str = ""
    """Where Kafka's share consumers start: `earliest` or `latest`. Empty if it does not apply."""
    catch_up_seconds: float = -1
    """When the lag will be gone, at the rate of the last half minute.

    It is -1 if the lag is not shrinking, or if the group is waiting or stuck, as during a pause.
    """
    pause: GroupPause | None = None
    """Set while an operator has paused the group."""
    busy: str = ""
    """What a pause still waits for, such as a running call. Empty once the group is quiet."""

    @property
    def lag(self) -> int:
        """The sum of the lag of all partitions whose lag is known. Only a known lag is 0.

        If a part is unknown and the rest has no lag, this is -1. `health` is then not `ok`.
        """
        known = sum(max(0, row.lag) for row in self.partitions)
        is_unknown = self._is_unstarted or any(row.lag < 0 for row in self.partitions)
        return -1 if is_unknown and not known else known

    @property
    def lag_seconds(self) -> float:
        """The highest `lag_seconds` of the partitions, or -1 if that of any is unknown."""
        times = [row.lag_seconds for row in self.partitions if row.lag]
        return -1 if self._is_unstarted or -1 in times else max(times, default=0)

    @property
    def _is_unstarted(self) -> bool:
        """Whether nothing says which topics the group is behind in."""
        return not self.partitions and self.health != "ok"

    @property
    def unread_topics(self) -> tuple[str, ...]:
        """The topics in which the group has progress, although its members read only others."""
        read = {topic for member in self.members for topic in member.topics}
        # A redrive reads one dead-letter topic at a time, and needs its progress in all of them.
        if not read or self.group_id.endswith(REDRIVE_SUFFIX):
            return ()
        return tuple(sorted({row.topic for row in self.partitions} - read))

    @classmethod
    def of(cls, found: DescribeGroupResponse) -> Self:
        """Convert from the wire message."""
        settings = found.settings
        names = [name for name in settings.__struct_fields__ if name != "rate" or settings.rate]
        default_reset = "latest" if settings.group_mode == "shared" else ""
        return cls(
            found.group_id,
            found.state,
            {name: getattr(settings, name) for name in names},
            tuple(
                GroupMember(
                    row.member_id,
                    row.client_id,
                    tuple(row.topics),
                    tuple(
                        TopicPartition(owned.topic, number)
                        for owned in row.owned
                        for number in owned.partitions
                    ),
                    row.idle_ms,
                    row.is_paused,
                    row.release,
                    row.host,
                    row.pid,
                )
                for row in found.members
            ),
            tuple(GroupProgress.of(row) for row in found.partitions),
            found.coordinator,
            found.health,
            found.why,
            found.hint,
            share_auto_offset_reset="earliest" if found.share_from_start else default_reset,
            catch_up_seconds=found.catch_up_ms / 1000 if found.catch_up_ms >= 0 else -1,
            pause=GroupPause(*found.pause) if found.pause else None,
            busy=found.busy,
        )


class ResetMove(msgspec.Struct, frozen=True):
    """What a reset would do in one partition."""

    partition: int
    """The partition number."""
    committed: int
    """The committed offset now, or -1 if the group has none."""
    offset: int
    """The committed offset after the reset."""
    repeated: int
    """The number of finished records that the handler would get again."""
    skipped: int
    """The number of unfinished records that it would never get."""
    is_exact: bool
    """False if both numbers are only upper bounds."""


class ResetPreview(msgspec.Struct, frozen=True):
    """What a reset would do, if the group made no more progress before it."""

    partitions: tuple[ResetMove, ...]
    """The effect on each partition that would be reset."""
    outputs: dict[str, tuple[str, ...]]
    """The topics that repeats would reach through runs with `output`, each with its groups.

    The group's own output topics come first, and those of later stages follow.
    """
    busy: str = ""
    """Without `wait`, what a pause still waits for. The counts can then change."""

    @property
    def offsets(self) -> dict[int, int]:
        """The new offset of each partition. Pass this to `reset_group`."""
        return {one.partition: one.offset for one in self.partitions}

    @property
    def repeated(self) -> int:
        """The sum of `repeated` over all partitions."""
        return sum(one.repeated for one in self.partitions)

    @property
    def skipped(self) -> int:
        """The sum of `skipped` over all partitions."""
        return sum(one.skipped for one in self.partitions)

    @property
    def is_exact(self) -> bool:
        """False if the sums are only upper bounds."""
        return all(one.is_exact for one in self.partitions)


class DeadLetter(msgspec.Struct, frozen=True):
    """A record in a dead-letter topic, with the failure details that the broker added."""

    record: Record
    """The record as stored in the dead-letter topic. Its original headers come first."""
    topic: str
    """The source topic. `partition`, `offset` and `timestamp_ms` also describe the original."""
    partition: int
    """The partition of the original record."""
    offset: int
    """The offset of the original record."""
    timestamp_ms: int
    """The timestamp of the original record, as Unix time in milliseconds."""
    group_id: str
    """The group in which the record failed."""
    member_id: str
    """The last member to which the record was delivered."""
    attempts: int
    """The number of delivery attempts that were counted against the record."""
    reason: str
    """The reason for the last failure, such as the one passed to `nack` or `reject`."""
    parked_ms: int
    """When the record was dead-lettered, as Unix time in milliseconds."""
    redriven: bool = False
    """True if it has been redriven or discarded. It stays in the topic until it is purged."""

    @property
    def headers(self) -> tuple[tuple[str, bytes | None], ...]:
        """The headers of the original record."""
        own = self.record.headers
        return own[: len(own) - len(_HEADER_NAMES) - bool(self.traceback)]

    @property
    def traceback(self) -> str:
        """The traceback of the last failure, or an empty string if none was recorded."""
        header = dict(self.record.headers[-len(_HEADER_NAMES) - 1 : -len(_HEADER_NAMES)])
        return (header.get(DEAD_LETTER_PREFIX + "traceback") or b"").decode(errors="replace")

    @classmethod
    def of(cls, record: Record) -> Self | None:
        """Parse a record of a dead-letter topic. Return None if no broker wrote it."""
        if record.headers[-1:] == (WRAPPED_HEADER,) and (inner := unwrap(record.value or b"")):
            headers = (*inner.headers, *record.headers[:-1])
            record = msgspec.structs.replace(
                record, key=inner.key, value=inner.value, headers=headers
            )
        added = record.headers[-len(_HEADER_NAMES) :]
        if tuple(name for name, _ in added) != _HEADER_NAMES:
            return None
        texts = [(value or b"").decode(errors="replace") for _, value in added]
        try:
            return cls(
                record,
                texts[0],
                int(texts[1]),
                int(texts[2]),
                int(texts[3]),
                texts[4],
                texts[5],
                int(texts[6]),
                texts[7],
                int(texts[8]),
            )
        except ValueError:
            return None


class RedriveResult(msgspec.Struct, frozen=True):
    """The outcome of a redrive, for the dead letters that existed when it started."""

    redriven: int
    """The number sent back to the source topic (with `dry_run`, the number that would be)."""
    unmatched: int
    """The number skipped because `match` did not select them."""
    already: int
    """The number that had already been redriven or discarded."""
    strange: int
    """The number skipped because they are not dead letters of this topic and group."""
    stopped: str = ""
    """Why the redrive stopped early. Empty if it completed."""
    refused: int = 0
    """The number not sent back because the topic cannot accept them, or they are outdated."""
    why: str = ""
    """The reason and a hint for the first record counted in `refused`."""
    duplicates: int = 0
    """The further dead letters of the records in `redriven`, which are no longer pending either."""


class DeadLetterCounts(msgspec.Struct, frozen=True):
    """The dead letters of a topic and group at one moment."""

    total: int
    """The number that are stored."""
    pending: int
    """The number that have been neither redriven nor discarded."""
    ends: dict[str, int]
    """Where they end. Pass this to `purge_dead_letters` to delete these and no later ones."""


_HEADER_NAMES = tuple(
    DEAD_LETTER_PREFIX + name
    for name in (
        *("topic", "partition", "offset", "timestamp_ms", "group"),
        *("member", "attempts", "reason", "parked_ms"),
    )
)
"""The names of the headers that the broker appends to a dead letter, in order."""


_RESET_OF_ANY_GROUP = re.compile(r"ringlog group reset GROUP (\S+) --offset (\S+) --force")


def _reset(group_id: str, topic: str, offset: str) -> str:
    return shell_command("ringlog group reset", group_id, topic, offset=offset, force=True)


def for_group(hint: str, group_id: str) -> str:
    """Substitute the group id for the placeholder in a hint, such as a partition leader's.

    The leader does not know which group is fetching. The matched text arrives over the wire, so it
    must not be reworded.
    """
    for command in ("ringlog group resume", "ringlog group inspect"):
        hint = hint.replace(f"{command} GROUP", shell_command(command, group_id))
    return _RESET_OF_ANY_GROUP.sub(lambda found: _reset(group_id, found[1], found[2]), hint)


def behind_end(
    group_id: str, topic: str, partition: int, committed: int, end: int
) -> tuple[str, str]:
    """Return (reason, hint) for a partition that ends below a group's committed offset."""
    why = (
        f"{topic}-{partition} ends at offset {end}, below the committed offset {committed}: its "
        "log has lost records, or a Kafka client has committed beyond its end"
    )
    reset = _reset(group_id, topic, f"{partition}={end}")
    hint = (
        "after a loss, the group rewinds automatically once it has a member; if this message "
        f"persists, it is skipping new records: run {reset}, or use the offset of the first "
        "record produced after the loss"
    )
    return why, hint
