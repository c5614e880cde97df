"""The first steps in a registry: its root nodes, its cluster id, and whether we may use it.

Owns these checks. Must not know topics or sessions.

Invariants:
    ZR1 The root nodes are made in one transaction: a registry has all of them or none.
    ZR2 A registry that has lost its cluster id is not given a new one: brokers may know it.
    ZR3 With credentials, no node may be writable for everybody.
"""

from typing import Final, NamedTuple

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.connection import Reason, Rejected, ZooKeeperLink
from ringlog.registry.zookeeper.znodes import BadZnode, Journal

FEATURE_LEVEL: Final = 1
"""The newest level that this software knows; a new cluster starts at it."""


class Identity(NamedTuple):
    """Which cluster a registry is of, and which features it uses."""

    cluster_id: str
    feature_level: int


def read_identity(link: ZooKeeperLink) -> Identity | None:
    """Whose registry it is, None in one that has no cluster id.

    Raises:
        RegistryRefused: it or the feature level cannot be read, or the level is too new.
        LinkLost: no answer.
    """
    identity, level = link.get_many([znodes.CLUSTER_ID, znodes.FEATURE_LEVEL])
    if identity is None:
        return None
    try:
        cluster_id = znodes.decode_cluster_id(identity.data)
        if level is None:
            raise BadZnode(znodes.FEATURE_LEVEL, "it is absent")
        feature_level = znodes.decode_feature_level(level.data)
    except BadZnode as error:
        raise RegistryRefused(
            str(error), hint="put the node back as it was; zkCli.sh shows and sets it"
        ) from error
    check_feature_level(feature_level)
    return Identity(cluster_id, feature_level)


def check_feature_level(level: int) -> None:
    """Refuse a level above what this software knows. Raises RegistryRefused."""
    if level > FEATURE_LEVEL:
        raise RegistryRefused(
            f"the cluster uses feature level {level}, this software knows levels up to "
            f"{FEATURE_LEVEL}",
            hint="start the ringlog version that the other brokers run, or a newer one",
        )


def make_root(link: ZooKeeperLink, propose: str) -> str:
    """The cluster id; an empty registry is made, with `propose` as its id.

    Raises:
        RegistryRefused: see `read_identity`; or the root is there without a cluster id (ZR2).
        LinkLost: no answer; call again.
    """
    if link.chroot:
        link.make_chroot()
    link.sync("/")
    for _ in range(2):
        identity = read_identity(link)
        if identity is not None:
            return identity.cluster_id
        try:
            link.transact(znodes.root_operations(propose, FEATURE_LEVEL, Journal()))
            return propose
        except Rejected as error:
            if error.reason is not Reason.EXISTS:
                raise RegistryRefused(str(error)) from error
    raise RegistryRefused(
        f"{link.chroot}{znodes.ROOT} is there but has no cluster id: it was wiped in part, or is "
        f"being republished",
        hint="let a broker of that cluster run `ringlog cluster republish`, or remove the node "
        "with zkCli.sh (deleteall) if no broker needs it",
    )


def check_acls(link: ZooKeeperLink) -> None:
    """Refuse nodes that everybody may write (ZR3).

    Raises:
        RegistryRefused: names such a node, and the command that closes it.
        LinkLost: no answer.
    """
    paths = list(znodes.FIXED_NODES)
    for folder in (znodes.TOPICS, znodes.DELETED, znodes.PLANS, znodes.BROKER_IDS):
        listed = link.children(folder)
        paths += [] if listed is None else [f"{folder}/{name}" for name in listed[0]]
    found = link.open_to_world([*paths, znodes.CONTROLLER])
    if found:
        raise RegistryRefused(
            f"znode {link.chroot}{found[0]} can be written by everybody who reaches ZooKeeper"
            + (f", as can {len(found) - 1} others" if len(found) > 1 else ""),
            hint=f"in zkCli.sh: addauth digest USER:PASSWORD, then setAcl -R "
            f"{link.chroot}{znodes.ROOT} auth:USER:cdrwa",
        )
