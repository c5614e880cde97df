"""The producer: batching, partitioning and delivery."""

from typing import TYPE_CHECKING

from ringlog._moved import forward_attributes

if TYPE_CHECKING:
    from ringlog.client.producer.sync import *  # noqa: F403  what __getattr__ forwards
else:
    __getattr__ = forward_attributes(__name__)
