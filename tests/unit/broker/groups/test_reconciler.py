"""Reconciliation of partition ownership with the target assignment."""

from collections.abc import Iterable

from ringlog.broker.groups.reconciler import RETARGET_MS, Reconciler
from ringlog.broker.groups.state.assignors import PartitionKey, TopicShape
from ringlog.broker.groups.state.commands import (
    SESSION_ENDED,
    MembershipCommand,
    PartitionsGranted,
    PartitionsReleased,
)
from ringlog.broker.groups.state.membership import Membership, by_topic
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.protocol.groups import Grant, Hanging, PartitionSet

ORDERS, USERS, NEW = b"o" * 16, b"u" * 16, b"n" * 16


class Group:
    """A membership and its reconciler, with a manual clock."""

    def __init__(self, *member_ids: str, settings: Settings | None = None) -> None:
        self.topics = {"orders": TopicShape(ORDERS, 4)}
        self.settings = settings or Settings()
        self.membership = Membership()
        self.reconciler = Reconciler(self.membership)
        self.now_ms = 0
        for member_id in member_ids:
            self.join(member_id)
        self.change()

    def apply(self, commands: Iterable[MembershipCommand]) -> None:
        for command in commands:
            self.membership.apply(command)

    def join(self, member_id: str, *topics: str) -> None:
        wanted = topics or ("orders",)
        self.apply(self.membership.join(member_id, "client", wanted, exclusive=False))

    def change(self, ms: int = RETARGET_MS) -> None:
        """Note a change, advance to the next target and apply the resulting commands."""
        self.now_ms += ms
        self.reconciler.note_change(self.now_ms)
        self.reconciler.on_deadline(self.topics, self.settings, self.now_ms)
        self.apply(self.reconciler.reconcile())

    def holds(self, member_id: str, *keys: PartitionKey) -> None:
        """Simulate a heartbeat that reports the member's partitions in its current epoch."""
        epoch = self.membership.members[member_id].epoch
        self.apply(self.membership.release_missing(member_id, epoch, keys))
        self.apply(self.reconciler.reconcile())
        self.reconciler.note_heartbeat(member_id, epoch, keys)

    def granted(self, member_id: str) -> list[PartitionKey]:
        grants = self.reconciler.assignment(member_id)
        assert grants is not None
        return [(grant.topic_uuid, grant.partition) for grant in grants]


def orders(*numbers: int) -> list[PartitionKey]:
    return [(ORDERS, number) for number in numbers]


def test_nothing_is_assigned_before_the_first_target() -> None:
    group = Group()
    group.join("a")
    reconciler = Reconciler(group.membership)
    assert reconciler.assignment("a") is None
    assert reconciler.reconcile() == []
    assert not reconciler.has_unsent_assignment("a")
    assert reconciler.next_deadline_ms() is None
    reconciler.on_deadline(group.topics, Settings(), 10**9)
    assert reconciler.assignment("a") is None


def test_first_target_is_immediate_and_the_next_is_delayed() -> None:
    group = Group("a")
    made_ms = group.now_ms
    group.reconciler.note_change(made_ms + 10)
    group.reconciler.note_change(made_ms + 20)
    assert group.reconciler.next_deadline_ms() == made_ms + RETARGET_MS
    group.join("b")
    group.reconciler.on_deadline(group.topics, group.settings, made_ms + RETARGET_MS - 1)
    assert group.granted("a") == orders(0, 1, 2, 3)
    group.reconciler.on_deadline(group.topics, group.settings, made_ms + RETARGET_MS)
    assert group.granted("a") == orders(0, 1)


def test_grants_to_a_member_are_one_command_with_its_next_epoch() -> None:
    group = Group()
    group.join("a")
    group.reconciler.note_change(group.now_ms)
    group.reconciler.on_deadline(group.topics, group.settings, group.now_ms + RETARGET_MS)
    assert group.reconciler.reconcile() == [PartitionsGranted("a", 2, by_topic(orders(0, 1, 2, 3)))]
    assert group.reconciler.reconcile() == group.reconciler.reconcile()


def test_partition_moves_only_after_it_is_released() -> None:
    group = Group("a")
    group.join("b")
    group.change()
    assert group.granted("a") == orders(0, 1)
    assert group.granted("b") == []
    assert group.reconciler.state == "reconciling"
    group.holds("a", *orders(0, 1, 2, 3))
    assert group.granted("b") == []
    group.holds("a", *orders(0, 1, 2))
    assert group.granted("b") == orders(3)
    group.holds("a", *orders(0, 1))
    assert group.granted("b") == orders(2, 3)
    assert group.reconciler.state == "stable"


def test_assignment_lists_each_grant_with_its_topic_and_epoch() -> None:
    group = Group("a")
    group.topics["orders"] = TopicShape(ORDERS, 5)
    group.change()
    grants = group.reconciler.assignment("a")
    assert grants == [
        *(Grant("orders", ORDERS, number, 2) for number in range(4)),
        Grant("orders", ORDERS, 4, 3),
    ]


def test_departed_member_is_replaced_at_the_next_target() -> None:
    group = Group("a", "b")
    group.apply(group.membership.leave("b", SESSION_ENDED))
    group.apply(group.reconciler.reconcile())
    assert group.granted("a") == orders(0, 2)
    group.change()
    assert group.granted("a") == orders(0, 1, 2, 3)


def test_nothing_is_granted_after_unsubscribing() -> None:
    group = Group("a")
    group.join("b", "orders")
    group.change()
    group.apply(group.membership.subscribe("b", ["users"]))
    group.holds("a", *orders(0, 1))
    assert group.granted("b") == []
    group.change()
    assert group.granted("a") == orders(0, 1, 2, 3)


def test_revocation_stands_when_the_intended_owner_dies() -> None:
    group = Group("a")
    group.settings = Settings(assignor="roundrobin")
    group.join("b")
    group.change()
    assert group.granted("a") == orders(0, 2)
    group.settings = Settings()
    group.apply(group.membership.leave("b", SESSION_ENDED))
    group.join("c")
    group.join("d")
    group.change()
    assert group.granted("a") == orders(0, 2)


def test_deleted_topic_is_released_immediately_and_a_recreated_one_is_granted() -> None:
    group = Group("a")
    group.topics["orders"] = TopicShape(NEW, 2)
    group.now_ms += RETARGET_MS
    group.reconciler.note_change(group.now_ms)
    group.reconciler.on_deadline(group.topics, group.settings, group.now_ms)
    assert group.granted("a") == []
    commands = group.reconciler.reconcile()
    assert commands == [
        PartitionsReleased("a", by_topic(orders(0, 1, 2, 3))),
        PartitionsGranted("a", 3, by_topic([(NEW, 0), (NEW, 1)])),
    ]
    group.apply(commands)
    assert group.granted("a") == [(NEW, 0), (NEW, 1)]
    assert group.reconciler.reconcile() == []
    assert group.reconciler.next_deadline_ms() is None


def test_member_is_overdue_after_the_revocation_timeout() -> None:
    settings = Settings(max_processing_ms=5_000, session_timeout_ms=1_000)
    group = Group("a", settings=settings)
    group.join("b")
    group.change()
    revoked_ms = group.now_ms
    group.change(1_000)
    assert group.reconciler.next_deadline_ms() == revoked_ms + 6_000
    assert group.reconciler.overdue(revoked_ms + 5_999) == []
    assert group.reconciler.overdue(revoked_ms + 6_000) == ["a"]
    group.holds("a", *orders(0, 1))
    assert group.reconciler.overdue(revoked_ms + 6_000) == []
    group.reconciler.on_deadline(group.topics, settings, revoked_ms + 6_000)
    assert group.reconciler.next_deadline_ms() is None


def test_later_revocation_has_its_own_deadline() -> None:
    settings = Settings(max_processing_ms=5_000, session_timeout_ms=1_000)
    group = Group("a", settings=settings)
    group.join("b")
    group.change()
    first_ms = group.now_ms
    group.holds("a", *orders(0, 1))
    group.join("c")
    group.join("d")
    group.change(4_000)
    assert len(group.granted("a")) == 1
    assert group.reconciler.overdue(first_ms + 6_000) == []
    assert group.reconciler.overdue(first_ms + 10_000) == ["a", "b"]


def test_overlapping_revocations_have_separate_deadlines() -> None:
    group = Group("a", settings=Settings(max_processing_ms=5_000, session_timeout_ms=1_000))
    group.join("b")
    group.change()
    first_ms = group.now_ms
    group.join("c")
    group.join("d")
    group.change(4_000)
    group.holds("a", *orders(0, 1))
    assert [group.reconciler.overdue(first_ms + ms) for ms in (6_000, 10_000)] == [[], ["a"]]


def test_assignment_change_is_reported_once() -> None:
    group = Group("a")
    assert group.reconciler.take_changed() == {"a"}
    assert group.reconciler.take_changed() == set()
    assert group.reconciler.has_unsent_assignment("a")
    group.reconciler.note_sent("a")
    assert not group.reconciler.has_unsent_assignment("a")
    group.join("b")
    group.change()
    assert group.reconciler.take_changed() == {"a"}
    assert group.reconciler.has_unsent_assignment("a")
    group.holds("a", *orders(0, 1))
    assert group.reconciler.take_changed() == {"b"}


def test_unaffected_member_is_not_notified() -> None:
    group = Group("a", "b")
    group.reconciler.note_sent("a")
    group.reconciler.take_changed()
    group.apply(group.membership.leave("b", SESSION_ENDED))
    group.join("c")
    group.change()
    assert group.reconciler.take_changed() == {"c"}
    assert not group.reconciler.has_unsent_assignment("a")


def test_assignment_is_resent_until_the_member_confirms_it() -> None:
    group = Group("a")
    reconciler = group.reconciler
    reconciler.note_sent("a")
    assert not reconciler.is_confirmed("a")
    reconciler.note_heartbeat("a", 1, orders(0, 1, 2, 3))
    assert not reconciler.is_confirmed("a"), "the epoch is outdated"
    reconciler.note_heartbeat("a", 2, orders(0, 1, 2))
    assert not reconciler.is_confirmed("a"), "a partition is missing"
    reconciler.note_heartbeat("a", 2, orders(0, 1, 2, 3))
    assert reconciler.is_confirmed("a")
    group.join("b")
    group.change()
    reconciler.note_heartbeat("a", 2, None)
    assert not reconciler.is_confirmed("a"), "two revocations are pending"


def test_current_epoch_confirms_an_assignment_without_revocations() -> None:
    group = Group("a")
    group.reconciler.note_heartbeat("a", 2, None)
    assert group.reconciler.is_confirmed("a")


def test_shared_mode_assigns_all_subscribed_partitions_without_ownership() -> None:
    group = Group("a", "b", settings=Settings(group_mode="shared"))
    group.topics["users"] = TopicShape(USERS, 1)
    group.join("c", "orders", "users")
    group.change()
    assert group.granted("a") == group.granted("b") == orders(0, 1, 2, 3)
    assert group.granted("c") == [*orders(0, 1, 2, 3), (USERS, 0)]
    assert group.membership.owners == {}
    assert group.reconciler.state == "stable"
    group.reconciler.take_changed()
    group.topics["users"] = TopicShape(USERS, 2)
    group.change()
    assert group.reconciler.take_changed() == {"c"}
    group.reconciler.note_heartbeat("a", 1, None)
    assert not group.reconciler.is_confirmed("a")
    group.reconciler.note_heartbeat("a", 1, orders(0, 1, 2, 3))
    assert group.reconciler.is_confirmed("a")


def test_group_state_is_empty_stable_or_reconciling() -> None:
    group = Group()
    assert group.reconciler.state == "empty"
    group.join("a")
    group.reconciler.note_change(group.now_ms)
    assert group.reconciler.state == "reconciling"
    group.change()
    assert group.reconciler.state == "stable"


def test_configured_assignor_is_used() -> None:
    group = Group("a")
    group.settings = Settings(assignor="roundrobin")
    group.join("b")
    group.change()
    assert group.granted("a") == orders(0, 2)


def test_new_coordinator_starts_from_current_ownership() -> None:
    group = Group("a", "b")
    before = group.granted("a")
    group.reconciler = Reconciler(group.membership)
    group.change()
    assert group.granted("a") == before
    assert group.reconciler.has_unsent_assignment("a")


def test_hung_member_keeps_only_the_partitions_it_is_processing() -> None:
    group = Group("a", "b")
    group.holds("a", *group.granted("a"))
    group.holds("b", *group.granted("b"))
    mine = group.granted("a")
    busy_with = PartitionSet("orders", ORDERS, [mine[1][1]])
    says = Hanging("it waits", "look", [busy_with])
    assert group.reconciler.note_hanging("a", says)
    assert not group.reconciler.note_hanging("a", says)
    group.change()
    assert group.granted("a") == [mine[1]]
    group.holds("a", mine[1])
    assert sorted([*group.granted("a"), *group.granted("b")]) == orders(0, 1, 2, 3)
    assert group.reconciler.note_hanging("a", None)
    group.change()
    group.holds("b", *group.granted("b"))
    assert len(group.granted("a")) == 2


def test_nothing_moves_when_all_members_hang() -> None:
    group = Group("a", "b")
    before = group.granted("a"), group.granted("b")
    for member_id in "ab":
        assert group.reconciler.note_hanging(member_id, Hanging("it waits", "look", []))
    group.change()
    assert (group.granted("a"), group.granted("b")) == before


def test_large_group_waits_longer_between_targets() -> None:
    group = Group(*map(str, range(1_000)))
    group.topics = {"orders": TopicShape(ORDERS, 1_000)}
    group.change(1_000)
    group.reconciler.note_change(group.now_ms)
    assert group.reconciler.next_deadline_ms() == group.now_ms + 400
