"""Opening a broker's data directory and registry at startup."""

import contextlib
import random
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from ringlog.broker.cluster import bootstrap
from ringlog.broker.cluster.bootstrap import (
    advertises_listen_addresses,
    open_data,
    open_registry,
    zookeeper_settings,
)
from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.registry.errors import RegistryUnreachable
from ringlog.registry.model import BrokerInfo, RegistryState
from ringlog.registry.standalone import StandaloneRegistry
from ringlog.storage.errors import WrongDirectory
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.state.data_directory import RegistryKind

RNG = random.Random(1)
CLUSTER_ID = "0f8fad5b-d9cb-469f-a165-70867728950e"
NOBODY_LISTENS = "127.0.0.1:1"


def config(**settings: Any) -> BrokerConfig:
    broker_id = 4 if "zookeeper" in settings else 0
    return BrokerConfig(broker_id=broker_id, zookeeper_start_timeout_ms=200, **settings)


def never() -> bool:
    return False


def test_standalone_registry_is_a_file_in_the_data_directory(tmp_path: Path) -> None:
    directory = RealDirectory(str(tmp_path / "data"))
    data = open_data(config(), directory, RNG, never)
    registry = open_registry(config(), data, BrokerInfo(0, "h:1"), RNG, never)
    assert isinstance(registry, StandaloneRegistry)
    assert data.identity.registry is RegistryKind.STANDALONE
    assert (tmp_path / "data" / "registry.json").exists()
    data.close()


def test_new_directory_is_not_created_while_zookeeper_is_unreachable(tmp_path: Path) -> None:
    directory = RealDirectory(str(tmp_path / "data"))
    with pytest.raises(RegistryUnreachable, match=NOBODY_LISTENS):
        open_data(config(zookeeper=NOBODY_LISTENS), directory, RNG, never)
    assert not (tmp_path / "data").exists()


def test_shutdown_ends_the_wait_for_zookeeper(tmp_path: Path) -> None:
    directory = RealDirectory(str(tmp_path / "data"))
    patient = BrokerConfig(
        broker_id=4, zookeeper=NOBODY_LISTENS, zookeeper_start_timeout_ms=600_000
    )
    with pytest.raises(RegistryUnreachable):
        open_data(patient, directory, RNG, lambda: True)


def test_standalone_directory_does_not_join_a_cluster_by_mistake(tmp_path: Path) -> None:
    directory = RealDirectory(str(tmp_path / "data"))
    open_data(config(), directory, RNG, never).close()
    with pytest.raises(WrongDirectory) as caught:
        open_data(config(zookeeper=NOBODY_LISTENS), directory, RNG, never)
    assert "--adopt" in caught.value.hint


def test_zookeeper_settings_are_passed_on_and_secrets_come_from_files(tmp_path: Path) -> None:
    secret = tmp_path / "auth"
    secret.write_text("ringlog:hush")
    secret.chmod(0o600)
    made = zookeeper_settings(
        config(zookeeper="127.0.0.1:2181/main", zookeeper_auth_file=str(secret))
    )
    assert made.hosts == "127.0.0.1:2181/main"
    assert made.credentials == ("ringlog", "hush")
    assert "hush" not in repr(made)
    secret.chmod(0o644)
    with pytest.raises(ConfigError, match="zookeeper_auth_file"):
        zookeeper_settings(config(zookeeper=NOBODY_LISTENS, zookeeper_auth_file=str(secret)))


@pytest.mark.parametrize(
    ("settings", "is_so"),
    [
        ({}, True),
        ({"listen": "127.0.0.1:0", "peer_listen": "127.0.0.1:0"}, True),
        ({"advertise": "127.0.0.1:7001"}, True),
        ({"advertise": "127.0.0.1:7009"}, False),
        ({"advertise": "broker.example:7001"}, False),
        ({"peer_advertise": "broker.example:7002"}, False),
    ],
)
def test_detects_whether_advertised_addresses_equal_listen_addresses(
    settings: dict[str, str], is_so: bool
) -> None:
    places = {"listen": "127.0.0.1:7001", "peer_listen": "127.0.0.1:7002"}
    made = config(zookeeper=NOBODY_LISTENS, **{**places, **settings})
    assert advertises_listen_addresses(made) is is_so


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """A stub for all calls to ZooKeeper."""
    stand_in = mock.Mock()
    stand_in.fetch_cluster_id.return_value = CLUSTER_ID
    stand_in.ZooKeeperRegistry.open.return_value.view.return_value = RegistryState()
    for name in ("fetch_cluster_id", "ZooKeeperRegistry", "adopt", "delete_stale_cache"):
        monkeypatch.setattr(bootstrap, name, getattr(stand_in, name))
    return stand_in


def test_only_a_new_directory_fetches_the_cluster_id(tmp_path: Path, cluster: mock.Mock) -> None:
    settings = config(zookeeper=NOBODY_LISTENS)
    for _ in range(2):
        with contextlib.closing(open_data(settings, RealDirectory(tmp_path), RNG, never)) as data:
            open_registry(settings, data, BrokerInfo(4, "h:1"), RNG, never)
            assert data.identity.cluster_id == CLUSTER_ID
    assert (cluster.fetch_cluster_id.call_count, cluster.adopt.call_count) == (1, 0)


def test_failed_adoption_closes_its_session(tmp_path: Path, cluster: mock.Mock) -> None:
    open_data(config(), RealDirectory(tmp_path), RNG, never).close()
    settings = config(zookeeper=NOBODY_LISTENS, adopt=True)
    cluster.adopt.side_effect = RegistryUnreachable("gone")
    data = open_data(settings, RealDirectory(tmp_path), RNG, never)
    with contextlib.closing(data), pytest.raises(RegistryUnreachable):
        open_registry(settings, data, BrokerInfo(4, "h:1"), RNG, never)
    cluster.delete_stale_cache.assert_called_once_with(data)
    assert cluster.adopt.call_args.kwargs == {"cluster_id": CLUSTER_ID, "broker_id": 4}
    cluster.ZooKeeperRegistry.open().close.assert_called_once()
