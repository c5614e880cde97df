"""The admin API for topics, brokers, consumer groups and dead letters."""

from typing import TYPE_CHECKING

from ringlog._moved import forward_attributes

if TYPE_CHECKING:
    from ringlog.client.admin.sync import *  # noqa: F403  what __getattr__ forwards
else:
    __getattr__ = forward_attributes(__name__)
