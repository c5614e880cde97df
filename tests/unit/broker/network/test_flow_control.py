"""Tests for the limits on requests and buffered responses, their order, and drop counters."""

from collections.abc import Sequence

import pytest

from ringlog.broker.config.broker import MIB, BrokerConfig
from ringlog.broker.network.flow_control import (
    REPLY_OVERHEAD_BYTES,
    PeerBlocked,
    PeerGone,
    Sessions,
    Transit,
)
from ringlog.client.errors import Busy, InvalidRequest
from ringlog.storage.types import Buffer

A, B = b"peer-a", b"peer-b"


class FakeTransit:
    """A response in transit whose completion the test controls."""

    def __init__(self) -> None:
        self.finished = False

    @property
    def done(self) -> bool:
        return self.finished


class Network:
    """A fake network that accepts responses, except for the peers in `blocked` and `gone`."""

    def __init__(self) -> None:
        self.sent: list[tuple[bytes, list[bytes]]] = []
        self.blocked: set[bytes] = set()
        self.gone: set[bytes] = set()
        self.capacity: int | None = None
        """The number of further responses that the network accepts, if it is limited."""
        self.tracked = False
        self.transits: list[FakeTransit] = []

    def transmit(self, peer: bytes, frames: Sequence[Buffer]) -> Transit | None:
        if peer in self.gone:
            raise PeerGone
        if peer in self.blocked or self.capacity == 0:
            raise PeerBlocked
        if self.capacity is not None:
            self.capacity -= 1
        self.sent.append((peer, [bytes(frame) for frame in frames]))
        if not self.tracked:
            return None
        self.transits.append(FakeTransit())
        return self.transits[-1]


def make(**settings: int) -> tuple[Sessions, Network]:
    network = Network()
    config = BrokerConfig(
        max_message_bytes=MIB, max_session_bytes=MIB, max_request_bytes=2 * MIB,
        max_session_outbound_bytes=MIB, max_outbound_bytes=2 * MIB,
    )  # fmt: skip
    for name, value in settings.items():
        object.__setattr__(config, name, value)  # bypass validation to allow very low limits
    return Sessions(config, network.transmit), network


def make_exact(outbound_bytes: int) -> tuple[Sessions, Network]:
    """Create sessions that buffer nothing beyond the per-session limit."""
    return make(max_session_outbound_bytes=outbound_bytes, max_message_bytes=0)


def test_responses_sent_since_the_last_sweep_do_not_block_the_next_request() -> None:
    sessions, network = make()
    network.tracked = True
    sessions.send(A, [bytes(MIB)])
    assert isinstance(sessions.admit(A, 1), Busy)
    network.transits[0].finished = True
    assert sessions.admit(A, 1) is None


def test_requests_of_one_session_are_capped_by_number() -> None:
    sessions, _ = make(max_session_requests=2)
    assert sessions.admit(A, 10) is None
    assert sessions.admit(A, 10) is None
    refusal = sessions.admit(A, 10)
    assert isinstance(refusal, Busy)
    assert "max_session_requests" in refusal.hint
    assert sessions.admit(B, 10) is None
    sessions.finish(A, 10)
    assert sessions.admit(A, 10) is None


def test_requests_of_one_session_are_capped_by_bytes() -> None:
    sessions, _ = make(max_session_bytes=100)
    assert sessions.admit(A, 60) is None
    assert isinstance(sessions.admit(A, 41), Busy)
    assert sessions.admit(A, 40) is None
    assert isinstance(sessions.admit(B, 101), InvalidRequest)


def test_requests_of_all_sessions_are_capped_by_bytes() -> None:
    sessions, _ = make(max_request_bytes=100)
    assert sessions.admit(A, 60) is None
    refusal = sessions.admit(B, 41)
    assert isinstance(refusal, Busy)
    assert "max_request_bytes" in refusal.hint
    assert sessions.refused == 1
    sessions.finish(A, 60)
    assert sessions.request_bytes == 0
    assert sessions.admit(B, 41) is None


def test_idle_session_is_removed() -> None:
    sessions, network = make()
    assert sessions.admit(A, 10) is None
    sessions.finish(A, 10)
    sessions.send(B, [b"reply"])
    network.gone.add(A)
    assert not sessions.send(A, [b"reply"])
    assert isinstance(sessions.admit(A, 2 * MIB), InvalidRequest)
    assert len(sessions) == 0


def test_replies_wait_for_a_blocked_peer_and_keep_their_order() -> None:
    sessions, network = make()
    network.blocked.add(A)
    for number in range(3):
        assert sessions.send(A, [b"%d" % number])
    assert sessions.has_unsent_replies
    assert sessions.send(B, [b"other"])
    assert [peer for peer, _ in network.sent] == [B]
    sessions.sweep()
    assert len(network.sent) == 1
    network.blocked.clear()
    assert sessions.send(A, [b"3"])
    sessions.sweep()
    assert [frames[0] for peer, frames in network.sent if peer == A] == [b"0", b"1", b"2", b"3"]
    assert len(sessions) == 0
    assert sessions.outbound_bytes == 0
    sessions.sweep()
    assert len(network.sent) == 5


def test_queued_responses_are_sent_as_soon_as_the_client_unblocks() -> None:
    sessions, network = make()
    network.blocked.add(A)
    for number in range(2):
        sessions.send(A, [b"%d" % number])
    sessions.retry()
    assert not network.sent
    assert sessions.should_retry
    network.blocked.clear()
    sessions.retry()
    assert [frames[0] for _, frames in network.sent] == [b"0", b"1"]
    assert len(sessions) == 0


def test_stalled_client_is_only_retried_by_sweeps() -> None:
    sessions, network = make()
    network.blocked.add(A)
    for number in range(3):
        sessions.send(A, [b"%d" % number])
    sessions.sweep()
    sessions.send(A, [b"3"])
    assert not sessions.should_retry
    network.blocked.clear()
    network.capacity = 1
    sessions.retry()
    assert not network.sent
    sessions.sweep()
    network.capacity = None
    sessions.retry()
    assert [frames[0] for _, frames in network.sent] == [b"0", b"1", b"2", b"3"]


def test_a_reply_over_the_cap_is_dropped_and_counted() -> None:
    size = 100 + REPLY_OVERHEAD_BYTES
    sessions, network = make_exact(2 * size)
    network.blocked.add(A)
    assert sessions.send(A, [bytes(100)])
    assert sessions.send(A, [bytes(100)])
    assert not sessions.send(A, [bytes(100)])
    assert sessions.drops.outbound_full == 1
    assert sessions.outbound_bytes == 2 * size


def test_one_reply_larger_than_the_cap_is_still_sent() -> None:
    sessions, network = make_exact(100)
    assert sessions.send(A, [bytes(5000)])
    network.blocked.add(A)
    assert sessions.send(A, [bytes(5000)])
    assert not sessions.send(A, [b""])


def test_empty_responses_count_towards_the_limit() -> None:
    sessions, network = make_exact(10 * REPLY_OVERHEAD_BYTES)
    network.blocked.add(A)
    kept = [sessions.send(A, [b""]) for _ in range(100)]
    assert sum(kept) == 10


def test_queued_responses_of_a_disconnected_client_are_dropped_and_counted() -> None:
    sessions, network = make()
    network.blocked.add(A)
    sessions.send(A, [b"one"])
    sessions.send(A, [b"two"])
    network.gone.add(A)
    sessions.sweep()
    assert sessions.drops.vanished == 2
    assert sessions.outbound_bytes == 0
    assert len(sessions) == 0


def test_responses_in_transit_count_until_they_are_sent() -> None:
    sessions, network = make_exact(1000)
    network.tracked = True
    assert sessions.send(A, [bytes(2000)])
    assert sessions.available_bytes(A) == 0
    refusal = sessions.admit(A, 10)
    assert isinstance(refusal, Busy)
    assert "max_session_outbound_bytes" in refusal.hint
    network.transits[0].finished = True
    sessions.sweep()
    assert sessions.available_bytes(A) == 1000
    assert sessions.admit(A, 10) is None
    assert not sessions.has_unsent_replies


def test_full_session_releases_sent_responses_before_dropping_one() -> None:
    sessions, network = make_exact(1000)
    network.tracked = True
    assert sessions.send(A, [bytes(900)])
    network.transits[0].finished = True
    assert sessions.send(A, [bytes(900)])


def test_total_of_buffered_responses_is_capped() -> None:
    sessions, network = make(max_outbound_bytes=3000)
    network.tracked = True
    for peer in (A, B):
        assert sessions.send(peer, [bytes(2000)])
    assert isinstance(sessions.admit(A, 10), Busy)
    assert (sessions.admit(b"peer-c", 10), sessions.available_bytes(b"peer-c")) == (None, 0)
    assert sessions.send(b"peer-d", [bytes(2 * BrokerConfig().max_message_bytes)])
    refusal = sessions.admit(b"peer-c", 10)
    assert isinstance(refusal, Busy)
    assert "max_outbound_bytes" in refusal.hint
    assert sessions.available_bytes(b"peer-c") == 0


def test_finishing_a_request_twice_fails_an_assertion() -> None:
    sessions, _ = make()
    assert sessions.admit(A, 10) is None
    assert sessions.admit(A, 10) is None
    sessions.finish(A, 10)
    with pytest.raises(AssertionError, match="more request bytes were released"):
        sessions.finish(A, 11)


def test_stalled_clients_leave_buffer_space_for_others() -> None:
    network = Network()
    sessions = Sessions(BrokerConfig(), network.transmit)
    reply = bytes(MIB)
    for peer in (b"slow-%d" % number for number in range(12)):
        network.blocked.add(peer)
        while sessions.admit(peer, 1) is None and sessions.send(peer, [reply]):
            sessions.finish(peer, 1)
    assert sessions.admit(A, 1) is None
    assert sessions.available_bytes(b"slow-4") == 0 < sessions.available_bytes(A)


def test_queued_response_counts_until_it_is_sent() -> None:
    sessions, network = make()
    network.tracked, network.blocked = True, {A}
    sessions.send(A, [bytes(100)])
    network.blocked.clear()
    sessions.sweep()
    assert sessions.outbound_bytes == 100 + REPLY_OVERHEAD_BYTES
    network.transits[0].finished = True
    sessions.sweep()
    assert sessions.outbound_bytes == 0


def test_response_can_use_all_the_space_just_released() -> None:
    sessions, network = make_exact(2 * (100 + REPLY_OVERHEAD_BYTES))
    network.tracked = True
    assert [sessions.send(A, [bytes(100)]) for _ in range(3)] == [True, True, False]
    network.transits[0].finished = True
    assert sessions.send(A, [bytes(100)])


def test_client_whose_responses_are_all_sent_needs_no_sweep() -> None:
    sessions, network = make_exact(100 + REPLY_OVERHEAD_BYTES)
    network.tracked = True
    sessions.send(A, [bytes(100)])
    network.transits[0].finished, network.tracked = True, False
    assert sessions.send(A, [b"small"])
    assert not sessions.has_unsent_replies


def test_other_connections_cannot_use_up_the_share_of_a_reading_client() -> None:
    network, config = Network(), BrokerConfig(max_connections=50)
    network.blocked = {b"%d" % number for number in range(config.max_connections - 1)}
    sessions = Sessions(config, network.transmit)
    records = memoryview(bytes(config.fetch_max_bytes))
    for peer in network.blocked:
        for _ in range(3):
            if room_bytes := sessions.available_bytes(peer):
                sessions.send(peer, [records[:room_bytes]])
    assert sessions.available_bytes(A) > MIB


def test_slow_readers_are_listed_only_when_buffer_space_is_low() -> None:
    sessions, network = make(max_outbound_bytes=4000)
    network.blocked = {A, B}
    sessions.send(A, [bytes(1000)])
    assert sessions.slow_readers() == []
    sessions.send(B, [bytes(1000)])
    sessions.send(b"reads", [bytes(1000)])
    assert sorted(sessions.slow_readers()) == [A, B]


def test_last_allowed_batch_and_following_responses_are_not_dropped() -> None:
    sessions, network = make(max_outbound_bytes=8 * MIB)
    network.tracked = True
    for size_bytes in (MIB - 1000, MIB):
        assert sessions.available_bytes(A) > 0
        assert sessions.send(A, [b"header", bytes(size_bytes)])
    assert isinstance(sessions.admit(A, 10), Busy)
    assert sessions.send(A, [b"busy"])
    assert not sessions.send(A, [bytes(MIB)])


def test_buffer_space_is_low_from_exactly_half_of_the_limit() -> None:
    sessions, network = make(max_outbound_bytes=4000)
    network.blocked = {A}
    sessions.send(A, [bytes(2000 - REPLY_OVERHEAD_BYTES)])
    assert sessions.slow_readers() == [A]


def test_large_requests_are_rejected_while_too_much_is_unread():
    config = BrokerConfig()
    unread_bytes = 2 * config.max_request_bytes + 1
    sessions = Sessions(config, print, unread_bytes=lambda: unread_bytes)
    assert isinstance(sessions.admit(A, MIB), Busy)
    assert sessions.admit(A, 100) is None
    unread_bytes -= MIB
    assert sessions.admit(A, MIB) is None
