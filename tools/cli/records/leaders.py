"""Look up the end offsets of partitions, waiting for leader elections in progress."""

import time

from ringlog.client import Admin
from ringlog.client.errors import RinglogError, reworded
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.tools.cli.waiting import POLL_INTERVAL_S

ELECTION_WAIT_S = 10.0
"""Seconds to wait for a partition to get a leader before its error is reported."""


def topic_with_leaders(admin: Admin, name: str) -> TopicInfo:
    """Describe a topic. Retry for up to `ELECTION_WAIT_S` on retriable partition errors."""
    topic = admin.describe_topic(name)
    until_s = (
        time.monotonic() + ELECTION_WAIT_S
    )  # start now: the first request may have been this slow
    while time.monotonic() < until_s and any(
        row.error is not None and row.error.retriable for row in topic.partitions
    ):
        time.sleep(POLL_INTERVAL_S)
        topic = admin.describe_topic(name)
    return topic


def end_offset_error(topic: str, row: PartitionInfo) -> RinglogError | None:
    """Return the error that makes a partition's end offset unknown, or None if it is known."""
    if row.error is None:
        return None
    return reworded(row.error, about=f"cannot get the end offset of {topic}-{row.partition}")
