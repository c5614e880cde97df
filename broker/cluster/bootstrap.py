"""Open a broker's data directory and registry at startup.

A standalone broker opens the directory and then `registry.json`. A cluster member does this:

1. Get the cluster id from the directory, or from ZooKeeper if the directory is new. A new directory
   is not created until the id is known.
2. Open and lock the directory. Nothing is registered in ZooKeeper before this succeeds.
3. Register in ZooKeeper and read the topics.
4. With `--adopt`, publish the directory's standalone topics.
"""

import random
from collections.abc import Callable

from ringlog.broker.cluster.adoption import adopt, delete_stale_cache
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.credentials import (
    check_key_file,
    check_zookeeper_protected,
    read_credentials,
    zookeeper_auth_file,
)
from ringlog.broker.security.keys import check_users_enforced
from ringlog.registry.interface import Registry
from ringlog.registry.model import BrokerInfo
from ringlog.registry.standalone import StandaloneRegistry
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings
from ringlog.registry.zookeeper.registry import ZooKeeperRegistry, fetch_cluster_id
from ringlog.storage.fs.interface import Directory
from ringlog.storage.state.data_directory import (
    DataDirectory,
    RegistryKind,
    check_identity,
    open_data_directory,
    peek_identity,
    random_uuid,
)
from ringlog.storage.types import BrokerId

Stopping = Callable[[], bool]
"""Returns True once shutdown has been requested, which ends blocking waits early."""


def open_data(
    config: BrokerConfig, directory: Directory, rng: random.Random, stopping: Stopping
) -> DataDirectory:
    """Open and lock the data directory, creating it if necessary.

    Raises:
        StorageError: The directory belongs to another broker or cannot be used.
        RegistryError: The directory is new and ZooKeeper cannot supply the cluster id.
    """
    broker_id = BrokerId(config.broker_id)
    if not config.zookeeper:
        return open_data_directory(directory, cluster_id=None, broker_id=broker_id, rng=rng)
    check_zookeeper_protected(config)
    found = peek_identity(directory)
    check_identity(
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
            zookeeper_settings(config), propose=random_uuid(rng), stopping=stopping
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
    """Open the standalone or ZooKeeper registry, and run the adoption if it was requested.

    Raises:
        StorageError: The registry's local file is lost or cannot be written.
        RegistryError: The cluster rejects this broker, or is unreachable.
    """
    if not config.zookeeper:
        return StandaloneRegistry.open(data.directory, me)
    settings = zookeeper_settings(config)
    cluster_id = data.identity.cluster_id
    if data.identity.registry is RegistryKind.STANDALONE:
        delete_stale_cache(data)
        # An empty ZooKeeper takes the standalone broker's cluster id.
        cluster_id = fetch_cluster_id(settings, propose=cluster_id, stopping=stopping)
    registry = ZooKeeperRegistry.open(
        settings,
        data.directory,
        cluster_id,
        me,
        rng=rng,
        stopping=stopping,
        has_bound=advertises_listen_addresses(config),
    )
    try:
        check_users_enforced(config, registry.view().access)
        if config.adopt:
            adopt(data, registry, cluster_id=cluster_id, broker_id=BrokerId(config.broker_id))
    except BaseException:
        registry.close()
        raise
    return registry


def advertises_listen_addresses(config: BrokerConfig) -> bool:
    """Return True if the advertised client and peer addresses equal the listen addresses."""
    peers = config.peer_listen_endpoint
    advertised = config.advertise_endpoint or config.listen_endpoint
    return advertised == config.listen_endpoint and config.peer_endpoint(peers) == peers


def zookeeper_settings(config: BrokerConfig) -> ZooKeeperSettings:
    """Return the ZooKeeper connection settings. Raises ConfigError for an unusable secret file."""
    check_key_file(config.zookeeper_tls_key)
    return ZooKeeperSettings(
        hosts=str(config.zookeeper_address),
        session_timeout_ms=config.zookeeper_session_timeout_ms,
        start_timeout_ms=config.zookeeper_start_timeout_ms,
        join_wait_ms=config.zookeeper_join_wait_ms,
        credentials=read_credentials(zookeeper_auth_file(config)),
        tls_ca=config.zookeeper_tls_ca,
        tls_certificate=config.zookeeper_tls_certificate,
        tls_key=config.zookeeper_tls_key,
    )
