"""Registry subscribers are notified of broker changes, even across disconnections."""

import pytest

from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.registries import Registries
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperChroot

pytestmark = pytest.mark.cluster


def test_subscriber_is_notified_when_brokers_join_or_leave(
    registries: Registries, zookeeper: ZooKeeperChroot
) -> None:
    with CuttingProxy(zookeeper.server.address) as proxy:
        chroot = zookeeper.hosts.partition("/")[2]
        one = registries.open(1, settings=registries.settings(f"{proxy.address}/{chroot}"))
        seen: list[list[int]] = []
        one.subscribe(lambda: seen.append([b.broker_id for b in one.membership().brokers]))
        two = registries.open(2)
        until(lambda: [1, 2] in seen)
        proxy.refuse()
        proxy.cut()
        two.close()  # while broker 1 is disconnected
        proxy.restore()
        until(lambda: seen[-1] == [1])
        one.close()


def test_restarted_broker_is_seen_with_a_new_boot_id(registries: Registries) -> None:
    one, two = registries.open(1), registries.open(2)
    until(lambda: len(one.membership().brokers) == 2)
    before = one.membership().brokers[1].boot_id
    two.close()
    registries.open(2)
    until(lambda: [b.boot_id for b in one.membership().brokers[1:]] not in ([], [before]))
