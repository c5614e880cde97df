"""Detection of transfers in progress from TCP counters."""

from ringlog.client.network.connections.traffic import STALL_MS, TcpCounters, Traffic, TransferState

NOTHING = TcpCounters(0, 0, 0, 0, 0)


def test_pings_and_complete_messages_are_not_transfers() -> None:
    traffic = Traffic()
    for second in range(0, 600, 5):
        traffic.on_received([bytes(10), bytes(5_000)])
        traffic.on_sent([bytes(5_000)])
        pings, messages = 200 * second, second // 5 + 1
        counters = TcpCounters(0, 0, 0, pings + 5_009 * messages, pings + 5_021 * messages)
        assert traffic.update(counters, second * 1_000) == TransferState()


def test_message_is_arriving_until_it_stalls() -> None:
    traffic, begun = Traffic(), NOTHING._replace(received_bytes=9_000)
    assert traffic.update(begun, 0).is_arriving
    assert not traffic.update(begun._replace(since_received_ms=STALL_MS), STALL_MS).is_arriving


def test_reading_peer_is_not_silent_but_a_hung_or_dead_one_is() -> None:
    traffic, unheard = Traffic(), NOTHING._replace(since_received_ms=60_000, acked_bytes=9)
    traffic.on_sent([bytes(9_000)])
    assert traffic.update(unheard, 0) == TransferState(is_leaving=True, unsent_bytes=9_000)
    for stood in (unheard._replace(since_sent_ms=20_000), unheard._replace(since_ack_ms=20_000)):
        assert traffic.update(stood, 20_000) == TransferState(unsent_bytes=9_000, silence_ms=20_000)


def test_path_is_lost_only_if_repeated_retransmissions_get_no_ack_for_long():
    def is_lost(**counters):
        return Traffic().update(NOTHING._replace(**counters), 0).has_lost_path

    assert is_lost(retransmits=3, since_ack_ms=4_000)
    assert not is_lost(retransmits=0, since_ack_ms=60_000), "a frozen broker's window is closed"
    assert not is_lost(retransmits=1, since_ack_ms=6_000), "an idle connection has lost a ping"
    assert not is_lost(retransmits=3, since_ack_ms=1_500), "a burst of losses"
