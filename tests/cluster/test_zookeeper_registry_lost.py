"""The registry ignores a wiped or restored ZooKeeper until `republish` rewrites it."""

import json
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from ringlog.registry.errors import RegistryLost, RegistryRefused
from ringlog.registry.zookeeper.registry import ZooKeeperRegistry
from ringlog.registry.zookeeper.znodes import MAX_RECENT, encode_cluster_id
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.registries import (
    CLUSTER,
    QUICK_RENEWAL_SESSION_MS,
    Registries,
    broker_of,
    controller_of,
    create,
    topic,
)
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperProcess


@pytest.fixture
def world(own_zookeeper: ZooKeeperProcess) -> Iterator[Registries]:
    with Registries(own_zookeeper.address, QUICK_RENEWAL_SESSION_MS) as made:
        made.fetch()
        yield made


def await_lost(*registries: ZooKeeperRegistry) -> None:
    until(lambda: all(registry.membership().is_lost for registry in registries))


def await_healthy(*registries: ZooKeeperRegistry) -> None:
    def all_well() -> bool:
        seen = [registry.membership() for registry in registries]
        return all(membership.connected and not membership.trouble for membership in seen)

    until(all_well)


def test_wiped_registry_is_ignored_until_republished(
    world: Registries, own_zookeeper: ZooKeeperProcess
) -> None:
    one, two = world.open(1), world.open(2)
    for number in range(1, 8):
        create(topic(f"t{number}", number), one, two)
    controller = controller_of(one, two)
    controller.mark_deleting("t7", b"")
    controller.remove_topic("t7", b"\x07" * 16, pending=[2])
    until(lambda: one.view() == two.view())
    known, epoch = one.view(), one.membership().controller_epoch
    own_zookeeper.kill()
    own_zookeeper.wipe()
    own_zookeeper.start()
    await_lost(one, two)
    assert "wiped" in one.membership().trouble
    assert not one.membership().connected
    assert one.view() is known
    with pytest.raises(RegistryLost, match="wiped"):
        one.create_topic(topic("new", 50))
    with world.client() as client:
        assert client.get_children("/ringlog") == ["objections"]  # no broker has registered
    two.close()
    two = world.open(2)  # a broker that starts now uses its cached copy
    assert two.view() == known
    assert two.membership().is_lost
    one.republish()
    await_healthy(one, two)
    assert one.view().topics == known.topics
    assert one.view().deleted == known.deleted
    assert one.view().version == known.version + 1
    until(lambda: two.view() == one.view())
    assert controller_of(one, two).membership().controller_epoch > epoch
    create(topic("new", 50), one, two)
    with pytest.raises(RegistryRefused, match="has not lost any data"):
        one.republish()


@pytest.mark.parametrize("extra", [{}, {"registration": "?"}], ids=["0.6.0", "unreadable"])
def test_objection_without_a_registration_still_gives_an_address(world: Registries, extra) -> None:
    world.open(1).close()
    objection = {"format": 1, "broker_id": 2, "endpoint": "127.0.0.1:1", "cluster_id": CLUSTER}
    objection |= {"version": 9, "stamp": "0" * 16, **extra}
    with world.client() as client:
        client.create("/ringlog/objections/2-1", json.dumps(objection).encode(), makepath=True)
    one = world.open(1)
    await_lost(one)
    assert one.membership().objector_id == 2
    assert (2, "127.0.0.1:1") in {(row.broker_id, row.endpoint) for row in one.membership().brokers}


def test_restored_registry_is_ignored_until_republished(
    world: Registries, own_zookeeper: ZooKeeperProcess
) -> None:
    one, two = world.open(1), world.open(2)
    create(topic("a", 1), one, two)
    own_zookeeper.stop()
    own_zookeeper.backup()
    own_zookeeper.start()
    create(topic("b", 2), one, two)
    controller_of(one, two).mark_deleting("a", b"")
    until(lambda: one.view() == two.view())
    known = one.view()
    own_zookeeper.kill()
    own_zookeeper.restore()
    own_zookeeper.start()
    await_lost(one, two)
    assert "rolled back" in one.membership().trouble
    assert one.view() is known
    with world.client() as client:
        until(lambda: not client.get_children("/ringlog/brokers/ids"))
        assert not client.exists("/ringlog/topics/b")
    two.republish()
    await_healthy(one, two)
    assert two.view().topics == known.topics
    until(lambda: one.view() == two.view())


def test_restored_and_modified_registry_is_also_ignored(
    world: Registries, own_zookeeper: ZooKeeperProcess
) -> None:
    one = world.open(1)
    create(topic("a", 1), one)
    own_zookeeper.stop()
    own_zookeeper.backup()
    own_zookeeper.start()
    create(topic("b", 2), one)
    known = one.view()
    one.close()
    own_zookeeper.kill()
    own_zookeeper.restore()
    own_zookeeper.start()
    fresh = world.open(3)  # has no cached copy, so it accepts the restored data
    create(topic("c", 3), fresh)
    assert fresh.view().version == known.version
    one = world.open(1)
    assert "rolled back and then changed" in one.membership().trouble
    await_lost(fresh)
    one.close()  # its objection ends with it
    await_healthy(fresh)
    create(topic("d", 4), fresh)
    one = world.open(1)
    assert one.membership().is_lost
    create(topic("e", 5), fresh)  # a broker with an older copy does not stop the others
    assert one.view() == known
    with pytest.raises(RegistryRefused, match="not older than this broker's copy"):
        one.republish()
    with world.client() as client:
        assert "1" not in client.get_children("/ringlog/brokers/ids")


def test_topic_recreated_beyond_journal_range_is_detected_by_uuid(
    world: Registries, own_zookeeper: ZooKeeperProcess
) -> None:
    one = world.open(1)
    controller_of(one)
    own_zookeeper.stop()
    own_zookeeper.backup()
    own_zookeeper.start()
    create(topic("a", 1), one)
    world.directories[1].make_directory("a-0")
    known = one.view()
    one.close()
    own_zookeeper.kill()
    own_zookeeper.restore()
    own_zookeeper.start()
    fresh = world.open(3)  # has no cached copy, so it accepts the restored data
    for number in range(2, MAX_RECENT + 4):
        create(topic(f"t{number}", number), fresh)
    create(topic("a", 200), fresh)
    one = world.open(1)
    assert f"lacks topic 'a' ({'01' * 16})" in one.membership().trouble
    assert one.membership().is_lost
    assert one.view() == known
    with world.client() as client:
        assert "1" not in client.get_children("/ringlog/brokers/ids")


def test_brokers_deregister_when_journal_is_rolled_back_while_connected(world: Registries) -> None:
    one, two = world.open(1), world.open(2)
    create(topic("a", 1), one, two)
    with world.client() as client:
        older, _ = client.get("/ringlog/topics")
        create(topic("b", 2), one, two)
        until(lambda: one.view() == two.view())
        known = one.view()
        client.set("/ringlog/topics", older)
        await_lost(one, two)
        assert one.view() is known
        until(lambda: not client.get_children("/ringlog/brokers/ids"))
        assert not client.exists("/ringlog/controller")
    assert not any(each.membership().controller_id == broker_of(each) for each in (one, two))
    one.republish()
    await_healthy(one, two)
    assert one.view().topics == known.topics


def test_new_cluster_in_wiped_zookeeper_is_rejected(
    world: Registries, own_zookeeper: ZooKeeperProcess
) -> None:
    one = world.open(1)
    controller_of(one)
    with world.client() as client:  # as if it was founded while the broker was cut off
        client.set("/ringlog/cluster_id", encode_cluster_id("another"))
    founder = world.open(2, cluster_id="another")
    own_zookeeper.stop()
    own_zookeeper.start()
    until(lambda: "whose broker 1 at" in founder.membership().trouble)
    until(lambda: "belongs to cluster another" in one.membership().trouble)
    with pytest.raises(RegistryRefused, match="belongs to cluster another"):
        one.create_topic(topic())
    with pytest.raises(RegistryRefused, match="belongs to cluster another"):
        one.republish()
    one.close()
    with pytest.raises(RegistryRefused, match="belongs to cluster another"):
        world.open(1)
    await_healthy(founder)


def test_interrupted_republish_can_be_repeated(
    world: Registries, own_zookeeper: ZooKeeperProcess
) -> None:
    one = world.open(1)
    create(topic("a", 1), one)
    own_zookeeper.kill()
    own_zookeeper.wipe()
    own_zookeeper.start()
    await_lost(one)
    with world.client() as client:
        client.create("/ringlog/topics/left", b"of an attempt", makepath=True)
        client.create("/ringlog/topics/a", b"half")
    one.republish()
    await_healthy(one)
    with world.client() as client:
        assert client.get_children("/ringlog/topics") == ["a"]
    assert broker_of(controller_of(one)) == 1


@pytest.mark.parametrize("loss", [pytest.param("wiped", marks=pytest.mark.long), "rolled back"])
def test_brokers_that_cannot_see_a_loss_are_told(own_zookeeper, loss):
    # The session outlasts the new broker's wait, so only the probe can find the loss in time.
    with Registries(f"{own_zookeeper.address}/shop", 20_000) as world:
        world.fetch()
        newest = world.open(1)
        create(topic("a", 1), newest)
        world.open(2).close()
        own_zookeeper.stop()
        own_zookeeper.backup()
        own_zookeeper.start()
        create(topic("b", 2), newest)
        own_zookeeper.kill()
        if loss == "wiped":
            own_zookeeper.wipe()
        else:
            own_zookeeper.restore()
        own_zookeeper.start()

        with pytest.raises(RegistryLost, match=f"was {loss}: broker 1 at") as refused:
            world.fetch(world.settings(join_wait_ms=5000), propose="another")
        assert "republish --broker 1" in refused.value.hint
        stale = world.open(2)
        with pytest.raises(RegistryLost, match=loss):
            stale.create_topic(topic("b", 3))
        with pytest.raises(RegistryRefused, match=r"broker 1 at .* has a newer copy"):
            stale.republish()

        newest.republish()
        assert world.fetch(propose="another") == CLUSTER
        await_healthy(stale)
        assert set(world.open(3).view().topics) == set(stale.view().topics) == {"a", "b"}


def test_loss_is_reported_although_the_starting_server_ignored_connections(own_zookeeper):
    with Registries(own_zookeeper.address, 20_000) as world, ExitStack() as ignored:
        world.fetch()
        world.open(1)
        own_zookeeper.kill()
        own_zookeeper.wipe()
        with socket.create_server((own_zookeeper.host, own_zookeeper.port)) as starting:
            starting.settimeout(30)
            for _ in ("the session", "the probe"):
                ignored.enter_context(starting.accept()[0])
        own_zookeeper.start()

        with pytest.raises(RegistryLost, match="was wiped: broker 1 at"):
            world.fetch(world.settings(join_wait_ms=5000), propose="another")


def test_loss_in_a_slow_server_is_found_before_the_session_expires(own_zookeeper):
    with CuttingProxy(own_zookeeper.address) as proxy, Registries(proxy.address, 20_000) as world:
        world.fetch()
        old = world.open(1)
        for number in range(1, 8):  # so that the server keeps refusing the old session
            create(topic(f"t{number}", number), old)
        own_zookeeper.kill()
        own_zookeeper.wipe()
        proxy.reply_delay_s = 0.6
        proxy.captured = bytearray()
        own_zookeeper.start()

        until(lambda: b"/ringlog/objections" in proxy.captured, timeout_s=20)
        proxy.reply_delay_s = 0
        await_lost(old)


def test_new_broker_does_not_count_the_time_in_which_the_server_stalls(own_zookeeper):
    with (
        CuttingProxy(own_zookeeper.address) as of_old,
        CuttingProxy(own_zookeeper.address) as of_new,
        Registries(of_old.address, 20_000) as world,
        ThreadPoolExecutor() as pool,
    ):
        world.fetch()
        world.open(1)
        of_old.refuse()
        own_zookeeper.kill()
        own_zookeeper.wipe()
        own_zookeeper.start()
        settings = world.settings(of_new.address, join_wait_ms=5000)
        joining = pool.submit(world.fetch, settings, propose="another")
        until(lambda: "sid=" in own_zookeeper.four_letter("cons"))
        time.sleep(0.3)
        of_new.pause()
        time.sleep(5)
        of_new.restore()
        of_old.restore()

        with pytest.raises(RegistryLost, match="was wiped: broker 1 at"):
            joining.result()


def test_wiped_registry_stays_closed_after_its_brokers_stop(world, own_zookeeper):
    world.open(1).close()
    own_zookeeper.kill()
    own_zookeeper.wipe()
    own_zookeeper.start()
    world.open(1).close()
    with pytest.raises(RegistryRefused, match="has no cluster id"):
        world.fetch(propose="another")
