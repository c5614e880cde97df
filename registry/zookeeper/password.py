"""Change the digest password in the ACLs of the registry's znodes, while brokers keep running."""

from ringlog.registry.errors import RegistryRefused, RegistryUnreachable
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.connection import LinkLost, ZooKeeperLink, check_new_password
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings


def change_password(settings: ZooKeeperSettings, new: tuple[str, str]) -> int:
    """Give the rights of `settings.credentials`, or of everyone, to `new`. Count the znodes.

    The session has both passwords, so a second call finishes an interrupted one.

    Raises:
        RegistryRefused: There is no cluster, or a znode belongs to neither password.
        RegistryUnreachable: ZooKeeper did not respond. Some znodes may have been changed.
    """
    check_new_password(new)
    link = ZooKeeperLink(settings, lambda _signal: None)
    try:
        link.start(wait_ms=settings.start_timeout_ms)
        if not link.is_connected:
            raise RegistryUnreachable(
                f"cannot connect to ZooKeeper at {link.where()}",
                hint="check the broker's zookeeper settings; nothing was changed",
            )
        link.add_credentials(new)
        return _change_tree(link, new)
    except LinkLost as error:
        raise RegistryUnreachable(
            f"lost the connection to ZooKeeper, perhaps after changing some znodes: {error}",
            hint="run the same command again",
        ) from error
    finally:
        link.close()


def _change_tree(link: ZooKeeperLink, new: tuple[str, str]) -> int:
    link.sync("/")
    if link.owner(znodes.ROOT) is None:
        raise RegistryRefused(
            f"ZooKeeper has no znode {link.chroot}{znodes.ROOT}",
            hint="check the servers and the chroot in the zookeeper setting",
        )
    link.check_digest(znodes.ROOT, new)
    count = 0
    waiting = [znodes.ROOT]
    while waiting:
        path = waiting.pop()
        # Change a znode before listing its children. From then on, a broker with the old password
        # cannot create a child there, so the listing misses none.
        is_changed = link.transfer_rights(path, new)
        listed = link.children(path)
        if listed is None:  # deleted since its parent was listed
            continue
        if not is_changed:
            raise RegistryRefused(
                f"the ACL of znode {link.chroot}{path} has neither the old nor the new password",
                hint="set zookeeper_auth_file to the brokers' password, or correct that ACL with "
                "zkCli.sh (setAcl), and run the same command again",
            )
        count += 1
        waiting += [f"{path}/{name}" for name in listed[0]]
    # The chroot has the password only if a broker created it. Otherwise others may use it too.
    if link.chroot and link.transfer_rights("/", new, closes=False):
        count += 1
    return count
