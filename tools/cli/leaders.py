"""Where partitions end, for commands that cannot go on without: an election is waited for.

Owns how long. Must not know what is done with the ends.

Invariants:
    WFL1 What passes by itself is no error before it has been seen for `ELECTION_S`.
"""

import time

from ringlog.client import Admin
from ringlog.client.errors import RinglogError, reworded
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.tools.cli.waiting import LOOK_EVERY_S

ELECTION_S = 10.0
"""How long a partition may be without a leader before it is an error of its own."""


def topic_with_leaders(admin: Admin, name: str) -> TopicInfo:
    """As `describe_topic`, once no row has an error that is retriable, or the time is up."""
    topic = admin.describe_topic(name)
    until_s = time.monotonic() + ELECTION_S  # from here: a frozen leader makes one look that long
    while time.monotonic() < until_s and any(
        row.error is not None and row.error.retriable for row in topic.partitions
    ):
        time.sleep(LOOK_EVERY_S)
        topic = admin.describe_topic(name)
    return topic


def why_no_end(topic: str, row: PartitionInfo) -> RinglogError | None:
    """The error of a row, naming its partition; None: it has its numbers."""
    if row.error is None:
        return None
    return reworded(row.error, about=f"the end of {topic}-{row.partition} is not known")
