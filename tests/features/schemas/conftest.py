"""A registry on a real HTTP server, with a broker that has a Kafka listener."""

import pytest

from tests.fixtures.broker import InProcessBroker
from tests.fixtures.schema_registry import Rest, registry_for


@pytest.fixture
def broker(tmp_path):
    with InProcessBroker(tmp_path, kafka_listen="127.0.0.1:0") as running:
        yield running


@pytest.fixture
def url(broker):
    with registry_for(broker.address) as found:
        yield found


@pytest.fixture
def rest(url):
    with Rest(url) as client:
        yield client
