"""Registries in one part of a real ZooKeeper, each with a data directory in memory."""

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from kazoo.client import KazooClient

from ringlog.registry.errors import NotController, RegistryAway
from ringlog.registry.model import Assignment, BrokerInfo, TopicInfo, TopicState
from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings
from ringlog.registry.zookeeper.registry import ZooKeeperRegistry, fetch_cluster_id
from ringlog.storage.fs.memory import MemoryDirectory

SESSION_MS = 6000
"""Outlives a stall of this machine of 3 s. Who waits for the end of one asks for a short one."""
SHORT_SESSION_MS = 1500
RENEWED_SOON_MS = 3000
"""For who waits until a session is given up whose server was away: one and a half of it."""
PATIENCE_S = 60.0
CLUSTER = "11111111-2222-3333-4444-555555555555"

T = TypeVar("T")


def until(
    condition: Callable[[], T | None],
    *,
    patience_s: float = PATIENCE_S,
    seen: Callable[[], object] = str,
) -> T:
    """Wait until `condition` gives something true, and give that; else fail with what is `seen`."""
    pause = threading.Event()
    end_s = time.monotonic() + patience_s
    while True:
        found = condition()
        if found:
            return found
        assert time.monotonic() < end_s, f"waited in vain {seen()}"
        pause.wait(0.005)


def topic(name: str = "orders", number: int = 1, replicas: tuple[int, ...] = (1, 2)) -> TopicInfo:
    """A topic that is being created."""
    return TopicInfo(
        name,
        bytes([number]) * 16,
        TopicState.CREATING,
        {},
        (Assignment(replicas),),
        created_ms=1_700_000_000_000,
        request_id=bytes([number]) * 8,
    )


class World:
    """Brokers' registries of one cluster."""

    def __init__(self, hosts: str, session_timeout_ms: int = SESSION_MS) -> None:
        self.hosts = hosts
        self._session_timeout_ms = session_timeout_ms
        self.directories: dict[int, MemoryDirectory] = {}
        self._stack = contextlib.ExitStack()
        self._boots = 0

    def settings(self, hosts: str = "", **more: object) -> ZooKeeperSettings:
        """Those of these tests."""
        values: dict[str, object] = {
            "hosts": hosts or self.hosts,
            "session_timeout_ms": self._session_timeout_ms,
            "start_timeout_ms": 30_000,
            "change_timeout_ms": 30_000,
            **more,
        }
        return ZooKeeperSettings(**values)  # type: ignore[arg-type]  # as the fields say

    def fetch(self, settings: ZooKeeperSettings | None = None, propose: str = CLUSTER) -> str:
        """The cluster id, made if absent."""
        return fetch_cluster_id(settings or self.settings(), propose=propose, stopping=_never)

    def open(
        self,
        broker_id: int,
        *,
        settings: ZooKeeperSettings | None = None,
        directory_id: str = "",
        cluster_id: str = CLUSTER,
        stopping: Callable[[], bool] | None = None,
    ) -> ZooKeeperRegistry:
        """Start a broker's registry on its directory."""
        if broker_id not in self.directories:
            self.directories[broker_id] = MemoryDirectory()
            self.directories[broker_id].create()
        self._boots += 1
        me = BrokerInfo(
            broker_id,
            f"127.0.0.1:{5000 + broker_id}",
            boot_id=f"boot-{self._boots}",
            directory_id=directory_id or f"directory-{broker_id}",
        )
        registry = ZooKeeperRegistry.open(
            settings or self.settings(),
            self.directories[broker_id],
            cluster_id,
            me,
            rng=random.Random(self._boots),
            stopping=stopping or _never,
        )
        self._stack.callback(registry.close)
        return registry

    @contextlib.contextmanager
    def client(self, hosts: str = "") -> Iterator[KazooClient]:
        """A plain client, to look and to tamper."""
        client = KazooClient(hosts or self.hosts)
        client.start(timeout=PATIENCE_S)
        try:
            yield client
        finally:
            client.stop()
            client.close()

    def close(self) -> None:
        """Close what was opened."""
        self._stack.close()


def controller_of(*registries: ZooKeeperRegistry) -> ZooKeeperRegistry:
    """Wait until all are in step with ZooKeeper and agree on one of `registries` as controller."""

    def agreed() -> ZooKeeperRegistry | None:
        threads = [registry._thread for registry in registries]
        if any(not thread.link.is_connected or thread._must_resync for thread in threads):
            return None
        ids = {registry.membership().controller_id for registry in registries}
        return next((r for r in registries if ids == {broker_of(r)}), None)

    return until(agreed)


def create(made: TopicInfo, *registries: ZooKeeperRegistry) -> None:
    """Create a topic by whoever is the controller; again when a stall has cost its session.

    It is the same request then, and made once.
    """

    def is_made() -> bool:
        try:
            controller_of(*registries).create_topic(made)
        except (RegistryAway, NotController):
            return False
        return True

    until(is_made)


def broker_of(registry: ZooKeeperRegistry) -> int:
    """Its broker id."""
    return registry._me.broker_id


def crash(registry: ZooKeeperRegistry) -> None:
    """End it as kill -9 does: nothing more is sent, and its session stays until it expires."""
    link = registry._thread.link
    link._handler.give_up()
    until(lambda: not link.is_connected)
    registry.close()


def _never() -> bool:
    return False
