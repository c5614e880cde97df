"""Creation of the root znodes, and checks of the cluster id, feature level and ACLs.

The root znodes are created in one transaction, so a registry has all of them or none. A registry
that has lost its cluster id is not given a new one, because brokers may still know the old id. When
credentials are configured, no znode may be world-writable.

A cluster starts at the feature level of release 0.1.0. The first broker with a Kafka listener
raises it, because 0.1.0 cannot read that broker's znode and would treat the broker as down.
"""

from contextlib import suppress
from typing import Final, NamedTuple

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.model import FIRST_FEATURE_LEVEL, KAFKA_FEATURE_LEVEL
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.connection import LinkLost, Reason, Rejected, ZooKeeperLink
from ringlog.registry.zookeeper.znodes import BadZnode, Journal, SetData

FEATURE_LEVEL: Final = KAFKA_FEATURE_LEVEL
"""Highest feature level that this version supports."""

FIRST_RELEASE: Final = "0.1.0"
"""The only release that does not support `KAFKA_FEATURE_LEVEL`."""


class Identity(NamedTuple):
    """The cluster id and feature level stored in ZooKeeper."""

    cluster_id: str
    feature_level: int


def read_identity(link: ZooKeeperLink) -> Identity | None:
    """Return the registry's cluster id and feature level, or None if it has no cluster id.

    Raises:
        RegistryRefused: Either znode is invalid, or the feature level is too high.
        LinkLost: ZooKeeper did not respond.
    """
    identity, level = link.get_many([znodes.CLUSTER_ID, znodes.FEATURE_LEVEL])
    if identity is None:
        return None
    try:
        cluster_id = znodes.decode_cluster_id(identity.data)
        if level is None:
            raise BadZnode(znodes.FEATURE_LEVEL, "it does not exist")
        feature_level = znodes.decode_feature_level(level.data)
    except BadZnode as error:
        raise RegistryRefused(
            str(error), hint="restore the znode's original contents with zkCli.sh"
        ) from error
    check_feature_level(feature_level)
    return Identity(cluster_id, feature_level)


def check_feature_level(level: int) -> None:
    """Raise RegistryRefused if this version does not support the feature level."""
    if level > FEATURE_LEVEL:
        raise RegistryRefused(
            f"the cluster uses feature level {level}, but this version supports levels "
            f"only up to {FEATURE_LEVEL}",
            hint="start the ringlog version that the other brokers run, or a newer one",
        )


def allow_kafka_listeners(link: ZooKeeperLink, broker_id: int) -> None:
    """Raise the feature level for Kafka listeners, after which release 0.1.0 refuses to start.

    Raises:
        RegistryRefused: A registered broker other than `broker_id` runs release 0.1.0.
        LinkLost: ZooKeeper did not respond, or the level has just changed. Retry the call.
    """
    level, identity = link.get(znodes.FEATURE_LEVEL), read_identity(link)
    if level is None or identity is None or identity.feature_level >= KAFKA_FEATURE_LEVEL:
        return
    listed = link.children(znodes.BROKER_IDS)
    names = [name for name in (listed[0] if listed else ()) if name != str(broker_id)]
    nodes = link.get_many([f"{znodes.BROKER_IDS}/{name}" for name in names])
    old = []
    for name, node in zip(names, nodes, strict=True):
        with suppress(BadZnode, ValueError):  # other brokers ignore such a znode too
            found = node and znodes.decode_broker(int(name), node.data)
            if found and found.software_version == FIRST_RELEASE:
                old.append(found.broker_id)
    if old:
        raise RegistryRefused(
            f"cannot turn on the Kafka listener while these brokers run release {FIRST_RELEASE}: "
            f"{', '.join(map(str, sorted(old)))}",
            hint="start this broker without kafka_listen (--kafka-listen), and add the setting "
            "after all brokers are upgraded",
        )
    raised = znodes.encode_feature_level(KAFKA_FEATURE_LEVEL)
    try:
        link.transact([SetData(znodes.FEATURE_LEVEL, raised, level.version)])
    except Rejected as error:
        raise LinkLost("another broker has just changed the feature level") from error


def make_root(link: ZooKeeperLink, propose: str) -> str:
    """Return the cluster id. If there is no registry yet, create one with the id `propose`.

    Raises:
        RegistryRefused: The identity znodes are unusable, or the root exists without a cluster id.
        LinkLost: ZooKeeper did not respond. The call can be retried.
    """
    if link.chroot:
        link.make_chroot()
    link.sync("/")
    for _ in range(2):
        identity = read_identity(link)
        if identity is not None:
            return identity.cluster_id
        try:
            link.transact(znodes.root_operations(propose, FIRST_FEATURE_LEVEL, Journal()))
            return propose
        except Rejected as error:
            if error.reason is not Reason.EXISTS:
                raise RegistryRefused(str(error)) from error
    raise RegistryRefused(
        f"{link.chroot}{znodes.ROOT} exists but has no cluster id: it was partly wiped "
        "or is being republished",
        hint="run `ringlog cluster republish` on a broker of that cluster, or remove the "
        "znode with zkCli.sh (deleteall) if no broker needs it",
    )


def check_acls(link: ZooKeeperLink) -> None:
    """Check that none of the registry's znodes is world-writable.

    Raises:
        RegistryRefused: A znode is world-writable. The hint gives the command that fixes this.
        LinkLost: ZooKeeper did not respond.
    """
    paths = list(znodes.FIXED_NODES)
    for parent_name in (znodes.TOPICS, znodes.DELETED, znodes.PLANS, znodes.BROKER_IDS):
        listed = link.children(parent_name)
        paths += [] if listed is None else [f"{parent_name}/{name}" for name in listed[0]]
    found = link.open_to_world([*paths, znodes.CONTROLLER])
    if found:
        raise RegistryRefused(
            f"znode {link.chroot}{found[0]} can be written by anyone who can connect to "
            "ZooKeeper" + (f", as can {len(found) - 1} others" if len(found) > 1 else ""),
            hint=f"in zkCli.sh: addauth digest USER:PASSWORD, then setAcl -R "
            f"{link.chroot}{znodes.ROOT} auth:USER:cdrwa",
        )
