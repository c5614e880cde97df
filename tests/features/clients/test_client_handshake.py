"""The Versions request, which opens each connection.

The client identifies itself, and the broker responds with its identity and supported APIs. The
broker keeps no table of clients: a session exists only while it has work.
"""

import contextlib

from ringlog import __version__
from ringlog.client.protocol.messages import APIS, ApiKey, VersionsRequest, VersionsResponse
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient

WORKER = VersionsRequest("worker-1", "1.0")


def test_versions_response_identifies_the_broker_and_its_apis(broker: InProcessBroker) -> None:
    client = WireClient(broker.address)
    answer = client.call_next(ApiKey.VERSIONS, WORKER, VersionsResponse)
    client.close()
    assert answer.broker_version == __version__
    assert answer.broker_id == 0
    assert len(answer.cluster_id) == 36
    assert [row.api_key for row in answer.apis] == sorted(APIS)


def test_versions_request_can_be_repeated(broker: InProcessBroker) -> None:
    client = WireClient(broker.address)
    answers = [client.call_next(ApiKey.VERSIONS, WORKER, VersionsResponse) for _ in range(3)]
    client.close()
    assert len({answer.cluster_id for answer in answers}) == 1


def test_disconnected_clients_leave_no_sessions(broker: InProcessBroker) -> None:
    with contextlib.ExitStack() as stack:
        for _ in range(30):
            client = WireClient(broker.address)
            stack.callback(client.close)
            client.call_next(ApiKey.VERSIONS, WORKER, VersionsResponse)
    until(lambda: len(broker.server._reactor.sessions) == 0)
