"""The ZooKeeper registry against a real, healthy server."""

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ringlog.registry.errors import (
    NotController,
    RegistryLost,
    RegistryRefused,
    RegistryUnreachable,
    TopicExists,
    TopicMissing,
)
from ringlog.registry.interface import Membership
from ringlog.registry.model import Assignment, BrokerInfo, TopicState
from ringlog.registry.plan import Move, Plan, PlanKind
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.connection import ZooKeeperLink
from ringlog.registry.zookeeper.local_cache import FILE_NAME
from ringlog.registry.zookeeper.plan_nodes import KEPT_PLANS
from ringlog.registry.zookeeper.registration import Phase
from ringlog.registry.zookeeper.thread import RegistryThread
from ringlog.registry.zookeeper.znodes import Op
from tests.fixtures.registries import CLUSTER, Registries, broker_of, controller_of, crash, topic
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import SHORT_SESSION_MS, ZooKeeperProcess


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZooKeeperProcess]:
    with ZooKeeperProcess(tmp_path_factory.mktemp("zookeeper")) as process:
        yield process


@pytest.fixture
def world(server: ZooKeeperProcess, request: pytest.FixtureRequest) -> Iterator[Registries]:
    with Registries(f"{server.address}/{request.node.name}") as made:
        yield made


def test_first_start_creates_cluster_id_and_later_starts_read_it(world: Registries) -> None:
    assert world.fetch(propose=CLUSTER) == CLUSTER
    assert world.fetch(propose="another") == CLUSTER


def test_concurrent_first_starts_agree_on_cluster_id(world: Registries) -> None:
    proposals = [f"cluster-{number}" for number in range(5)]
    found: list[str] = []
    threads = [
        threading.Thread(target=lambda text=text: found.append(world.fetch(propose=text)))
        for text in proposals
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(found) == 5
    assert len(set(found)) == 1


def test_topic_lifecycle_is_visible_to_every_broker(world: Registries) -> None:
    world.fetch()
    one, two = world.open(1), world.open(2)
    controller = controller_of(one, two)
    made = controller.create_topic(topic())
    assert made.state is TopicState.CREATING
    assert controller.create_topic(topic()) == made  # a retry with the same request id
    online = controller.set_online("orders", made.topic_uuid)
    assert online.state is TopicState.ONLINE
    altered = controller.alter_topic("orders", b"", {"retention.ms": "5"})
    assert altered.config == {"retention.ms": "5"}
    grown = controller.add_partitions("orders", b"", [Assignment((2, 1))], first=1)
    assert grown.partitions[1].creating
    until(lambda: one.view() == two.view())
    assert two.view().topics["orders"] == grown
    controller.mark_deleting("orders", made.topic_uuid)
    controller.remove_topic("orders", made.topic_uuid, pending=[1, 2])
    controller.confirm_deleted(made.topic_uuid, [1])
    until(lambda: one.view() == two.view())
    assert two.view().deleted[made.topic_uuid.hex()].pending == (2,)
    controller.confirm_deleted(made.topic_uuid, [2])
    until(lambda: one.view() == two.view())
    assert not one.view().topics
    assert not one.view().deleted
    assert one.view().version == 8


def test_rejected_change_leaves_view_unchanged(world: Registries) -> None:
    world.fetch()
    one = world.open(1)
    controller_of(one)
    one.create_topic(topic())
    before = one.view()
    with pytest.raises(TopicExists):
        one.create_topic(topic("Orders", 2))
    with pytest.raises(TopicMissing):
        one.set_online("absent", b"")
    assert one.view() is before


def test_only_the_controller_changes_topics(world: Registries) -> None:
    world.fetch()
    one, two = world.open(1), world.open(2)
    controller = controller_of(one, two)
    other = two if controller is one else one
    with pytest.raises(NotController, match=f"broker {broker_of(controller)}"):
        other.create_topic(topic())
    assert not other.view().topics


def test_change_is_visible_and_notified_before_method_returns(world: Registries) -> None:
    world.fetch()
    one = world.open(1)
    controller_of(one)
    returned = threading.Event()
    seen: list[tuple[int, bool]] = []
    one.subscribe(lambda: seen.append((one.view().version, returned.wait(0.2))))
    one.create_topic(topic())
    returned.set()
    assert one.view().version == 1
    assert (1, False) in seen


def test_another_broker_becomes_controller_when_controller_leaves(world: Registries) -> None:
    world.fetch()
    one, two = world.open(1), world.open(2)
    controller = controller_of(one, two)
    other = two if controller is one else one
    epoch = controller.membership().controller_epoch
    controller.close()
    until(lambda: other.membership().controller_id == broker_of(other))
    assert other.membership().controller_epoch == epoch + 1
    until(lambda: len(other.membership().brokers) == 1)  # the broker list has its own watch
    assert [broker.broker_id for broker in other.membership().brokers] == [broker_of(other)]
    other.create_topic(topic())


def test_deposed_controller_is_fenced_by_epoch(world: Registries) -> None:
    world.fetch()
    one = world.open(1)
    controller_of(one)
    with world.client() as client:
        data, _ = client.get("/ringlog/controller_epoch")
        client.set("/ringlog/controller_epoch", data)  # bump the znode version, as an election does
    with pytest.raises(NotController):
        one.create_topic(topic())
    assert not one.view().topics
    until(lambda: one.membership().controller_epoch == 2)  # it is elected again
    one.create_topic(topic())


def test_restarted_broker_catches_up_from_its_cached_copy(world: Registries) -> None:
    world.fetch()
    one, two = world.open(1), world.open(2)
    controller = controller_of(one, two)
    controller.create_topic(topic("a", 1))
    until(lambda: one.view() == two.view())
    other = two if controller is one else one
    other.close()
    for number in range(2, 80):  # more changes than the journal holds
        controller.create_topic(topic(f"t{number}", number))
    controller.mark_deleting("t5", b"")
    controller.remove_topic("t5", b"\x05" * 16)
    again = world.open(broker_of(other))
    until(lambda: again.view() == controller.view())
    assert "t5" not in again.view().topics
    assert len(again.view().topics) == 78


def test_start_completes_only_after_own_registration_is_visible(
    world: Registries, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[Membership] = []
    start = RegistryThread.start

    def watched(thread: RegistryThread) -> None:
        set_sync_done = thread.first_sync_done.set

        def on_sync_done() -> None:
            seen.append(thread.membership)
            set_sync_done()

        monkeypatch.setattr(thread.first_sync_done, "set", on_sync_done)
        start(thread)

    monkeypatch.setattr(RegistryThread, "start", watched)
    world.fetch()
    world.open(1)
    assert seen[0].connected
    assert [broker.broker_id for broker in seen[0].brokers] == [1]


def test_explicit_refresh_finds_newly_registered_brokers(
    world: Registries, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.fetch()
    one = world.open(1)
    # Disable the watch, which would report the new brokers about 100 ms later.
    monkeypatch.setattr(one._thread.member, "on_brokers_signal", lambda _now_ms: None)
    for number in (2, 3):
        world.open(number)
    one.refresh_brokers()
    assert [broker.broker_id for broker in one.membership().brokers] == [1, 2, 3]


def test_duplicate_broker_id_is_rejected(world: Registries) -> None:
    world.fetch()
    world.open(1)
    world.directories.pop(1)
    with pytest.raises(
        RegistryRefused, match=r"id 1 is taken by the live broker at 127.0.0.1:5001"
    ):
        world.open(1, directory_id="another")


def test_crashed_broker_waits_for_its_previous_session(world: Registries) -> None:
    world.fetch()
    # Long enough that a machine stall does not expire the session before the check below.
    one = world.open(1, settings=world.settings(session_timeout_ms=4000))
    crash(one)
    with world.client() as client:
        assert client.exists("/ringlog/brokers/ids/1")
    again = world.open(1)
    membership = again.membership()
    assert membership.connected
    assert membership.brokers[0].boot_id == again._me.boot_id


def test_registration_fails_if_znode_appears_concurrently(
    world: Registries, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.fetch()
    transact = ZooKeeperLink.transact
    theirs = znodes.encode_broker(BrokerInfo(1, "there:1", boot_id="x", directory_id="y"))

    def late(link: ZooKeeperLink, operations: Sequence[Op]) -> list[int]:
        path = operations[0].path
        if path == "/ringlog/brokers/ids/1" and not client.exists(path):
            client.create(path, theirs)
        return transact(link, operations)

    with world.client() as client:
        monkeypatch.setattr(ZooKeeperLink, "transact", late)
        with pytest.raises(RegistryRefused, match="taken by the live broker at there:1"):
            world.open(1)
        assert client.get("/ringlog/brokers/ids/1")[0] == theirs


def test_directory_in_use_twice_is_rejected_after_waiting(world: Registries) -> None:
    world.fetch()
    world.open(1)
    copy = world.directories.pop(1)
    assert copy.exists(FILE_NAME)
    short = world.settings(session_timeout_ms=SHORT_SESSION_MS)  # it waits for two session timeouts
    with pytest.raises(RegistryRefused, match="in use twice"):
        world.open(1, settings=short)  # same directory id, different boot id


def test_registry_of_another_cluster_is_rejected(world: Registries) -> None:
    world.fetch()
    with pytest.raises(RegistryRefused, match="belongs to cluster"):
        world.open(1, cluster_id="another")


def refuse_broker_two(world: Registries) -> None:
    with pytest.raises(RegistryRefused, match="belongs to cluster"):
        world.open(2, cluster_id="another")


def test_a_refused_broker_of_another_cluster_is_reported_and_stops_nothing(world) -> None:
    world.fetch()
    one = world.open(1)
    refuse_broker_two(world)
    text = until(lambda: one.membership().second_cluster)
    assert "broker 2 at 127.0.0.1:5002 has the data of another cluster, another," in text
    assert world.open(3).membership().second_cluster == text
    assert one.membership().connected


@pytest.mark.parametrize("end", ["deleted", "expired", "joined"])
def test_the_report_of_another_cluster_ends(world, monkeypatch, end) -> None:
    world.fetch()
    one = world.open(1)
    refuse_broker_two(world)
    until(lambda: one.membership().second_cluster)
    if end == "deleted":
        with world.client() as client:
            client.delete("/ringlog/second_cluster")
    elif end == "expired":
        monkeypatch.setattr("ringlog.registry.zookeeper.second_cluster.LIFETIME_MS", 0)
    else:
        world.open(2)
    until(lambda: not one.membership().second_cluster)


def test_new_broker_rejects_registry_without_cluster_id(world: Registries) -> None:
    world.fetch()
    with world.client() as client:
        client.delete("/ringlog/cluster_id")
    with pytest.raises(RegistryRefused, match="has no cluster id"):
        world.fetch()
    with pytest.raises(RegistryLost, match="wiped"):
        world.open(1)


def test_start_without_zookeeper_lists_the_addresses_tried(tmp_path: Path) -> None:
    world = Registries("127.0.0.1:1,127.0.0.1:2/x")
    settings = world.settings(start_timeout_ms=2000)
    with ThreadPoolExecutor() as pool:  # in parallel, since each retries until its timeout
        fetched, opened = (
            pool.submit(world.fetch, settings),
            pool.submit(world.open, 1, settings=settings),
        )
    with pytest.raises(
        RegistryUnreachable, match=r"127\.0\.0\.1:1 \(.*refused.*\), 127\.0\.0\.1:2"
    ) as info:
        opened.result()
    assert "start ZooKeeper" in info.value.hint
    with pytest.raises(RegistryUnreachable, match="refused"):
        fetched.result()


def test_start_can_be_interrupted() -> None:
    world = Registries("127.0.0.1:1")
    settings = world.settings(start_timeout_ms=60_000)
    with pytest.raises(RegistryUnreachable):
        world.open(1, settings=settings, stopping=lambda: True)


def test_newest_sixteen_plans_are_kept(world: Registries) -> None:
    world.fetch()
    one, two = world.open(1), world.open(2)
    controller = controller_of(one, two)
    plans = [_plan(number) for number in range(KEPT_PLANS + 3)]
    for plan in plans:
        controller.store_plan(plan)
    assert controller.plans() == plans[:2:-1]
    other = two if controller is one else one
    assert other.plans() == plans[:2:-1]
    with pytest.raises(NotController):
        other.store_plan(_plan(99))


def test_adoption_publishes_standalone_topics(world: Registries) -> None:
    world.fetch()
    one, two = world.open(1), world.open(2)
    controller = controller_of(one, two)
    other = two if controller is one else one
    mine = [topic("a", 1, (0,)), topic("b", 2, (0,))]
    other.adopt(mine)
    other.adopt(mine)
    adopted = other.view().topics["a"]
    assert adopted.state is TopicState.ONLINE
    assert adopted.topic_uuid == mine[0].topic_uuid
    directory = next(
        broker.directory_id
        for broker in other.membership().brokers
        if broker.broker_id == broker_of(other)
    )
    row = Assignment((broker_of(other),), directories=(directory,) if directory else ())
    assert adopted.partitions == (row,)
    assert other.view().version == 2
    until(lambda: one.view() == two.view())
    with pytest.raises(RegistryRefused, match="cannot adopt topic"):
        controller.adopt([topic("c", 3), topic("A", 9)])
    assert "c" not in controller.view().topics
    controller.create_topic(topic("d", 4))  # the controller can still append to the journal


def test_concurrent_changes_from_two_registries_are_each_applied_once(world: Registries) -> None:
    world.fetch()
    one, two = world.open(1), world.open(2)
    controller = controller_of(one, two)
    other = two if controller is one else one
    adopted = [topic(f"a{number}", number) for number in range(30)]
    thread = threading.Thread(target=other.adopt, args=(adopted,))
    thread.start()
    for number in range(30, 60):
        controller.create_topic(topic(f"c{number}", number))
    thread.join()
    until(lambda: one.view() == two.view() and one.view().version == 60)
    assert len(one.view().topics) == 60


@pytest.mark.own_process
def test_close_deregisters_immediately_and_leaks_no_thread(world: Registries) -> None:
    before = set(threading.enumerate())  # may include a permanent pyzmq thread from earlier tests
    world.fetch()
    one, two = world.open(1), world.open(2)
    until(lambda: len(one.membership().brokers) == 2)
    two.close()
    two.close()
    with world.client() as client:
        assert not client.exists("/ringlog/brokers/ids/2")
    until(lambda: len(one.membership().brokers) == 1)
    one.close()
    until(lambda: set(threading.enumerate()) <= before)
    assert not one.membership().connected
    with pytest.raises(RegistryUnreachable, match="closed"):
        one.create_topic(topic())


def test_opened_registry_is_in_registered_phase(world: Registries) -> None:
    world.fetch()
    one = world.open(1)
    assert one._thread.member.registration.phase is Phase.REGISTERED
    assert one.failure() is None


def _plan(number: int) -> Plan:
    move = Move("orders", b"\x01" * 16, 0, (1, 2), (2, 3), 4)
    return Plan(f"{number:032x}", PlanKind.JOIN, 3, -1, 0, 7, 1000 + number, (move,), 12)
