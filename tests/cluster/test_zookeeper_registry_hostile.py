"""The ZooKeeper registry with malformed znodes, ACLs, chroots and feature levels.

A malformed znode affects only the topic or broker that it describes, and errors give its path.
"""

from collections.abc import Iterator

import msgspec
import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.security import make_digest_acl

from ringlog.registry.errors import RegistryRefused, TopicTooLarge
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.local_cache import RegistryCache
from ringlog.registry.zookeeper.password import change_password
from ringlog.registry.zookeeper.znodes import MAX_NODE_BYTES
from tests.fixtures.registries import (
    CLUSTER,
    QUICK_RENEWAL_SESSION_MS,
    Registries,
    controller_of,
    create,
    topic,
)
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperChroot, ZooKeeperProcess, zookeeper_client

GARBAGE = {
    "no json": b"\xff\xfe{",
    "empty": b"",
    "too large": b" " * (MAX_NODE_BYTES + 1),
    "deep": b'{"format":1,"x":' + b"[" * 100_000,
    "another type": b'{"format":1,"topic_uuid":7}',
    "newer": b'{"format":99}',
    "huge number": b'{"format":1' + b"0" * 5000 + b"}",
}


@pytest.fixture
def world(zookeeper: ZooKeeperChroot) -> Iterator[Registries]:
    with Registries(zookeeper.hosts) as made:
        yield made


@pytest.mark.parametrize("kind", GARBAGE)
def test_malformed_topic_znode_affects_only_that_topic(world: Registries, kind: str) -> None:
    world.fetch()
    one = world.open(1)
    controller_of(one)
    one.create_topic(topic("good", 1))
    one.create_topic(topic("bad", 2))
    known = one.view()
    with world.client() as client:
        client.set("/ringlog/topics/bad", GARBAGE[kind])
    two = world.open(2)
    assert list(two.view().topics) == ["good"]
    one.close()
    controller_of(two)
    again = world.open(1)
    assert again.view() == known  # its cached copy still has the topic
    two.alter_topic("good", b"", {"retention.ms": "1"})
    with pytest.raises(RegistryRefused, match="topics/bad"):
        two.create_topic(topic("bad", 3))
    until(lambda: again.view().topics["good"].config)
    again_two = again.view().topics
    assert again_two["bad"] == known.topics["bad"]


@pytest.mark.parametrize("kind", GARBAGE)
def test_malformed_broker_znode_affects_only_that_broker(world: Registries, kind: str) -> None:
    world.fetch()
    one = world.open(1)
    with world.client() as client:
        client.create("/ringlog/brokers/ids/7", GARBAGE[kind])
        client.create("/ringlog/brokers/ids/no number")
        two = world.open(2)
        until(lambda: len(one.membership().brokers) == 2)
        assert [broker.broker_id for broker in two.membership().brokers] == [1, 2]
        with pytest.raises(RegistryRefused, match="brokers/ids/7 is invalid"):
            world.open(7)


def test_malformed_journal_blocks_changes_until_restored(world: Registries) -> None:
    world.fetch()
    # Use a short session, because the registry rechecks on each heartbeat (a sixth of the timeout).
    one = world.open(1, settings=world.settings(session_timeout_ms=QUICK_RENEWAL_SESSION_MS))
    create(topic(), one)
    known = one.view()
    with world.client() as client:
        good, _ = client.get("/ringlog/topics")
        for garbage in (*GARBAGE.values(), b'{"format":1,"version":9,"stamp":"","recent":[]}'):
            client.set("/ringlog/topics", garbage)
            until(lambda: "znode /ringlog/topics is invalid" in one.membership().trouble)
            assert one.view() is known
            with pytest.raises(RegistryRefused, match="znode /ringlog/topics"):
                one.create_topic(topic("b", 2))
            client.set("/ringlog/topics", good)
            until(lambda: one.membership().connected)
    create(topic("b", 2), one)


def test_manually_created_controller_znode_is_reported(world: Registries) -> None:
    world.fetch()
    with world.client() as client:
        client.create("/ringlog/controller", b'{"format":1,"broker_id":9,"epoch":9,"boot_id":"x"}')
        one = world.open(1)
        until(lambda: "created manually" in one.membership().trouble)
        assert one.membership().connected
        client.delete("/ringlog/controller")
        controller_of(one)
        until(lambda: not one.membership().trouble)


def test_malformed_controller_epoch_is_reported_until_restored(world: Registries) -> None:
    world.fetch()
    with world.client() as client:
        good, _ = client.get("/ringlog/controller_epoch")
        client.set("/ringlog/controller_epoch", b"x")
        one = world.open(1)
        until(lambda: "controller_epoch" in one.membership().trouble)
        client.set("/ringlog/controller_epoch", good)
        controller_of(one)


def test_newer_feature_level_is_rejected(world: Registries) -> None:
    world.fetch()
    one = world.open(1)
    with world.client() as client:
        client.set("/ringlog/feature_level", znodes.encode_feature_level(99))
    for start in (world.fetch, lambda: world.open(2)):
        with pytest.raises(RegistryRefused, match="feature level 99, but this version supports"):
            start()
    # A running broker continues until its next full resync, and then reports the feature level.
    seen = one.membership()
    assert seen.connected or "feature level 99" in seen.trouble


def test_newer_feature_level_in_cached_copy_is_rejected(world: Registries) -> None:
    world.fetch()
    world.open(1).close()
    keeper = RegistryCache(world.directories[1])
    kept = keeper.load(CLUSTER)
    assert kept is not None
    keeper.save(msgspec.structs.replace(kept, feature_level=99))
    with pytest.raises(RegistryRefused, match="feature level 99"):
        world.open(1, settings=world.settings("127.0.0.1:1"))


def test_chroot_is_created_and_missing_parent_is_reported(world: Registries) -> None:
    hosts = f"{world.hosts}/below"
    world.fetch(world.settings(hosts))
    one = world.open(1, settings=world.settings(hosts))
    controller_of(one)
    with world.client() as client:
        assert client.exists("/below/ringlog/brokers/ids/1")
        assert not client.exists("/ringlog")
    with pytest.raises(RegistryRefused, match=r"its parent .*/absent does not exist"):
        world.fetch(world.settings(f"{world.hosts}/absent/below"))


def test_credentials_restrict_access_to_all_znodes(world: Registries) -> None:
    settings = world.settings(credentials=("ringlog", "secret"))
    world.fetch(settings)
    one = world.open(1, settings=settings)
    controller_of(one)
    one.create_topic(topic())
    mine = make_digest_acl("ringlog", "secret", all=True)
    with world.client() as client:
        paths = [*znodes.FIXED_NODES, znodes.CONTROLLER, "/ringlog/topics/orders"]
        for path in [*paths, "/ringlog/brokers/ids/1"]:
            with pytest.raises(NoAuthError):
                client.get(path)
    insider = KazooClient(world.hosts, auth_data=[("digest", "ringlog:secret")])
    insider.start()
    try:
        for path in [*paths, "/ringlog/brokers/ids/1"]:
            acls = insider.get_acls(path)[0]
            assert (acls[0], {one.id.scheme for one in acls}) == (mine, {"digest"})
    finally:
        insider.stop()
        insider.close()
    for wrong in (None, ("ringlog", "guess")):
        with pytest.raises(RegistryRefused, match="denied this broker access to znode") as info:
            world.fetch(world.settings(credentials=wrong))
        assert "zookeeper_auth_file" in info.value.hint
        assert "secret" not in str(info.value)
    assert "secret" not in repr(one.membership())


def test_world_writable_znodes_are_rejected_when_credentials_are_set(world: Registries) -> None:
    world.fetch()
    one = world.open(1)
    controller_of(one)
    one.create_topic(topic())
    one.close()
    settings = world.settings(credentials=("ringlog", "secret"))
    for start in (lambda: world.fetch(settings), lambda: world.open(1, settings=settings)):
        with pytest.raises(RegistryRefused, match="/ringlog can be written by anyone") as info:
            start()
        assert "zookeeper-password" in info.value.hint
    closed = [make_digest_acl("ringlog", "secret", all=True)]
    with world.client() as client:
        for path in reversed(znodes.FIXED_NODES):
            client.set_acls(path, closed)
    with pytest.raises(RegistryRefused, match="/ringlog/topics/orders can be written"):
        world.open(1, settings=settings)
    with world.client() as client:
        client.set_acls("/ringlog/topics/orders", closed)
        client.set_acls("/ringlog/balance", closed)
    one = world.open(1, settings=settings)
    assert "orders" in controller_of(one).view().topics


def test_topic_too_large_for_a_znode_is_rejected(world: Registries) -> None:
    world.fetch()
    one = world.open(1)
    controller_of(one)
    config = {f"k{number}": "x" * 1000 for number in range(1000)}
    with pytest.raises(TopicTooLarge, match=r"would have \d+ bytes; the limit is"):
        one.create_topic(
            topic().__class__("big", b"\x01" * 16, topic().state, config, topic().partitions, 1)
        )
    one.create_topic(topic())


def test_an_unknown_digest_algorithm_locks_nobody_out(tmp_path):
    config = {"DigestAuthenticationProvider.digestAlg": "SHA-512"}
    with (
        ZooKeeperProcess(tmp_path, config=config) as server,
        Registries(server.address) as world,
        zookeeper_client(server.address) as client,
    ):
        client.create("/ringlog")
        with pytest.raises(RegistryRefused, match="hashes passwords"):
            change_password(world.settings(), ("ringlog", "secret"))
        assert client.get_children("/ringlog") == []


def test_a_server_with_another_digest_algorithm_accepts_the_password(tmp_path):
    with (
        ZooKeeperProcess(
            tmp_path, config={"DigestAuthenticationProvider.digestAlg": "SHA3-256"}
        ) as server,
        Registries(server.address) as world,
    ):
        with pytest.raises(RegistryRefused, match="outside ASCII"):
            world.fetch(world.settings(credentials=("ringlog", "grün")))
        settings = world.settings(credentials=("ringlog", "secret"))
        world.fetch(settings)
        one = world.open(1, settings=settings)
        controller_of(one)
        assert one.create_topic(topic()).name == "orders"
        with zookeeper_client(server.address, auth_data=[("digest", "ringlog:secret")]) as client:
            client.set_acls("/ringlog", [make_digest_acl("ringlog", "secret", all=True)])
            with pytest.raises(NoAuthError):  # so this server does not use SHA-1
                client.get("/ringlog")
