"""How a broker comes to its data directory and its registry, alone or in a cluster.

Owns the order of these first steps. Must not know topics or requests.

    alone     open the directory -> registry.json
    cluster   whose is the directory? -> the cluster's id (kept, or asked of ZooKeeper) -> open
              the directory -> register, read topics -> with `adopt`: bring the own ones along

Invariants:
    JN1 A new directory of a cluster is made only once the cluster's id is known.
    JN2 Nothing is registered in ZooKeeper before the directory is locked and its own.
"""

import random
from collections.abc import Callable

from ringlog.broker.cluster.adoption import adopt, forget_attempt
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.credentials import check_key_file, read_credentials
from ringlog.registry.interface import Registry
from ringlog.registry.model import BrokerInfo
from ringlog.registry.standalone import StandaloneRegistry
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings
from ringlog.registry.zookeeper.registry import ZooKeeperRegistry, fetch_cluster_id
from ringlog.storage.fs.interface import Directory
from ringlog.storage.state.data_directory import (
    DataDirectory,
    RegistryKind,
    check_asked,
    draw_uuid,
    open_data_directory,
    peek_identity,
)
from ringlog.storage.types import BrokerId

Stopping = Callable[[], bool]
"""Whether somebody has asked the broker to stop: waits end early."""


def open_data(
    config: BrokerConfig, directory: Directory, rng: random.Random, stopping: Stopping
) -> DataDirectory:
    """Lock the data directory, or make it (JN1).

    Raises:
        StorageError: it is not this broker's, or cannot be used.
        RegistryError: a new directory's cluster cannot be asked.
    """
    broker_id = BrokerId(config.broker_id)
    if not config.zookeeper:
        return open_data_directory(directory, cluster_id=None, broker_id=broker_id, rng=rng)
    found = peek_identity(directory)
    check_asked(
        directory,
        found,
        cluster_id=None,
        broker_id=broker_id,
        registry=RegistryKind.ZOOKEEPER,
        adopt=config.adopt,
    )
    cluster_id = found.cluster_id if found is not None else None
    if found is None:
        cluster_id = fetch_cluster_id(
            zookeeper_settings(config), propose=draw_uuid(rng), stopping=stopping
        )
    return open_data_directory(
        directory,
        cluster_id=cluster_id,
        broker_id=broker_id,
        rng=rng,
        registry=RegistryKind.ZOOKEEPER,
        adopt=config.adopt,
    )


def open_registry(
    config: BrokerConfig,
    data: DataDirectory,
    me: BrokerInfo,
    rng: random.Random,
    stopping: Stopping,
) -> Registry:
    """The registry that the data directory follows; adopts it first where that is asked for.

    Raises:
        StorageError: what is kept of it in the directory is lost or cannot be written.
        RegistryError: the cluster refuses this broker, or cannot be asked.
    """
    if not config.zookeeper:
        return StandaloneRegistry.open(data.directory, me)
    settings = zookeeper_settings(config)
    cluster_id = data.identity.cluster_id
    if data.identity.registry is RegistryKind.STANDALONE:
        forget_attempt(data)
        # An empty ZooKeeper becomes the cluster of the broker that stood alone.
        cluster_id = fetch_cluster_id(settings, propose=cluster_id, stopping=stopping)
    registry = ZooKeeperRegistry.open(
        settings,
        data.directory,
        cluster_id,
        me,
        rng=rng,
        stopping=stopping,
        has_bound=tells_what_it_binds(config),
    )
    if config.adopt:
        try:
            adopt(data, registry, cluster_id=cluster_id, broker_id=BrokerId(config.broker_id))
        except BaseException:
            registry.close()
            raise
    return registry


def tells_what_it_binds(config: BrokerConfig) -> bool:
    """Whether others are told just the addresses that this process listens at."""
    peers = config.peer_listen_endpoint
    told = config.advertise_endpoint or config.listen_endpoint
    return told == config.listen_endpoint and config.peer_endpoint(peers) == peers


def zookeeper_settings(config: BrokerConfig) -> ZooKeeperSettings:
    """How to reach ZooKeeper. Raises ConfigError: a file of secrets cannot be used."""
    check_key_file(config.zookeeper_tls_key)
    return ZooKeeperSettings(
        hosts=str(config.zookeeper_address),
        session_timeout_ms=config.zookeeper_session_timeout_ms,
        start_timeout_ms=config.zookeeper_start_timeout_ms,
        credentials=read_credentials(config.zookeeper_auth_file),
        tls_ca=config.zookeeper_tls_ca,
        tls_certificate=config.zookeeper_tls_certificate,
        tls_key=config.zookeeper_tls_key,
    )
