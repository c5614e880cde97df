"""The protocol between a broker and whatever remembers topics and brokers.

Owns the contract only. `standalone` implements it with a file, `zookeeper` with a service.

Invariants:
    G1  `view` and `membership` never wait, may be called from any thread, and give an immutable
        value. A handler takes it once, so that it does not see half of a change.
    G2  A change method waits (call it on a worker). It returns after the change is durable and
        visible in `view`; before that nobody sees it.
    G3  A refused change changes nothing. Only `ChangeUnknown` leaves open whether it was made.
    G4  After each change of either value every subscriber is called, on any thread, perhaps
        fewer times than there were changes.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import msgspec

from ringlog.registry.model import Assignment, BrokerInfo, RegistryState, TopicInfo
from ringlog.registry.plan import Plan

NOBODY = -1


class Membership(msgspec.Struct, frozen=True):
    """Who is there, as far as the registry tells. While it is away: as it was last."""

    brokers: tuple[BrokerInfo, ...]
    """Registered brokers, by id; this one too once it is registered."""
    controller_id: int = NOBODY
    controller_epoch: int = NOBODY
    connected: bool = True
    """Whether the registry answers, and is the one this broker belongs to."""
    is_lost: bool = False
    """Not connected because it was wiped, put back, or is another cluster's (RegistryLost)."""
    trouble: str = ""
    """Why administration is not possible here, a sentence; empty: it is."""
    hint: str = ""
    since_ms: int = 0
    """Wall clock since when `connected` and `trouble` are so."""


class Registry(Protocol):
    """Topics and brokers. Every change method raises RegistryError or StorageError.

    Only a refusal (RegistryError) leaves the broker going; a StorageError means that the state
    could not be kept and is fatal. An empty `topic_uuid` means "whatever has this name now".
    In a cluster only the controller changes topics: elsewhere NotController is raised.
    """

    def view(self) -> RegistryState:
        """The state as of the last durable change."""

    def membership(self) -> Membership:
        """Brokers, controller, and whether the registry answers."""

    def look_at_brokers(self) -> None:
        """Ask who is registered now: `membership` tells it when this returns. Waits.

        Raises:
            RegistryError: it cannot be asked.
        """

    def subscribe(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` after each change (G4). It must not wait."""

    def create_topic(self, topic: TopicInfo) -> TopicInfo:
        """Add a topic in state `creating`. A repeated request id gives the topic made first."""

    def set_online(self, name: str, topic_uuid: bytes) -> TopicInfo:
        """All partitions, added ones too, are durable on all replicas."""

    def alter_topic(
        self, name: str, topic_uuid: bytes, changes: Mapping[str, str | None]
    ) -> TopicInfo:
        """Set settings, or with None take them back. Values were checked by the caller."""

    def add_partitions(
        self, name: str, topic_uuid: bytes, added: Sequence[Assignment], *, first: int
    ) -> TopicInfo:
        """Append partitions from number `first` on, `creating` until `set_online`.

        Refused (BadPartitionCount) when the topic does not end there: it has grown since.
        """

    def reassign(
        self, name: str, topic_uuid: bytes, rows: Mapping[int, tuple[Assignment, Assignment]]
    ) -> TopicInfo:
        """Replace assignments, given as (as it was, as it is to be); what has changed stays."""

    def mark_deleting(self, name: str, topic_uuid: bytes) -> TopicInfo:
        """Take a topic out of use. Its name is free after `remove_topic`."""

    def remove_topic(self, name: str, topic_uuid: bytes, pending: Sequence[int] = ()) -> None:
        """Forget a topic whose directories are gone, but for those of the `pending` brokers."""

    def confirm_deleted(self, topic_uuid: bytes, brokers: Sequence[int]) -> None:
        """Note that `brokers` hold nothing of a removed topic any more."""

    def store_plan(self, plan: Plan) -> None:
        """Keep a plan. Raises NeedsCluster."""

    def update_plan(self, plan: Plan) -> None:
        """Keep another state of a plan. Raises NeedsCluster, PlanRefused where it is not kept."""

    def plans(self) -> Sequence[Plan]:
        """Plans kept, the newest first. Raises NeedsCluster."""

    def republish(self) -> None:
        """Write what this broker knows into a registry that was wiped or put back.

        Raises:
            RegistryRefused: the registry knows more than this broker, or is another cluster's.
        """

    def failure(self) -> Exception | None:
        """What ended the registry for good, fatal to the broker; None while it is well."""

    def close(self) -> None:
        """Leave: others see at once that this broker is gone. Idempotent."""
