"""The pytest fixtures `ringlog_broker` and `ringlog_cluster`.

pytest loads this module in every run where ringlog is installed, so it imports nothing else of
ringlog until a test asks for a fixture.
"""

from collections.abc import Iterator

import pytest

from ringlog import testing


@pytest.fixture
def ringlog_broker(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> "Iterator[testing.LocalBroker]":
    """A new, empty ringlog broker. Clients without `bootstrap_servers` connect to it."""
    with testing.LocalBroker(directory=tmp_path_factory.mktemp("ringlog")) as broker:
        monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
        monkeypatch.delenv("RINGLOG_CREDENTIALS", raising=False)
        yield broker


@pytest.fixture
def ringlog_cluster(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> "Iterator[testing.LocalCluster]":
    """A new, empty cluster of three ringlog brokers. It needs Java and ZooKeeper installed."""
    with testing.LocalCluster(3, directory=tmp_path_factory.mktemp("ringlog")) as cluster:
        monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", cluster.address)
        monkeypatch.delenv("RINGLOG_CREDENTIALS", raising=False)
        yield cluster
