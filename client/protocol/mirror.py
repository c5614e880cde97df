"""Wire messages for mirroring topics to a second site. The field order is the wire format.

A *site* is a cluster or a standalone broker. Two sites form a *pair*, in which one is the primary
and the other the standby. `Site` and `Lineage` are also stored as JSON in internal topic settings,
so their field names are a stored format.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Literal

import msgspec

from ringlog.client.errors import ErrorInfo
from ringlog.client.protocol.group_admin import NewOutputs, WirePause
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.protocol.struct import Int64, Message

SITE_TOPIC = "__mirror"
"""The internal topic whose settings hold the `Site`. It has no records."""
SITE_SETTING = "ringlog.mirror.site"
LINEAGE_SETTING = "ringlog.mirror.lineage"
"""The internal setting that marks a topic as mirrored, on both sites."""
DELETIONS_SETTING = "ringlog.mirror.deletions"
"""The setting of `SITE_TOPIC` with the marks of what users have deleted, oldest first."""
MIRROR_SETTINGS = (SITE_SETTING, LINEAGE_SETTING, DELETIONS_SETTING)

IMPORT_SOURCE = "import.source"
"""The topic setting that names the source of a running import, and keeps producers out."""
RESTORE_ORIGIN = "backup "
"""The start of `import.source` in a topic that is being restored. No group reads such a topic."""
IMPORT_FINISHED = "import.finished"
"""The source of the last import, and the sum of the end offsets that it left."""
IMPORTING = 0
"""The site epoch or version of a request that comes from an import, and not from a mirror."""

DIFFERS = "the standby may differ from its primary: "
"""The start of each cluster warning about a difference between the sites."""
MAX_REPORTED = 20
"""The most differences that a report spells out."""

FAILOVER_MS = 15_000
UNKNOWN = -1
MAX_APPEND_BATCHES = 4_000
"""The most batches that one request appends, which limits how long it occupies the reactor.

Those in a run count less: see `storage.records.runs.size_within`.
"""

MAX_SETTLED = 2_000
"""The most numbers in `GroupProgress.settled`, which are 1,000 ranges."""

Role = Literal["primary", "standby", "switching"]


class Site(msgspec.Struct, frozen=True):
    """A site's part in its pair. Encoded as a map."""

    pair: str
    """The cluster id of the pair's first primary."""
    role: Role
    """A `primary` accepts producers, a `standby` accepts the mirror, and `switching` neither."""
    epoch: Int64 = 1
    """Increases with each promotion. The primary with the highest epoch is the current one."""
    version: Int64 = 0
    """Increases by one with each change of this record."""
    peer: str = ""
    """The cluster id of the other site. Empty on a primary that has no standby."""
    peer_servers: str = ""
    topics: str = ".*"
    """The regular expression that selects the topics to mirror."""
    arbiter: str = ""
    """The connection string of the ZooKeeper ensemble that decides on automatic failover."""
    failover_ms: Int64 = FAILOVER_MS
    needs_lease: bool = False
    """On a primary: a broker acknowledges writes only while it holds a lease from the arbiter."""
    may_take_over: bool = False
    """On a standby: the primary needs leases, so an automatic failover is safe."""
    copies_deletions: bool = False
    """Whether the primary records deletions and the mirror repeats them."""
    copies_access: bool = False
    """Whether the mirror copies users, ACLs and quotas."""
    mirror_users: tuple[str, ...] = ()
    """The users that mirrors connect as. They are neither copied nor compared."""
    is_access_separate: bool = False
    """Whether an operator has turned `copies_access` off. Otherwise nobody has chosen that."""

    @property
    def lease_ms(self) -> int:
        """The duration of a lease. The rest of `failover_ms` is the safety margin."""
        return self.failover_ms * 2 // 3


class SiteRole(msgspec.Struct, frozen=True, array_like=True):
    """The fields of `Site` that tell a client which site to use."""

    pair: str
    epoch: Int64
    role: str


class Promotion(msgspec.Struct, frozen=True, array_like=True):
    """The end offset of each partition of a topic at the time when its site was promoted."""

    epoch: Int64
    ends: tuple[Int64, ...]
    site: str = ""
    """The promoted site's cluster id. It tells two promotions to the same epoch apart."""
    is_drained: bool = False
    """Whether the former primary was stopped, and had no record beyond `ends`."""
    gap: Int64 = 0
    """The number of offsets that were left unused after each of `ends`."""
    without_gap: tuple[Int64, ...] = ()
    """The partitions that could not be given the gap."""
    time_ms: Int64 = 0
    """When the gap was left, as Unix time. 0 if that is unknown, as before release 0.14.0."""

    def end_of(self, partition: int) -> int:
        """Return a partition's end offset, or 0 if it had not been copied."""
        return self.ends[partition] if partition < len(self.ends) else 0


class CopyState(msgspec.Struct, frozen=True):
    """What is known about the tombstones in one site's copy of a compacted topic."""

    topic_uuid: str
    """The UUID of the copy, in hex. The state says nothing about any other copy."""
    clean: tuple[Int64, ...] = ()
    """For each partition, how far the source was compacted while the copy was still empty."""
    is_stale: bool = False
    """Whether the source has removed tombstones that the copy may have needed."""
    has_diverged: bool = False
    """Whether the copy had records that the source lost. Compaction can hide that later."""


class Lineage(msgspec.Struct, frozen=True):
    """What identifies the copies of a topic on both sites. Encoded as a map."""

    origin: str
    """The UUID of the original topic, in hex. Each copy has a UUID of its own."""
    since_epoch: Int64 = 1
    """The epoch in which the topic was first mirrored."""
    promotions: tuple[Promotion, ...] = ()
    """Two copies agree up to the offsets of any promotion that only one of them has seen."""
    state: Literal["mirrored", "deleted", "saved"] = "mirrored"
    """`deleted` if the primary no longer has the topic. `saved` for the records of a failback."""
    copy: CopyState | None = None
    """Belongs to one site, and is not copied. In a saved topic, it names the saved copy."""


def deletion_mark(*identity: str) -> str:
    """Return the mark that records the deletion of a topic, a user or an ACL.

    The identity is `topic` and the origin, `user` and the name, or `acl` and the rule's fields.
    """
    return blake2b("\n".join(identity).encode(), digest_size=8).hexdigest()


def lineage_of(config: dict[str, str]) -> Lineage | None:
    """Return the lineage in a topic's settings, or None if the topic is not mirrored."""
    text = config.get(LINEAGE_SETTING)
    return None if text is None else msgspec.json.decode(text, type=Lineage)


def as_setting(value: Site | Lineage) -> str:
    """Return the stored form of a site or a lineage."""
    return msgspec.json.encode(value).decode()


class DescribeSiteRequest(Message):
    """Get one broker's view of its site, and the state of the mirrored partitions that it leads."""

    with_topics: bool = False
    marks: tuple[str, ...] = ()
    """Deletion marks to look up."""


class SiteTopic(Message):
    """An online topic. `config` has only the settings that were set, including internal ones."""

    name: str
    topic_uuid: bytes
    partitions: Int64
    replication_factor: Int64
    config: dict[str, str]


class SitePartition(Message):
    """A mirrored partition, as its leader sees it."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    leader_epoch: Int64
    high_watermark: Int64
    """The last stable offset, up to which the partition can be copied."""
    log_end: Int64
    log_start: Int64
    lost_below: Int64
    """With `storage=memory`, the offset at which the log began again after a restart. Else 0."""
    lag_records: Int64
    """The records behind the source's last reported end, or -1 if no mirror has reported."""
    lag_ms: Int64
    """The time since the copy last had everything that the source had, or -1 if unknown."""
    clean: Int64 = 0
    """The offset below which compaction has left at most one record for each key."""
    horizon: Int64 = 0
    """The offset below which compaction may have removed tombstones."""
    held_back: Int64 = 0
    """The offsets from `high_watermark` on that wait for an unfinished transaction."""
    has_transactions: bool = False
    """Whether a transaction has ever written to the partition on this site."""


class DescribeSiteResponse(Message):
    """`site` is None if the cluster has never been part of a pair."""

    cluster_id: str
    site: Site | None
    has_lease: bool
    lease_age_ms: Int64
    """The time since this broker could renew its lease or began to try, or -1 if no arbiter."""
    partitions: list[SitePartition]
    topics: list[SiteTopic]
    supported_level: Int64 = 2
    """The highest feature level that this broker supports."""
    deleted: tuple[str, ...] = ()
    """Those of the requested marks that this site has recorded."""
    has_arbiter_password: bool = False
    max_topic_batch_bytes: Int64 = 0
    """The highest `max.message.bytes` that this broker allows, or 0 if it takes no imports."""


class AlterSiteRequest(Message):
    """Replace the site record, if `site.version` is the next version. Sent to the controller."""

    site: Site
    timeout_ms: Int64


class MirrorTopicRequest(Message):
    """Create, alter or grow a mirrored topic. Sent to the controller.

    An empty `topic_uuid` creates the topic. Otherwise the request applies `config` if it is not
    empty, and adds partitions if it is.
    """

    site_version: Int64
    name: str
    topic_uuid: bytes
    partitions: Int64
    replication_factor: Int64
    config: dict[str, str | None]
    timeout_ms: Int64
    lineage_length: Int64 = 0
    """If not 0, change nothing, and only check that a lineage of this length could be stored."""


class LocalSource(Message):
    """A topic of the same site and origin, whose batches below `end` the broker reads by itself."""

    topic: str
    topic_uuid: bytes
    end: Int64


class MirrorPartition(Message):
    """Batches to append with the offsets that they have. `frame` is -1 if there are none."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    origin: str
    """As in `Lineage`. The request is refused for any other topic."""
    expected_offset: Int64
    """The log end that the mirror expects. If it is another, nothing is appended."""
    next_offset: Int64
    """Where the source's records resume, if retention has deleted those at `expected_offset`."""
    source_end: Int64
    """The source's high watermark, or -1."""
    frame: Int64
    local: LocalSource | None = None
    """Takes the place of `frame`."""
    frame_count: Int64 = 1
    """The number of frames, from `frame` on, into which the batches are cut. Needs level 3."""
    deleted_ms: Int64 = -1
    """The newest timestamp that the source has deleted below `next_offset`, or -1."""


def cut_into_frames(batches: bytes | bytearray | memoryview, limit_bytes: int) -> list[memoryview]:
    """Cut batches into frames, since a topic may allow larger batches than a frame can hold."""
    view = memoryview(batches)
    return [view[at : at + limit_bytes] for at in range(0, len(view), limit_bytes)]


class MirrorAppendRequest(Message):
    """Append copied batches on a standby whose epoch is `site_epoch`.

    With epoch 0, append to one partition of a topic whose `import.source` is the row's `origin`.
    The partition's error then fails the request.
    """

    site_epoch: Int64
    partitions: list[MirrorPartition]
    leaves_gaps: bool = False
    """For a site that is being promoted: leave the offsets up to each `next_offset` unused."""


class MirrorResult(Message):
    """The committed log end from which the mirror must continue, or -1 with an error."""

    end: Int64
    error: ErrorInfo | None = None


class MirrorAppendResponse(Message):
    """One result per requested partition, in order."""

    results: list[MirrorResult]


class GroupNotes(Message):
    """What a group stores besides its settings and its progress. The fields are `GroupRow`'s."""

    pause: WirePause | None
    outputs: tuple[str, ...]
    new_outputs: tuple[NewOutputs, ...]


class GroupProgress(Message):
    """A group's progress in one mirrored partition. Every record below `offset` is finished.

    A group without such progress has one row with an empty `topic`, for its settings.
    """

    group_id: str
    settings: GroupSettings
    topic: str
    topic_uuid: bytes
    partition: Int64
    offset: Int64
    metadata: str
    settled: list[Int64]
    """The first 1,000 flat finished ranges above `offset`."""
    share_from_start: bool | None = None
    """As in `AlterGroupRequest`."""
    later_settled: list[Int64] | None = None
    """In an export or a checkpoint, the other ranges. None in a checkpoint from below level 9.

    They have their own field because a row with all ranges may be too large for one request.
    """
    window: tuple[Int64, Int64] | None = None
    """In an import, makes this one of several rows for its partition, which may come in any order.

    `settled` then replaces only the ranges between these offsets.
    """
    notes: GroupNotes | None = None
    """Set in the group's first row for each topic. Releases before 0.14.0 leave it out."""
    overridden_rate: str | None = None
    """The members' rate that an operator has replaced. Releases before 1.0.0 leave it out."""

    @property
    def may_be_cut(self) -> bool:
        """Whether it is from a checkpoint that may have only the first of its ranges."""
        return self.later_settled is None and len(self.settled) >= MAX_SETTLED


class ExportGroupsRequest(Message):
    """Get the progress of the groups of one `__groups` partition. Sent to its leader."""

    partition: Int64
    group_ids: list[str] | None = None
    """The groups to export, or None for all."""
    all_topics: bool = False
    """Include the topics that are not mirrored."""


class ExportGroupsResponse(Message):
    """The committed progress in all mirrored topics."""

    rows: list[GroupProgress]
    imported: dict[str, bool] | None = None
    """The groups that a mirror has imported, and whether each reads only mirrored topics."""
    deleted: dict[str, bool] | None = None
    """Those of `group_ids` that were deleted or had offsets deleted, and if each was imported."""
    transactional: dict[str, bool] | None = None
    """The exported groups that transactions have used, and whether one is unfinished there."""


class ImportGroupsRequest(Message):
    """Replace the progress of groups of one `__groups` partition. Refused on a primary.

    With site version 0, store one group's progress in topics that are being imported, on any site.
    """

    site_version: Int64
    partition: Int64
    rows: list[GroupProgress]
    pruned: dict[str, list[tuple[str, Int64]]] | None = None
    """Groups whose offsets in mirrored topics are deleted, except in the listed partitions.

    A group that is left with nothing is deleted.
    """
    only_checks: bool = False
    """With site version 0, store nothing."""


class ExportAccessRequest(Message):
    """Get the users and ACLs with their password verifiers, on a site that copies them."""


class ExportAccessResponse(Message):
    """`state` is the users and ACLs as JSON, in the form in which the registry stores them."""

    state: bytes


class ImportAccessRequest(Message):
    """Replace a standby's users and ACLs, if `state` has their version. Sent to the controller."""

    site_version: Int64
    state: bytes
    timeout_ms: Int64


class ReportDifferencesRequest(Message):
    """Tell a broker of the standby what the mirror cannot make equal. It is kept in memory."""

    site_version: Int64
    count: Int64
    differences: list[str]
    """The first of them, in words."""


def is_being_restored(config: Mapping[str, str]) -> bool:
    """Return True for the settings of a topic whose restore has begun, and not ended."""
    return config.get(IMPORT_SOURCE, "").startswith(RESTORE_ORIGIN)
