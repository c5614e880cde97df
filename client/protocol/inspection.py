"""Wire messages by which an operator sees a group's running calls and failed records."""

from ringlog.client.protocol.struct import Int64, Message

MAX_INSPECTED = 1_000
"""The most records in one inspection."""

RUNNING, WAITING, RETRYING = "running", "waiting", "retrying"


class ReportedRecord(Message):
    """A record that a member is processing, or that has failed in it."""

    topic: str
    partition: Int64
    offset: Int64
    age_ms: Int64
    """The time since the call began, or since the record's first failure."""
    attempt: Int64 = 0
    records: Int64 = 1
    """The number of records in the call, of which this is the first."""


class MemberReport(Message):
    """A member's answer to an inspection, which it sends with a heartbeat."""

    inspection: Int64
    """As in the heartbeat response that asked for it."""
    calls: Int64
    """The number of running calls."""
    running: list[ReportedRecord]
    """The oldest of them."""
    failed: list[ReportedRecord]
    """The records that have been failing for longest. The coordinator knows all else about them."""


class InspectGroupRequest(Message):
    """List a group's running calls and failed records. Waits up to `wait_ms` for the members."""

    group_id: str
    limit: Int64
    wait_ms: Int64


class InspectedRecord(Message):
    """A record that is in a call, or that is to be tried again."""

    topic: str
    topic_uuid: bytes
    partition: Int64
    offset: Int64
    state: str
    """`running`, `waiting` (its last failure used no attempt) or `retrying`."""
    member_id: str
    age_ms: Int64
    """As in `ReportedRecord`, or -1 if no member knows."""
    attempt: Int64
    error: str
    next_try_ms: Int64
    """The time until the next try, or -1 while the record is in a call."""
    records: Int64 = 1


class InspectedMember(Message):
    """A member of the group."""

    member_id: str
    client_id: str
    host: str
    pid: Int64
    no_answer: str
    """Why its calls are missing. Empty if it has answered."""


class InspectGroupResponse(Message):
    """The oldest records, and the totals."""

    records: list[InspectedRecord]
    members: list[InspectedMember]
    running: Int64
    waiting: Int64
    retrying: Int64
