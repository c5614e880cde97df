"""The registry on ZooKeeper servers with ACLs, quotas, enforced authentication or an ensemble."""

import logging
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, READ_ACL_UNSAFE

from ringlog.registry.errors import RegistryRefused, RegistryUnreachable
from ringlog.registry.zookeeper.registry import fetch_cluster_id
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.registries import CLUSTER, Registries, controller_of, create, topic
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import MAX_SESSION_MS, ZooKeeperProcess, zookeeper_client

CREDENTIALS = ("ringlog", "secret")


@pytest.fixture(scope="module")
def strict(tmp_path_factory):
    """A server that enforces quotas and digest authentication."""
    config = {
        "enforceQuota": "true",
        "enforce.auth.enabled": "true",
        "enforce.auth.schemes": "digest",
    }
    with ZooKeeperProcess(tmp_path_factory.mktemp("strict"), config=config) as server:
        yield server


def test_existing_chroot_under_a_locked_parent_is_used(zookeeper):
    with zookeeper_client(zookeeper.hosts) as client:
        client.create("/ours", acl=OPEN_ACL_UNSAFE)
        client.set_acls("/", READ_ACL_UNSAFE)
    assert Registries(f"{zookeeper.hosts}/ours").fetch() == CLUSTER
    with pytest.raises(RegistryRefused, match=r"denied .*/missing"):
        Registries(f"{zookeeper.hosts}/missing").fetch()


def test_required_authentication_is_reported(strict):
    with Registries(f"{strict.address}/auth") as world:
        with pytest.raises(RegistryRefused, match="requires authentication") as refusal:
            world.fetch()
        assert "zookeeper_auth_file" in refusal.value.hint
        assert world.fetch(world.settings(credentials=CREDENTIALS)) == CLUSTER
        with pytest.raises(RegistryRefused, match="requires authentication"):
            world.open(1)


def test_exceeded_quota_is_reported_and_changes_work_after_it_is_lifted(strict):
    auth = [("digest", ":".join(CREDENTIALS))]
    quota = "/zookeeper/quota/quota/ringlog/topics"
    with (
        Registries(f"{strict.address}/quota") as world,
        zookeeper_client(strict.address, auth_data=auth) as client,
    ):
        settings = world.settings(credentials=CREDENTIALS)
        world.fetch(settings)
        registry = controller_of(world.open(1, settings=settings))
        limits = b"count=-1,bytes=-1=;countHardLimit=1"
        client.create(f"{quota}/zookeeper_limits", limits, makepath=True)
        client.create(f"{quota}/zookeeper_stats", b"count=0,bytes=0")
        with pytest.raises(RegistryRefused, match="topics/orders would exceed a ZooKeeper quota"):
            create(topic(), registry)
        client.delete(quota, recursive=True)
        create(topic(), registry)
        assert list(registry.view().topics) == ["orders"]


def test_session_timeout_changed_by_the_server_is_logged(registries, caplog):
    registries.open(1)
    assert "granted" not in caplog.text
    registries.open(2, settings=registries.settings(session_timeout_ms=2 * MAX_SESSION_MS))
    assert caplog.text.count(f"granted a session timeout of {MAX_SESSION_MS} ms") == 1


def test_wait_for_zookeeper_is_logged_before_it_times_out(caplog):
    caplog.set_level(logging.INFO)
    address = f"{HOST}:{free_port()}"
    line = f"waiting up to 30 s for ZooKeeper at {address}"
    with Registries(address) as world:
        with pytest.raises(RegistryUnreachable):
            fetch_cluster_id(
                world.settings(), propose=CLUSTER, stopping=lambda: line in caplog.text
            )
        assert caplog.text.count(line) == 1
        with pytest.raises(RegistryUnreachable, match="interrupted"):
            world.open(1, stopping=lambda: caplog.text.count(line) == 2)


@pytest.fixture
def ensemble(tmp_path):
    """Three servers that form a quorum."""
    config = {f"server.{n}": f"{HOST}:{free_port()}:{free_port()}" for n in range(3)}
    config |= {"initLimit": "60", "syncLimit": "20"}
    servers = [ZooKeeperProcess(tmp_path / str(n), config=config) for n in range(3)]
    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        for number, server in enumerate(servers):
            server.data.mkdir()
            (server.data / "myid").write_text(str(number))
            stack.callback(server.kill)
        list(pool.map(ZooKeeperProcess.start, servers))  # none is ready without a quorum
        yield servers


def test_frozen_server_is_left_before_the_registration_expires(ensemble, caplog):
    follower = next(one for one in ensemble if "Mode: follower" in one.four_letter("srvr"))
    others = [one for one in ensemble if one is not follower]
    hosts = ",".join(server.address for server in ensemble)
    with Registries(hosts, session_timeout_ms=12_000) as world:
        world.fetch()

        def open_on_the_follower():
            registry = world.open(1)
            return registry if "sid=" in follower.four_letter("cons") else registry.close()

        registry = controller_of(until(open_on_the_follower))
        epoch = registry.membership().controller_epoch
        # The worst moment to freeze is at a heartbeat, since the next one is furthest away.
        next_heartbeat_ms = registry._thread._heartbeat_ms
        until(lambda: registry._thread._heartbeat_ms > next_heartbeat_ms)
        os.kill(follower.pid, signal.SIGSTOP)
        until(lambda: any("sid=" in server.four_letter("cons") for server in others))
        registry.create_topic(topic())
        assert registry.membership().controller_epoch == epoch
        assert "no longer registered" not in caplog.text
