"""A second client uses the ZeroMQ routing id of a client that is waiting for a response."""

import pytest

from ringlog.broker.config.endpoint import parse_endpoint
from ringlog.client.protocol import framing
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.processes import CliBroker
from tests.fixtures.raw_sockets import dealer
from tests.fixtures.wire_client import WireClient

pytestmark = pytest.mark.cluster

HELLO = framing.encode_request(m.ApiKey.VERSIONS, 0, 1, m.VersionsRequest("test", "0"))


def test_response_goes_to_the_client_that_sent_the_request(broker_process: CliBroker) -> None:
    endpoint = parse_endpoint(broker_process.address, listener=False)
    with (
        WireClient(broker_process.address) as writer,
        dealer(endpoint, ROUTING_ID=b"same") as first,
    ):
        writer.create_topic("routing")
        first.send(HELLO)
        assert first.poll(60_000)
        first.recv_multipart()
        # The first client now owns the routing id.
        with dealer(endpoint, ROUTING_ID=b"same") as second:
            row = m.FetchPartition("routing", b"", 0, 0, 1000)
            request = m.FetchRequest(30_000, 1, 1000, [row])
            first.send(framing.encode_request(m.ApiKey.FETCH, 0, 2, request))
            second.send(HELLO)
            writer.produce("routing", encode_batch([b"secret"], timestamps=0))
            assert first.poll(60_000)
            assert b"secret" in first.recv_multipart()[1]
            assert not second.poll(100), "the second is not answered at all, least of all with that"
