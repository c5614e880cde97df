"""The functions of a subscription are in force once the coordinator has taken it."""

from ringlog.client.group.rebalance_listener import Callbacks, Offers
from ringlog.client.protocol.groups import Grant, GroupHeartbeatResponse, LedgerView
from tests.unit.client.group.group_world import Client, GroupWorld, joined
from tests.unit.client.group.test_subscribing import OTHER, refuse_other

FIRST, SECOND, THIRD = Callbacks(len), Callbacks(repr), Callbacks(sorted)


def subscribed() -> tuple[GroupWorld, Client, Offers]:
    world, client = joined(3)
    offers = Offers(client.member.is_taken)
    offers.offer(("t",), FIRST)
    return world, client, offers


def test_those_of_a_refused_subscription_never_are() -> None:
    world, client, offers = subscribed()
    refuse_other(world.coordinator)
    offers.offer(("t", OTHER), SECOND)
    client.member.join(["t", OTHER])
    assert offers.in_force() == FIRST
    world.run(100)
    assert (client.member.topics, offers.in_force()) == (("t",), FIRST)
    client.member.desert("nobody polls", "poll")
    world.run(100)
    client.member.join(["t"])
    assert offers.in_force() == FIRST, "nor when it comes in anew"


def test_those_of_one_that_is_taken_are_though_nobody_asked_before_the_next() -> None:
    world, client, offers = subscribed()
    offers.offer(("t", "u"), SECOND)
    client.join("t", "u")
    world.run(100)
    offers.offer((OTHER,), THIRD)
    assert offers.in_force() == SECOND
    offers.offer(("t", "u"), FIRST)
    assert offers.in_force() == FIRST, "the same topics cannot be refused"


def test_a_grant_that_overtakes_the_answer_is_told_to_the_new_ones() -> None:
    world, client, offers = subscribed()
    member = client.member
    (waiting,) = member._sent
    offers.offer(("u",), SECOND)
    member.join(["u"])
    grant = Grant("u", b"u" * 16, 0, epoch=member.epoch + 1, ledger=LedgerView(0, 0, [], [], [], 0))
    answer = GroupHeartbeatResponse(member.epoch + 1, 1_000, member.in_force, assignment=[grant])
    member.on_answer(waiting, answer, world.now_ms)
    assert offers.in_force() == SECOND
