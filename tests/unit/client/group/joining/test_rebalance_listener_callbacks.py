"""A subscription's callbacks become active once the coordinator accepts it."""

from ringlog.client.group.joining.rebalance_listener import Callbacks, SubscriptionCallbacks
from ringlog.client.protocol.groups import Grant, GroupHeartbeatResponse, LedgerView
from tests.unit.client.group.group_world import Client, GroupWorld, joined
from tests.unit.client.group.test_subscribing import OTHER, refuse_other

FIRST, SECOND, THIRD = Callbacks(len), Callbacks(repr), Callbacks(sorted)


def subscribed() -> tuple[GroupWorld, Client, SubscriptionCallbacks]:
    world, client = joined(3)
    offers = SubscriptionCallbacks(client.member.is_accepted)
    offers.register(("t",), FIRST)
    return world, client, offers


def test_callbacks_of_a_refused_subscription_never_become_active() -> None:
    world, client, offers = subscribed()
    refuse_other(world.coordinator)
    offers.register(("t", OTHER), SECOND)
    client.member.join(["t", OTHER])
    assert offers.active() == FIRST
    world.run(100)
    assert (client.member.topics, offers.active()) == (("t",), FIRST)
    client.member.abandon("nobody polls", "poll")
    world.run(100)
    client.member.join(["t"])
    assert offers.active() == FIRST, "not after a rejoin either"


def test_accepted_callbacks_become_active_even_if_unused_before_the_next_subscribe() -> None:
    world, client, offers = subscribed()
    offers.register(("t", "u"), SECOND)
    client.join("t", "u")
    world.run(100)
    offers.register((OTHER,), THIRD)
    assert offers.active() == SECOND
    offers.register(("t", "u"), FIRST)
    assert offers.active() == FIRST, "the same topics cannot be refused"


def test_grant_that_overtakes_the_response_goes_to_the_new_callbacks() -> None:
    world, client, offers = subscribed()
    member = client.member
    (waiting,) = member._sent
    offers.register(("u",), SECOND)
    member.join(["u"])
    grant = Grant("u", b"u" * 16, 0, epoch=member.epoch + 1, ledger=LedgerView(0, 0, [], [], [], 0))
    answer = GroupHeartbeatResponse(
        member.epoch + 1, 1_000, member.group_settings, assignment=[grant]
    )
    member.on_response(waiting, answer, world.now_ms)
    assert offers.active() == SECOND
