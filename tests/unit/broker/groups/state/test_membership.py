"""Membership validation and the effects of membership commands."""

import pytest

from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import (
    LEFT,
    MemberJoined,
    MemberLeft,
    MembershipCommand,
    MemberSubscribed,
    Partitions,
    PartitionsGranted,
    PartitionsReleased,
)
from ringlog.broker.groups.state.membership import Membership, by_topic, keys_of, reported
from ringlog.client.errors import FencedMember, GroupTaken, UnknownMember
from ringlog.client.protocol.groups import PartitionSet

ORDERS, USERS = b"o" * 16, b"u" * 16


def grant(member_id: str, epoch: int, *keys: PartitionKey) -> PartitionsGranted:
    return PartitionsGranted(member_id, epoch, by_topic(keys))


def group(*commands: MembershipCommand) -> Membership:
    membership = Membership()
    for command in commands:
        membership.apply(command)
    return membership


def two() -> Membership:
    """`a` owns orders-0 since epoch 2 and orders-1 since epoch 3. `b` owns users-0."""
    return group(
        MemberJoined("a", "client a", ("orders",)),
        MemberJoined("b", "client b", ("users",)),
        grant("a", 2, (ORDERS, 0)),
        grant("b", 2, (USERS, 0)),
        grant("a", 3, (ORDERS, 1)),
    )


def test_member_joins_with_epoch_one_and_sorted_topics() -> None:
    membership = Membership()
    (command,) = membership.join("a", "client", ["users", "orders", "users"], exclusive=False)
    assert command == MemberJoined("a", "client", ("orders", "users"))
    membership.apply(command)
    assert membership.members["a"].epoch == 1
    assert "a" in membership
    assert len(membership) == 1


def test_repeated_join_only_updates_the_subscription() -> None:
    membership = two()
    assert membership.join("a", "client a", ["orders"], exclusive=True) == []
    assert membership.join("a", "client a", ["users"], exclusive=False) == [
        MemberSubscribed("a", ("users",))
    ]


def test_exclusive_group_rejects_a_second_member_and_names_the_first() -> None:
    membership = group(MemberJoined("a", "client a", ("orders",)))
    with pytest.raises(GroupTaken, match=r"already has member a \(client 'client a'\)"):
        membership.join("b", "client b", ["orders"], exclusive=True)
    membership.apply(MemberLeft("a", LEFT))
    assert membership.join("b", "client b", ["orders"], exclusive=True)


def test_unknown_member_or_future_epoch_is_rejected() -> None:
    membership = two()
    assert membership.check("a", 3) is membership.members["a"]
    assert membership.check("a", 1).epoch == 3
    for epoch in (0, 4):
        with pytest.raises(FencedMember, match=f"sent epoch {epoch}, but its current epoch is 3"):
            membership.check("a", epoch)
    with pytest.raises(UnknownMember):
        membership.check("c", 1)


def test_owner_check_needs_the_epoch_of_the_grant_or_later() -> None:
    membership = two()
    for epoch, number in ((2, 0), (3, 0), (3, 1)):
        membership.check_owner("a", epoch, (ORDERS, number), name="")
    for member_id, epoch, key, why in (
        ("a", 2, (ORDERS, 1), "p-1 was granted to member a again in epoch 3.* has epoch 2"),
        ("b", 2, (ORDERS, 0), r"member b \(epoch 2\) does not own p-1; its owner is member a"),
        ("a", 3, (USERS, 0), r"member a \(epoch 3\) does not own p-1; its owner is member b"),
    ):
        with pytest.raises(FencedMember, match=why):
            membership.check_owner(member_id, epoch, key, name="p-1")


def test_unlisted_partition_is_released_if_the_member_knew_of_the_grant() -> None:
    membership = two()
    assert membership.release_missing("a", 3, {(ORDERS, 0), (ORDERS, 1)}) == []
    assert membership.release_missing("a", 3, {(ORDERS, 1), (USERS, 0)}) == [
        PartitionsReleased("a", (Partitions(ORDERS, (0,)),))
    ]
    assert membership.release_missing("a", 2, {(ORDERS, 0)}) == []
    assert membership.release_missing("a", 2, set()) == [
        PartitionsReleased("a", (Partitions(ORDERS, (0,)),))
    ]


def test_released_partitions_are_free_until_granted_again() -> None:
    membership = two()
    membership.apply(PartitionsReleased("a", by_topic([(ORDERS, 0)])))
    assert (ORDERS, 0) not in membership.owners
    assert set(membership.free) == {(ORDERS, 0)}
    membership.apply(grant("b", 3, (ORDERS, 0)))
    assert membership.owners[ORDERS, 0] == "b"
    assert set(membership.free) == set()


def test_leaving_frees_all_owned_partitions() -> None:
    membership = two()
    assert membership.leave("a", LEFT) == [MemberLeft("a", LEFT)]
    membership.apply(MemberLeft("a", LEFT))
    assert membership.owners == {(USERS, 0): "b"}
    assert set(membership.free) == {(ORDERS, 0), (ORDERS, 1)}
    assert membership.leave("a", LEFT) == []


def test_subscription_change_does_not_release_partitions() -> None:
    membership = two()
    assert membership.subscribe("a", ["orders"]) == []
    for command in membership.subscribe("a", ["users"]):
        membership.apply(command)
    assert membership.members["a"].topics == ("users",)
    assert membership.owners[ORDERS, 0] == "a"


@pytest.mark.parametrize(
    "command",
    [
        grant("b", 3, (ORDERS, 0)),
        grant("a", 3, (ORDERS, 2)),
        PartitionsReleased("b", by_topic([(ORDERS, 0)])),
        MemberJoined("a", "client", ()),
    ],
    ids=["owned", "epoch that does not grow", "not its own", "in already"],
)
def test_inconsistent_commands_are_rejected(command: MembershipCommand) -> None:
    with pytest.raises((AssertionError, KeyError)):
        two().apply(command)


def test_snapshot_rebuilds_the_membership_with_grant_epochs() -> None:
    membership = two()
    membership.apply(PartitionsReleased("a", by_topic([(ORDERS, 1)])))
    copy = group(*membership.snapshot())
    assert copy.members == membership.members
    assert copy.owners == membership.owners
    assert copy.members["a"].epoch == 3
    assert list(copy.snapshot()) == list(membership.snapshot())
    copy.apply(grant("a", 4, (ORDERS, 1)))
    assert (ORDERS, 1) not in membership.members["a"].owned


def test_each_member_has_its_own_set_of_owned_partitions() -> None:
    membership = group(MemberJoined("a", "", ()), MemberJoined("b", "", ()))
    membership.apply(grant("a", 2, (ORDERS, 0)))
    assert membership.members["b"].owned == {}


def test_partitions_are_grouped_by_topic_and_sorted() -> None:
    keys = [(USERS, 1), (ORDERS, 10), (ORDERS, 9)]
    assert by_topic(keys) == (Partitions(ORDERS, (9, 10)), Partitions(USERS, (1,)))
    assert keys_of(by_topic(keys)) == sorted(keys)
    listed = [PartitionSet("orders", ORDERS, [10, 9]), PartitionSet("users", USERS, [1])]
    assert reported(listed) == set(keys)
