"""Bandwidth estimation and the send window."""

from ringlog.client.network.connections.flow_control import (
    INITIAL_BYTES,
    MAX_IN_TRANSIT_BYTES,
    MIN_BYTES,
    BandwidthEstimator,
    SendWindow,
)

MIB = 1 << 20


def test_fetch_size_is_two_seconds_of_bandwidth() -> None:
    flow = BandwidthEstimator()
    flow.on_response(MIB, 0, 8_000, held_ms=500)
    assert flow.max_bytes == MIB // 4
    flow.on_response(0, 0, 30_000, held_ms=500)
    assert flow.max_bytes == MIN_BYTES
    flow.on_response(MIN_BYTES, 0, 0, held_ms=500)
    assert flow.max_bytes > 50 * MIB


def test_small_response_does_not_lower_the_estimate() -> None:
    flow = BandwidthEstimator()
    flow.on_response(100, 0, 1, held_ms=10_000)
    flow.on_response(0, 0, 10_001, held_ms=10_000)
    assert flow.max_bytes == INITIAL_BYTES


def test_timeout_grows_with_the_bytes_in_transit() -> None:
    flow = SendWindow()
    in_transit = [flow.send(size, 0) for size in (100, 3 * MIB, 100)]
    assert [one.timeouts for one in in_transit] == [1, 4, 4]
    flow.on_lost(in_transit[1], 0)
    assert flow.send(100, 0).timeouts == 1


def test_window_follows_the_bandwidth_down_and_up() -> None:
    flow, found = SendWindow(), []
    for begun_ms, took_ms in ((0, 1), (10_000, 8_000), (600_000, 1)):
        flow.on_response(flow.send(MIB, begun_ms), begun_ms + took_ms)
        found.append((flow.available_bytes, flow.request_bytes))
    fast = (MAX_IN_TRANSIT_BYTES, MIB)
    assert found == [fast, (MIB // 4, MIB // 16), fast]


def test_response_frees_the_window_of_earlier_requests_once() -> None:
    flow = SendWindow()
    first, second, third, _ = (flow.send(size, 0) for size in (1, 10, 100, 1_000))
    flow.on_response(third, 1_000)
    flow.on_response(first, 60_000)
    flow.on_lost(second, 60_000)
    assert flow.available_bytes == INITIAL_BYTES - 1_000


def test_request_sent_at_the_end_of_a_transfer_does_not_inflate_the_estimate() -> None:
    flow = SendWindow()
    flow.send(MIB, 0)
    flow.on_response(flow.send(0, 7_999), 8_000)
    assert flow.available_bytes == MIB // 4


def test_request_lost_after_a_long_time_shrinks_the_window() -> None:
    flow = SendWindow()
    flow.on_lost(flow.send(MIB, 0), 10)
    assert flow.available_bytes == INITIAL_BYTES
    flow.on_lost(flow.send(MIB, 10), 30_000)
    assert flow.available_bytes == MIN_BYTES


def test_estimate_allows_for_rtt_until_latency_drops() -> None:
    flow = BandwidthEstimator()
    flow.on_response(100, 0, 3_000)
    assert (flow.max_bytes, flow.needs_rtt_probe) == (MIN_BYTES, True)
    flow.on_rtt_sample(3_000, 6_000)
    flow.on_response(100, 6_000, 10_000)
    assert flow.max_bytes == INITIAL_BYTES * 5 // 2
    flow.on_response(MIB, 5_000, 15_000)
    assert (flow.max_bytes, flow.needs_rtt_probe) == (MIB // 2, False)
    flow.on_response(MIB, 6_000, 16_000)
    assert flow.needs_rtt_probe
    flow.on_rtt_sample(16_000, 16_000)
    flow.on_response(MIB, 16_000, 26_000)
    assert flow.max_bytes == MIB // 5


def test_broker_stall_is_not_mistaken_for_latency() -> None:
    flow = BandwidthEstimator()
    flow.on_rtt_sample(0, 60_000)
    flow.on_response(MIB, 60_000, 72_000)
    assert flow.max_bytes == MIB // 2


def test_high_latency_connection_is_slow_only_with_a_queue() -> None:
    flow, found = SendWindow(), []
    for size_bytes, begun_ms, ended_ms in ((1, 0, 3), (0, 3, 6), (MIB, 6, 9), (MIB, 9, 14)):
        flow.on_response(flow.send(size_bytes, begun_ms * 1_000), ended_ms * 1_000)
        found.append(flow.is_slow)
    assert found[1:] == [False, False, True]


def test_rtt_is_not_measured_behind_an_abandoned_request() -> None:
    flow = SendWindow()
    lost, receipt = flow.send(MIB, 0), flow.send(0, 0)
    flow.on_lost(lost, 5_000)
    found = [flow.needs_rtt_probe]
    flow.on_response(receipt, 8_000)
    assert [*found, flow.needs_rtt_probe] == [False, True]


def waits_after(*times_ms, size_bytes=100):
    """Return whether a second request waits for the first, after responses that took so long."""
    flow, now_ms = SendWindow(), 0
    for took_ms in times_ms:
        flow.on_response(flow.send(size_bytes, now_ms), now_ms + took_ms)
        now_ms += took_ms
    flow.send(size_bytes, now_ms)
    return flow.available_bytes == 0


def test_only_small_requests_wait_and_only_while_the_broker_has_a_queue():
    assert waits_after(1, 150)
    assert not waits_after(1, 150, size_bytes=20_000)
    assert not waits_after(1, 150, 2)
    assert not waits_after(300, 350)


def test_a_longer_route_becomes_the_baseline_but_a_long_queue_never_does():
    assert waits_after(200, 350)
    assert not waits_after(200, *[350] * 60)
    assert waits_after(1, *[500] * 600)


def test_an_overdue_request_shows_the_queue_before_its_response():
    flow = SendWindow()
    flow.on_response(flow.send(100, 0), 1)
    flow.send(100, 10)
    flow.send(100, 100)
    assert flow.available_bytes
    flow.send(100, 200)
    assert not flow.available_bytes
