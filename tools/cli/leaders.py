"""Look up the end offsets of partitions, waiting for leader elections in progress."""

import time

from ringlog.client import Admin
from ringlog.client.errors import RinglogError, reworded
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.tools.cli.waiting import LOOK_EVERY_S

ELECTION_S = 10.0
"""Seconds to wait for a partition to get a leader before its error is reported."""


def topic_with_leaders(admin: Admin, name: str) -> TopicInfo:
    """Describe a topic, retrying for up to `ELECTION_S` while a partition has a retriable error."""
    topic = admin.describe_topic(name)
    until_s = time.monotonic() + ELECTION_S  # start now: the first request may have been this slow
    while time.monotonic() < until_s and any(
        row.error is not None and row.error.retriable for row in topic.partitions
    ):
        time.sleep(LOOK_EVERY_S)
        topic = admin.describe_topic(name)
    return topic


def why_no_end(topic: str, row: PartitionInfo) -> RinglogError | None:
    """Return the error that makes a partition's end offset unknown, or None if it is known."""
    if row.error is None:
        return None
    return reworded(row.error, about=f"cannot get the end offset of {topic}-{row.partition}")
