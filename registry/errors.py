"""Errors raised by registry operations.

All of them derive from `RegistryError`. The broker maps each one to a wire error code.
"""

from typing import Final

REPLACING: Final = 'follow "Replacing the registry" in docs/reference/cluster.md'
"""A hint gives no command that deletes a registry, because other brokers may be using it."""


class RegistryError(Exception):
    """Base class of registry errors. `hint` suggests the next step or a command to run."""

    def __init__(self, text: str, *, hint: str = "") -> None:
        super().__init__(text)
        self.hint = hint


class TopicExists(RegistryError):
    """The topic name is taken. Names that differ only in case or in "." and "_" collide."""


class TopicBeingDeleted(RegistryError):
    """A topic created by an earlier attempt of this request is still being deleted; retry."""


class TopicMissing(RegistryError):
    """The topic does not exist or is being deleted."""


class TopicReplaced(RegistryError):
    """The topic was deleted and recreated, so its UUID differs from the requested one."""


class BadTopicName(RegistryError):
    """The topic name does not match [A-Za-z0-9._-]{1,249}, or is "." or ".."."""


class BadPartitionCount(RegistryError):
    """The partition count is below one, or does not extend the topic's current partitions."""


class TopicTooLarge(RegistryError):
    """A topic's partitions and settings exceed what a registry stores for one topic."""


class BadReplicationFactor(RegistryError):
    """The replication factor is below one, or there are too few brokers to satisfy it."""


class PlanRefused(RegistryError):
    """The reassignment plan is impossible with the current brokers, or would move nothing."""


class PlanStale(RegistryError):
    """A replica assignment has changed since the reassignment plan was created."""


class PlanMissing(RegistryError):
    """No reassignment plan has this id. Only the newest 16 plans are kept."""


class NeedsCluster(RegistryError):
    """The operation requires a cluster, but this broker is standalone."""


class NotController(RegistryError):
    """This broker is not the controller. Nothing was changed."""


class RegistryUnreachable(RegistryError):
    """The registry is unreachable. Nothing was changed."""


class ChangeUnknown(RegistryError):
    """A change was sent but no response arrived, so it may or may not have been applied."""


class RegistryLost(RegistryError):
    """The registry was wiped or restored from a backup, so the broker no longer follows it."""


class RegistryRefused(RegistryError):
    """The registry cannot be used or changed as requested.

    For example, it belongs to another cluster, the broker id is taken, or a znode is
    world-writable.
    """


class FeatureRefused(RegistryRefused):
    """A broker of the cluster runs a release that does not support the feature."""


class UserExists(RegistryError):
    """A different user already has this name."""


class UserMissing(RegistryError):
    """The user does not exist."""


class RuleMissing(RegistryError):
    """The ACL rule to remove does not exist."""


class BadAccessChange(RegistryError):
    """A user name, a key or an ACL rule is invalid, or there would be too many of them."""


class BadTiering(RegistryError):
    """The settings conflict with tiered storage."""
