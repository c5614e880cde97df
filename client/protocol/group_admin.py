"""Wire messages for consumer group administration. The field order is the wire format."""

from ringlog.client.protocol.groups import GroupSettings, PartitionSet
from ringlog.client.protocol.struct import Int64, Message

WirePause = tuple[Int64, str, str]
"""When an operator paused a group, in Unix milliseconds, who it was, and why."""

NewOutputs = tuple[str, str, tuple[Int64, ...]]
"""A topic, its id, and where each of its partitions ended when an earlier stage was rewound.

The id is `QueueIdentity.id`, which also identifies the topic's mirrored and restored copies.
"""

PAUSE, RESUME, AWAIT_QUIET = "pause", "resume", "await-quiet"


class ListGroupsRequest(Message):
    """List the groups of one `__groups` partition. Sent to its leader."""

    partition: Int64


class GroupRow(Message):
    """The summary of a group."""

    group_id: str
    state: str
    """`empty`, `stable` or `reconciling`."""
    group_mode: str
    members: Int64
    topics: list[str]
    is_idle: bool = False
    """Whether it has had no members for `group_offsets_retention_ms`."""
    protocol: str = ""
    """That of its present or last members, if known: `native`, `classic`, `consumer` or `share`."""
    pause: WirePause | None = None
    outputs: tuple[str, ...] = ()
    """The topics to which its members have written their handlers' results."""
    new_outputs: tuple[NewOutputs, ...] = ()
    """Where the outputs of its last rewind begin, also in the topics of later stages."""


class ListGroupsResponse(Message):
    """The groups, sorted by id."""

    groups: list[GroupRow]
    hidden_topics: tuple[str, ...] = ()
    """The topics that the user may see, and that are read by a group which the user may not see."""


class DescribeGroupRequest(Message):
    """Describe a group's settings, members and progress."""

    group_id: str
    with_lag: bool = False
    """Ask the leaders how many records the unfinished offsets hold."""


class MemberDescription(Message):
    """A member of a group."""

    member_id: str
    client_id: str
    epoch: Int64
    topics: list[str]
    owned: list[PartitionSet]
    idle_ms: Int64
    """Time since the last heartbeat."""
    is_paused: bool = False
    """Whether it waits because all its calls fail."""
    release: str = ""
    """As in its last heartbeat."""
    host: str = ""
    pid: Int64 = 0


class GroupPartition(Message):
    """A group's progress in one partition. Unknown offsets are -1."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    owner: str
    """The owner's member id. Empty if unowned or in `shared` mode."""
    committed: Int64
    leader_epoch: Int64
    metadata: str
    log_start: Int64
    high_watermark: Int64
    unsettled: Int64
    """Number of ranges tracked above the committed offset."""
    retrying: Int64
    """Records waiting for a retry."""
    parking: Int64
    """Records being dead-lettered."""
    parked: Int64
    """Total records dead-lettered."""
    lost: Int64
    """Total records deleted by retention before they were finished."""
    trouble: str
    hint: str
    rejected: Int64 = 0
    """Total rejected records dropped because dead letters are disabled."""
    rewound: Int64 = 0
    """Total finished records that the log lost, making the group rewind."""
    held_back: Int64 = 0
    """The offsets from `high_watermark` on that wait for an unfinished transaction."""
    suspects: Int64 = 0
    """Unfinished records among which the group searches for a poison record."""
    gaps: tuple[tuple[Int64, Int64], ...] = ()
    """The ranges of offsets that restores and forced promotions have left unused."""
    unfinished: Int64 = -1
    """The records that the group has yet to finish, if `with_lag` was set."""
    is_exact: bool = False
    """False if `unfinished` is only an upper bound."""
    waited_ms: Int64 = -1
    """The time since the oldest of those records arrived."""
    stalled_ms: Int64 = 0
    """For how long the committed offset has stood still, although it could have moved."""
    finished_ahead: Int64 = 0
    """The number of finished offsets above the committed offset."""
    resets: Int64 = 0
    """Changes whenever the committed offset is set, instead of passing finished records."""


class DescribeGroupResponse(Message):
    """The group's committed state."""

    group_id: str
    state: str
    settings: GroupSettings
    members: list[MemberDescription]
    partitions: list[GroupPartition]
    coordinator: Int64
    """The coordinator's broker id."""
    health: str
    why: str
    hint: str
    share_from_start: bool = False
    """As in `AlterGroupRequest`."""
    catch_up_ms: Int64 = -1
    """With `with_lag`, when the lag will be gone at its present rate. -1 if it is not shrinking."""
    pause: WirePause | None = None
    busy: str = ""
    """As in `PauseGroupResponse`."""


class AlterGroupRequest(Message):
    """Change a group's settings. Changing the mode requires an empty group."""

    group_id: str
    settings: GroupSettings
    create: bool = False
    """Create the group if it does not exist."""
    share_from_start: bool | None = None
    """Whether Kafka's share consumers start at the earliest offset. None leaves it unchanged."""
    is_from_member: bool | None = None
    """Whether a starting member asks. It leaves an operator's rate, unless its own has changed.

    None comes from a client that does not say. Its rate applies, and overrides none for later.
    """


class ResetPartition(Message):
    """The new committed offset of a partition."""

    partition: Int64
    offset: Int64


class ResetGroupRequest(Message):
    """Set a topic's committed offsets. Requires an empty or a paused group, or `force`."""

    group_id: str
    topic: str
    topic_uuid: bytes
    partitions: list[ResetPartition]
    force: bool
    new_outputs: tuple[NewOutputs, ...] = ()
    """For a rewind, where the repeated outputs will begin."""


class PauseGroupRequest(Message):
    """Pause or resume a group, or wait briefly for a paused group to become quiet. Idempotent."""

    group_id: str
    action: str
    """`pause`, `resume` or `await-quiet`."""
    reason: str = ""
    user: str = ""
    """Who asks. A broker that requires keys takes the authenticated user instead."""


class PauseGroupResponse(Message):
    """The group's committed state."""

    pause: WirePause | None
    busy: str
    """What keeps the group from being quiet. Empty if nothing does."""
    limit_ms: Int64
    """How long the group's settings allow that to last."""


class DeleteGroupRequest(Message):
    """Delete an empty group and its progress. No topics are deleted."""

    group_id: str


class ForgetTopicRequest(Message):
    """Delete a group's progress in a topic that none of its members reads."""

    group_id: str
    topic: str


class RedriveRequest(Message):
    """Append unchanged copies of dead letters to their topic, for their group only. Any broker."""

    topic: str
    partition: Int64
    dead_letter_topic: str
    dead_letter_uuid: bytes
    offsets: list[Int64]
    """Up to 2,048 offsets in the dead-letter topic. The copies form one batch."""
    generation: str
    """A request with the same offsets and generation is a retry."""
