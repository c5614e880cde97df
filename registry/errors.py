"""What a change of the registry can be refused for.

    RegistryError
    ├── TopicExists        the name, or one that collides with it, is taken
    ├── TopicGoing         what the same request made before is being deleted
    ├── TopicMissing       no topic of that name
    ├── TopicReplaced      the topic was deleted and made again under the same name
    ├── BadTopicName       a name outside the alphabet or length of topic names
    ├── BadPartitionCount  a count that does not grow the topic
    ├── BadReplicationFactor  fewer than one replica, or more than brokers
    ├── PlanRefused        a plan that cannot be made, or would move nothing
    ├── PlanStale          what a plan starts from has changed since
    ├── PlanMissing        no plan of that id is kept
    ├── NeedsCluster       asked of a broker that stands alone
    ├── NotController      this broker does not administer the cluster (any more)
    ├── RegistryAway       the registry cannot be reached; nothing was changed
    ├── ChangeUnknown      a change was sent and no answer came: it may have been made
    ├── RegistryLost       the registry holds less, or older, than this broker knows
    └── RegistryRefused    a registry, id or directory that is not this broker's

Owns names and texts. Must not know wire codes: `broker.network.dispatch` maps each leaf to one.
"""


class RegistryError(Exception):
    """Base of all refusals. `hint` is the next step, a sentence or a command."""

    def __init__(self, text: str, *, hint: str = "") -> None:
        super().__init__(text)
        self.hint = hint


class TopicExists(RegistryError):
    """The name is taken, or differs from a taken one only in case or in "." against "_"."""


class TopicGoing(RegistryError):
    """An earlier attempt of this very request was taken back, and is not gone yet: ask again."""


class TopicMissing(RegistryError):
    """No topic of that name, or it is being deleted."""


class TopicReplaced(RegistryError):
    """The topic UUID asked for is not the one the name has now."""


class BadTopicName(RegistryError):
    """A name outside [A-Za-z0-9._-]{1,249}, or "." or ".."."""


class BadPartitionCount(RegistryError):
    """Partitions can be added, never taken away."""


class BadReplicationFactor(RegistryError):
    """Each replica needs a broker of its own."""


class PlanRefused(RegistryError):
    """The brokers or what they hold do not allow the plan, or it would move nothing."""


class PlanStale(RegistryError):
    """An assignment that the plan starts from is no longer the stored one (PN1)."""


class PlanMissing(RegistryError):
    """No plan of that id is kept: the newest 16 are."""


class NeedsCluster(RegistryError):
    """Only a cluster has this; a broker that stands alone does not."""


class NotController(RegistryError):
    """Another broker administers the cluster; nothing was changed."""


class RegistryAway(RegistryError):
    """The registry cannot be reached. Nothing was changed."""


class ChangeUnknown(RegistryError):
    """A change was sent and no answer came. It may have been made."""


class RegistryLost(RegistryError):
    """The registry was wiped or put back: it holds less than this broker knows. Nothing follows it.

    Source: KIP-516 tells re-created topics apart the same way, by UUID.
    """


class RegistryRefused(RegistryError):
    """The registry is another cluster's, the broker id another broker's, or an ACL is open."""
