"""One broker process that tests share. It advertises the address of a faulty proxy."""

from collections.abc import Iterator

import pytest

from ringlog.tools.launch.broker_process import BrokerProcess
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.cutting_proxy import CuttingProxy


@pytest.fixture(scope="session")
def way() -> Iterator[CuttingProxy]:
    """Yield the session-wide proxy to the broker. Tests should use `proxy` instead."""
    with CuttingProxy(f"{HOST}:{free_port()}") as made:
        yield made


@pytest.fixture(scope="session")
def address(way: CuttingProxy, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the direct address of the shared broker, which tests must not stop."""
    made = BrokerProcess(
        tmp_path_factory.mktemp("shared"), ["--advertise", way.address], address=way.target
    )
    try:
        made.start()
        yield way.target
        made.stop()
    finally:
        made.kill()


@pytest.fixture
def proxy(address: str, way: CuttingProxy) -> Iterator[CuttingProxy]:
    """Yield the broker's advertised proxy, which a test may pause or cut. Reset it afterwards."""
    assert way.target == address
    yield way
    way.restore()
    way.cut()
