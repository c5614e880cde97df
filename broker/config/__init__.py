"""Broker and topic settings."""

from typing import TYPE_CHECKING

from ringlog._moved import forward_attributes

if TYPE_CHECKING:
    from ringlog.broker.config.broker import *  # noqa: F403  what __getattr__ forwards
else:
    __getattr__ = forward_attributes(__name__)
