"""Messages that exceed a limit although each of their frames is small enough."""

import pytest

from ringlog.client.errors import ErrorCode
from ringlog.client.protocol import messages as m
from ringlog.tools.bench.process_usage import usage_of
from tests.faults.conftest import MIB
from tests.fixtures.processes import CliBroker
from tests.fixtures.wire_client import WireClient

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize(
    ("frames", "limit"),
    [([b""] * 300_000, "1024 payload frames"), ([bytes(MIB)] * 70, f"{64 * MIB} payload bytes")],
    ids=["300,000 empty frames", "70 frames of 1 MiB"],
)
def test_oversized_message_is_rejected_with_the_limit_in_the_error(
    broker_process: CliBroker, frames: list[bytes], limit: str
) -> None:
    client = WireClient(broker_process.address)
    before_bytes = usage_of(broker_process.pid).rss_bytes
    client.send(m.ApiKey.PRODUCE, m.ProduceRequest(-1, 1000, []), frames)
    code, cause = client.receive_error()
    assert (code, limit in cause) == (ErrorCode.INVALID_REQUEST, True), cause
    assert usage_of(broker_process.pid).rss_bytes - before_bytes < 200 * MIB
    client.call_next(m.ApiKey.VERSIONS, m.VersionsRequest("test", "0"), m.VersionsResponse)
    client.close()
