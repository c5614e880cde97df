"""Clients that read responses too slowly, or disconnect before the responses arrive."""

import pytest
import zmq

from ringlog.broker.config.endpoint import parse_endpoint
from ringlog.broker.runtime.process_limits import ARENAS, TRIM_THRESHOLD_BYTES
from ringlog.client.errors import ErrorCode
from ringlog.client.protocol import framing
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench.process_usage import usage_of
from tests.faults.conftest import MIB, OUTBOUND_BYTES
from tests.fixtures.processes import CliBroker
from tests.fixtures.raw_sockets import dealer
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient

pytestmark = pytest.mark.cluster

REQUESTS = 150
REPLY_BYTES = MIB


def fill(broker: CliBroker, topic: str) -> None:
    """Create a topic with one batch of `REPLY_BYTES`."""
    with WireClient(broker.address) as client:
        client.create_topic(topic)
        client.produce(topic, encode_batch([bytes(REPLY_BYTES)], timestamps=0))


def send_fetches(client: zmq.Socket[bytes], topic: str) -> None:
    """Send `REQUESTS` fetches for the topic's batch without reading any response."""
    row = m.FetchPartition(topic, b"", 0, 0, 2 * REPLY_BYTES)
    body = m.FetchRequest(0, 1, 2 * REPLY_BYTES, [row])
    for number in range(REQUESTS):
        client.send(framing.encode_request(m.ApiKey.FETCH, 0, number, body))


def test_responses_to_a_slow_client_are_bounded_and_in_order(
    broker_process: CliBroker,
) -> None:
    fill(broker_process, "slow")
    before_bytes = usage_of(broker_process.pid).rss_bytes
    with dealer(
        parse_endpoint(broker_process.address, listener=False), RCVHWM=1, RCVBUF=4096
    ) as slow:
        send_fetches(slow, "slow")
        with WireClient(broker_process.address) as other:
            # Clients are served in rotation, so after these all the slow client's requests are
            # read.
            for _ in range(REQUESTS):
                assert other.fetch("slow", 0, max_bytes=2 * REPLY_BYTES)[1]
        grown_bytes = usage_of(broker_process.pid).rss_bytes - before_bytes
        assert grown_bytes < 4 * OUTBOUND_BYTES < REQUESTS * REPLY_BYTES
        # Read responses until none has arrived for two seconds.
        answered: list[int] = []
        refused = 0
        while slow.poll(2_000):
            header, *frames = slow.recv_multipart()
            response = framing.decode_response(header)
            if response.error is not None:
                assert response.error.code == ErrorCode.BUSY
                refused += 1
            else:
                assert all(len(frame) > REPLY_BYTES for frame in frames)
            answered.append(response.correlation_id)
        assert answered == sorted(set(answered)), "in order, and each once"
        # The overload must be reported, to the client or in the log.
        until(lambda: refused > 0 or "does not read its replies" in broker_process.log())


def test_responses_to_disconnected_clients_are_freed(broker_process: CliBroker) -> None:
    fill(broker_process, "vanished")
    before_bytes = usage_of(broker_process.pid).rss_bytes
    for _ in range(10):  # together they are sent ten times OUTBOUND_BYTES
        with dealer(
            parse_endpoint(broker_process.address, listener=False), RCVHWM=1, RCVBUF=4096
        ) as gone:
            send_fetches(gone, "vanished")
            assert gone.poll(60_000)
    kept_by_malloc = ARENAS * TRIM_THRESHOLD_BYTES
    limit_bytes = before_bytes + kept_by_malloc + OUTBOUND_BYTES
    until(lambda: usage_of(broker_process.pid).rss_bytes < limit_bytes)
