"""The ZooKeeper backend of the registry."""

from typing import TYPE_CHECKING

from ringlog._moved import forward_attributes

if TYPE_CHECKING:
    from ringlog.registry.zookeeper.connection import *  # noqa: F403  what __getattr__ forwards
else:
    __getattr__ = forward_attributes(__name__)
