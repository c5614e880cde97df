"""The log of one partition: appends, reads, truncation, retention and recovery."""

from typing import TYPE_CHECKING

from ringlog._moved import forward_attributes

if TYPE_CHECKING:
    from ringlog.storage.log.partition_log import *  # noqa: F403  what __getattr__ forwards
else:
    __getattr__ = forward_attributes(__name__)
