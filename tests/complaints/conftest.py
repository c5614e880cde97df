"""One broker process for all rows, behind a proxy that may cut: the address it advertises."""

from collections.abc import Iterator

import pytest

from ringlog.tools.launch.broker_process import BrokerProcess
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.cutting_proxy import CuttingProxy


@pytest.fixture(scope="session")
def way() -> Iterator[CuttingProxy]:
    """The proxy to the broker, all session long. Tests take `proxy`."""
    with CuttingProxy(f"{HOST}:{free_port()}") as made:
        yield made


@pytest.fixture(scope="session")
def address(way: CuttingProxy, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a broker that no test ends, past the proxy."""
    made = BrokerProcess(
        tmp_path_factory.mktemp("complaints"), ["--advertise", way.address], address=way.target
    )
    try:
        made.start()
        yield way.target
        made.stop()
    finally:
        made.kill()


@pytest.fixture
def proxy(address: str, way: CuttingProxy) -> Iterator[CuttingProxy]:
    """The only way to the broker for who comes by it; a test may hold it up or cut it."""
    assert way.target == address
    yield way
    way.restore()
    way.cut()
