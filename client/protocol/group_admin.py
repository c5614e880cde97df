"""Bodies with which consumer groups are looked at and changed from outside.

Owns their field order on the wire, as `client.protocol.groups` does for those of members. Must not
know frames, sockets, nor what a coordinator decides.
"""

from ringlog.client.protocol.groups import GroupSettings, PartitionSet
from ringlog.client.protocol.struct import Int64, Message


class ListGroupsRequest(Message):
    """Groups coordinated by the leader of one partition of `__groups`."""

    partition: Int64


class GroupRow(Message):
    """One group."""

    group_id: str
    state: str
    """`empty`, `stable`, `reconciling`."""
    group_mode: str
    members: Int64
    topics: list[str]


class ListGroupsResponse(Message):
    """Sorted by id."""

    groups: list[GroupRow]


class DescribeGroupRequest(Message):
    """All that is known about a group."""

    group_id: str


class MemberDescription(Message):
    """One member."""

    member_id: str
    client_id: str
    epoch: Int64
    topics: list[str]
    owned: list[PartitionSet]
    idle_ms: Int64
    """Since its last heartbeat."""


class GroupPartition(Message):
    """A partition's ledger. Offsets -1: not known."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    owner: str
    """Member id; empty: nobody (mode `shared`: everybody)."""
    committed: Int64
    leader_epoch: Int64
    metadata: str
    log_start: Int64
    high_watermark: Int64
    unsettled: Int64
    """Settled ranges and retries that wait behind the committed offset."""
    retrying: Int64
    """Records waiting for another attempt."""
    parking: Int64
    """Records on their way to the dead letters."""
    parked: Int64
    """Records that went there, ever."""
    lost: Int64
    """Records that retention took before they were settled, ever."""
    trouble: str
    hint: str
    rejected: Int64 = 0
    """Records that were rejected without dead letters, ever: they were dropped."""
    rewound: Int64 = 0
    """Settled records that their log has lost, ever: the group went back for their offsets."""


class DescribeGroupResponse(Message):
    """As the coordinator sees it, committed."""

    group_id: str
    state: str
    settings: GroupSettings
    members: list[MemberDescription]
    partitions: list[GroupPartition]
    coordinator: Int64
    """Broker id."""
    health: str
    why: str
    hint: str


class AlterGroupRequest(Message):
    """Change settings; the mode only while the group is empty."""

    group_id: str
    settings: GroupSettings


class ResetPartition(Message):
    """Where a partition goes on."""

    partition: Int64
    offset: Int64


class ResetGroupRequest(Message):
    """Move committed offsets of one topic, while the group is empty or with `force`."""

    group_id: str
    topic: str
    topic_uuid: bytes
    partitions: list[ResetPartition]
    force: bool


class DeleteGroupRequest(Message):
    """Forget a group without members, its offsets and ledgers. Topics stay."""

    group_id: str
