"""A broker process for network fault tests. It must keep serving and log no internal error."""

from collections.abc import Iterator

import pytest

from ringlog.client import BatchProducer
from tests.fixtures.processes import CliBroker

MIB = 1 << 20
OUTBOUND_BYTES = 12 * MIB
"""The shared broker's limit on queued responses for one client."""


@pytest.fixture(scope="session")
def lasting_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliBroker]:
    """Yield one broker process for all tests that do not stop it."""
    limits = {
        "RINGLOG_MAX_SESSION_OUTBOUND_BYTES": str(OUTBOUND_BYTES),
        "RINGLOG_SEND_QUEUE": "1",
    }
    with CliBroker(tmp_path_factory.mktemp("wires"), **limits) as broker:
        broker.output_of("topic", "create", "honest")
        yield broker


@pytest.fixture
def broker_process(lasting_broker: CliBroker) -> Iterator[CliBroker]:
    """The shared broker process. It must still serve a normal client after the test."""
    yield lasting_broker
    assert_serving(lasting_broker)


def assert_serving(broker: CliBroker) -> None:
    """Assert that the broker accepts a record and has logged no internal error."""
    with BatchProducer(broker.address) as producer:
        producer.send("honest", b"x").result(60)
    assert "a bug of the broker" not in broker.log(), broker.log()
