"""B09: `REGISTER` enters a worker in a table under a lock, and is answered with `ACK`.

Ours: the first request of a connection says who asks and is answered with who serves and what
it speaks. There is no table of workers to outgrow memory, and no lock: a session exists while
it has work.
"""

import contextlib

from ringlog import __version__
from ringlog.client.protocol.messages import APIS, ApiKey, VersionsRequest, VersionsResponse
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient

WORKER = VersionsRequest("worker-1", "1.0")


def test_b09_a_worker_says_who_it_is_and_is_acknowledged(broker: InProcessBroker) -> None:
    client = WireClient(broker.address)
    answer = client.call_next(ApiKey.VERSIONS, WORKER, VersionsResponse)
    client.close()
    assert answer.broker_version == __version__
    assert answer.broker_id == 0
    assert len(answer.cluster_id) == 36
    assert [row.api_key for row in answer.apis] == sorted(APIS)


def test_b09_registering_again_is_no_error(broker: InProcessBroker) -> None:
    client = WireClient(broker.address)
    answers = [client.call_next(ApiKey.VERSIONS, WORKER, VersionsResponse) for _ in range(3)]
    client.close()
    assert len({answer.cluster_id for answer in answers}) == 1


def test_b09_workers_that_left_leave_nothing_behind(broker: InProcessBroker) -> None:
    with contextlib.ExitStack() as stack:
        for _ in range(30):
            client = WireClient(broker.address)
            stack.callback(client.close)
            client.call_next(ApiKey.VERSIONS, WORKER, VersionsResponse)
    until(lambda: len(broker.server._reactor.sessions) == 0)
