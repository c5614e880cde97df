"""Every truncation and every flipped byte of a request, for every API.

`tests/property/fuzz_requests.py` covers well-formed requests with hostile values.
"""

import random

import pytest

from ringlog.client.protocol import framing
from ringlog.client.protocol import messages as m
from tests.fixtures.processes import CliBroker
from tests.fixtures.wire_client import WireClient
from tests.property.hostile_messages import Hostile

pytestmark = pytest.mark.cluster

LIKELY: dict[str, list[object]] = {
    **{name: ["//"] for name in ("name", "topic", "group_id", "client_name", "client_version")},
    **{name: [[]] for name in ("topics", "partitions", "config", "owned")},
}
"""Field values with invalid topic and group names, so that no corrupted request creates one."""
LAST = 2**40


def damaged(key: m.ApiKey) -> list[bytes]:
    """Return every truncation and every one-byte corruption of a request header for this API."""
    body = Hostile(random.Random(key), LIKELY).message(m.APIS[key].request)
    good = framing.encode_request(key, 0, 1, body)[:200]
    places = range(len(good))
    flipped = [good[:at] + bytes([good[at] ^ 0xFF]) + good[at + 1 :] for at in places]
    return [*(good[:end] for end in places), *flipped]


def test_broker_keeps_responding_after_malformed_requests(broker_process: CliBroker) -> None:
    client = WireClient(broker_process.address)
    hello = framing.encode_request(m.ApiKey.VERSIONS, 0, LAST, m.VersionsRequest("test", "0"))
    for key in m.ApiKey:
        for header in damaged(key):
            client.send_frames([header])
        client.send_frames([hello])
        while client.receive()[0].correlation_id != LAST:
            pass
    client.close()
