"""When a member in `shared` mode requests more leases."""

from ringlog.client.errors import Busy
from ringlog.client.group.coordinator_client import PAUSE_MS, Ask
from ringlog.client.group.leases import ACQUIRE_RECORDS, Leases
from ringlog.client.network.requests import Answer
from ringlog.client.protocol.chunking import PORTION_BYTES
from ringlog.client.protocol.groups import Acquired, AcquireRequest, AcquireResponse, Hanging
from tests.unit.client.group.group_world import ZERO, Client, joined
from tests.unit.client.group.scripted_coordinator import UUID


def asked_for(client: Client) -> Leases:
    """Return the acquire requests sent for an application that polls for many records."""
    leases = Leases(client.core.line, client.core.held, client.ranges.lost.append)
    leases.stock.list_size = 4 * ACQUIRE_RECORDS
    leases.stock.ask()
    return leases


def test_one_request_is_active_and_none_while_enough_is_leased() -> None:
    _, client = joined(0)
    leases = asked_for(client)
    asks: list[Ask] = []
    leases.turn(asks, {}, 0)
    assert asks == []
    leases.turn(asks, client.core.holdings, 0)
    leases.turn(asks, client.core.holdings, 0)
    (ask,) = asks
    assert isinstance(ask.body, AcquireRequest)
    assert ask.body.max_records == ACQUIRE_RECORDS
    rows = [Acquired("t", UUID, 0, 5, 5 + ACQUIRE_RECORDS, 2), Acquired("u", UUID, 7, 0, 1, 1)]
    ask.on_answer(Answer(AcquireResponse(rows)), 0)
    reading = client.core.holdings[ZERO].reading
    assert reading is not None
    assert [(one.start, one.attempt) for one in reading.wanted] == [(5, 2)]
    leases.turn(asks, client.core.holdings, 0)
    assert len(asks) == 1
    reading.wanted.clear()
    leases.turn(asks, client.core.holdings, 0)
    assert len(asks) == 2


def test_failure_backs_off_and_an_obsolete_response_is_ignored() -> None:
    _, client = joined(0)
    leases = asked_for(client)
    asks: list[Ask] = []
    leases.turn(asks, client.core.holdings, 0)
    asks.pop().on_answer(Answer(error=Busy("full")), 0)
    leases.turn(asks, client.core.holdings, PAUSE_MS - 1)
    assert asks == []
    leases.turn(asks, client.core.holdings, PAUSE_MS)
    leases.forget()
    asks.pop().on_answer(Answer(AcquireResponse([Acquired("t", UUID, 0, 5, 6, 1)])), PAUSE_MS)
    reading = client.core.holdings[ZERO].reading
    assert reading is not None
    assert not reading.wanted


def test_member_with_too_many_leases_to_list_must_ack_first() -> None:
    _, client = joined(0)
    leases = asked_for(client)
    asks: list[Ask] = []
    handed = client.core.holdings[ZERO].handed
    handed.acked = [2**40 + edge for edge in range(PORTION_BYTES // 4)]
    leases.turn(asks, client.core.holdings, 0)
    assert asks == []
    del handed.acked[100:]
    leases.turn(asks, client.core.holdings, 0)
    assert len(asks) == 1


def test_lease_for_another_topic_of_the_same_name_is_ignored() -> None:
    world, client = joined(0, group_mode="shared")
    client.attend()
    (ask,) = [one for one, _ in client.parked if isinstance(one.body, AcquireRequest)]
    ask.on_answer(Answer(AcquireResponse([Acquired("t", b"o" * 16, 0, 0, 5, 1)])), world.now_ms)
    assert client.core.holdings[ZERO].in_hand == []


def test_lease_of_deleted_records_is_still_listed_as_held() -> None:
    """Otherwise the coordinator would repeat the lease, and the gap would be reported twice."""
    world, client = joined(0, group_mode="shared")
    client.attend()
    (ask,) = [one for one, _ in client.parked if isinstance(one.body, AcquireRequest)]
    world.leader.append(0, 5)
    world.leader.start[0] = 5
    ask.on_answer(Answer(AcquireResponse([Acquired("t", UUID, 0, 0, 5, 1)])), world.now_ms)
    world.coordinator.refusal = Busy("it hears nothing")
    world.run(100)
    assert client.ranges.lost == [(ZERO, 0, 5)]
    assert client.core.holdings[ZERO].in_hand == [0, 5]


def test_member_with_hung_handlers_requests_nothing() -> None:
    _, client = joined(0)
    asks: list[Ask] = []
    client.member.hangs(Hanging("why", "hint", []))
    asked_for(client).turn(asks, client.core.holdings, 0)
    assert asks == []


def test_during_isolation_nothing_is_leased_until_the_application_waits() -> None:
    _, client = joined(0)
    leases, held = asked_for(client), client.core.held
    asks: list[Ask] = []
    held.is_asked = True
    leases.turn(asks, client.core.holdings, 0)
    held.is_asked = False  # it is still processing an isolation batch
    asks.pop().on_answer(Answer(AcquireResponse([], is_isolating=True)), 0)
    leases.turn(asks, client.core.holdings, 0)
    assert asks == []
    assert held.ask(), "the I/O thread must be woken"
    leases.turn(asks, client.core.holdings, 0)
    assert len(asks) == 1
