"""What a link is asked to carry."""

from ringlog.client.flow import FIRST_FETCH_BYTES, LEAST_FETCH_BYTES, Inflow, Outflow

MIB = 1 << 20


def test_a_fetch_is_as_large_as_its_link_brings_in_two_seconds() -> None:
    flow = Inflow()
    flow.on_answer(MIB, 8_000, held_ms=500)
    assert flow.most_bytes == MIB // 4
    flow.on_answer(0, 30_000, held_ms=500)
    assert flow.most_bytes == LEAST_FETCH_BYTES
    flow.on_answer(LEAST_FETCH_BYTES, 0, held_ms=500)
    assert flow.most_bytes > 50 * MIB


def test_a_topic_that_has_little_says_nothing_against_the_link() -> None:
    flow = Inflow()
    flow.on_answer(100, 1, held_ms=10_000)
    flow.on_answer(0, 10_001, held_ms=10_000)
    assert flow.most_bytes == FIRST_FETCH_BYTES


def test_a_request_gets_time_for_what_goes_before_it() -> None:
    flow = Outflow(MIB)
    assert [flow.send(size) for size in (100, 3 * MIB, 100)] == [1, 4, 4]
    flow.on_ended(3 * MIB, is_heard=False)
    assert flow.send(100) == 1


def test_answers_are_wanted_until_one_comes() -> None:
    flow, wanted = Outflow(MIB), []
    for is_heard in (False, False, False, True):
        flow.send(MIB)
        flow.on_ended(MIB, is_heard=is_heard)
        wanted.append(flow.wants_answer)
    assert wanted == [False, True, True, False]
