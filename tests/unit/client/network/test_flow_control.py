"""What a link is asked to carry."""

from ringlog.client.network.flow_control import (
    FIRST_BYTES,
    LEAST_BYTES,
    MOST_ON_ITS_WAY_BYTES,
    Gauge,
    Outflow,
)

MIB = 1 << 20


def test_a_fetch_is_as_large_as_its_link_brings_in_two_seconds() -> None:
    flow = Gauge()
    flow.on_answer(MIB, 0, 8_000, held_ms=500)
    assert flow.most_bytes == MIB // 4
    flow.on_answer(0, 0, 30_000, held_ms=500)
    assert flow.most_bytes == LEAST_BYTES
    flow.on_answer(LEAST_BYTES, 0, 0, held_ms=500)
    assert flow.most_bytes > 50 * MIB


def test_a_topic_that_has_little_says_nothing_against_the_link() -> None:
    flow = Gauge()
    flow.on_answer(100, 0, 1, held_ms=10_000)
    flow.on_answer(0, 0, 10_001, held_ms=10_000)
    assert flow.most_bytes == FIRST_BYTES


def test_a_request_gets_time_for_what_goes_before_it() -> None:
    flow = Outflow()
    passages = [flow.send(size, 0) for size in (100, 3 * MIB, 100)]
    assert [one.timeouts for one in passages] == [1, 4, 4]
    flow.on_lost(passages[1], 0)
    assert flow.send(100, 0).timeouts == 1


def test_room_follows_a_link_from_fast_to_slow_and_back() -> None:
    flow, found = Outflow(), []
    for begun_ms, took_ms in ((0, 1), (10_000, 8_000), (600_000, 1)):
        flow.on_heard(flow.send(MIB, begun_ms), begun_ms + took_ms)
        found.append((flow.room_bytes, flow.request_bytes))
    fast = (MOST_ON_ITS_WAY_BYTES, MIB)
    assert found == [fast, (MIB // 4, MIB // 16), fast]


def test_an_answer_gives_back_the_room_of_all_before_it_once() -> None:
    flow = Outflow()
    first, second, third, _ = (flow.send(size, 0) for size in (1, 10, 100, 1_000))
    flow.on_heard(third, 1_000)
    flow.on_heard(first, 60_000)
    flow.on_lost(second, 60_000)
    assert flow.room_bytes == FIRST_BYTES - 1_000


def test_what_left_just_before_the_link_was_through_does_not_make_it_look_fast() -> None:
    flow = Outflow()
    flow.send(MIB, 0)
    flow.on_heard(flow.send(0, 7_999), 8_000)
    assert flow.room_bytes == MIB // 4


def test_a_request_that_got_nowhere_in_a_long_time_leaves_little_room() -> None:
    flow = Outflow()
    flow.on_lost(flow.send(MIB, 0), 10)
    assert flow.room_bytes == FIRST_BYTES
    flow.on_lost(flow.send(MIB, 10), 30_000)
    assert flow.room_bytes == LEAST_BYTES


def test_a_far_link_is_asked_for_its_round_trip_more_until_it_is_near_again() -> None:
    flow = Gauge()
    flow.on_answer(100, 0, 3_000)
    assert (flow.most_bytes, flow.wants_trip) == (LEAST_BYTES, True)
    flow.on_trip(3_000, 6_000)
    flow.on_answer(100, 6_000, 10_000)
    assert flow.most_bytes == FIRST_BYTES * 5 // 2
    flow.on_answer(MIB, 5_000, 15_000)
    assert (flow.most_bytes, flow.wants_trip) == (MIB // 2, False)
    flow.on_answer(MIB, 6_000, 16_000)
    assert flow.wants_trip
    flow.on_trip(16_000, 16_000)
    flow.on_answer(MIB, 16_000, 26_000)
    assert flow.most_bytes == MIB // 5


def test_a_broker_that_stood_still_does_not_pass_for_that_far() -> None:
    flow = Gauge()
    flow.on_trip(0, 60_000)
    flow.on_answer(MIB, 60_000, 72_000)
    assert flow.most_bytes == MIB // 2


def test_a_far_link_is_not_called_slow_until_there_is_a_queue() -> None:
    flow, found = Outflow(), []
    for size_bytes, begun_ms, ended_ms in ((1, 0, 3), (0, 3, 6), (MIB, 6, 9), (MIB, 9, 14)):
        flow.on_heard(flow.send(size_bytes, begun_ms * 1_000), ended_ms * 1_000)
        found.append(flow.is_slow)
    assert found[1:] == [False, False, True]


def test_no_round_trip_is_measured_behind_what_was_given_up() -> None:
    flow = Outflow()
    lost, receipt = flow.send(MIB, 0), flow.send(0, 0)
    flow.on_lost(lost, 5_000)
    found = [flow.wants_trip]
    flow.on_heard(receipt, 8_000)
    assert [*found, flow.wants_trip] == [False, True]
