"""The ZooKeeper registry under outages and network faults, with a real server behind a proxy."""

import threading
import time
from collections.abc import Callable

import pytest

from ringlog.registry.errors import ChangeUnknown, RegistryRefused, RegistryUnreachable
from ringlog.registry.zookeeper.connection import Signal
from ringlog.registry.zookeeper.registration import Phase
from ringlog.registry.zookeeper.registry import ZooKeeperRegistry
from tests.fixtures.cutting_proxy import TO_CLIENT, CuttingProxy, contains, zookeeper_reply_to
from tests.fixtures.registries import (
    QUICK_RENEWAL_SESSION_MS,
    Registries,
    broker_of,
    controller_of,
    create,
    topic,
)
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.zookeeper import SHORT_SESSION_MS, ZooKeeperChroot, ZooKeeperProcess

ATTEMPTS = 5
FAST_S = 15.0
"""The time allowed, on a busy machine, for a call that must not wait for a timeout."""


def open_via_proxy(
    world: Registries, proxy: CuttingProxy, broker_id: int, **more: object
) -> ZooKeeperRegistry:
    chroot = world.hosts.partition("/")[2]
    return world.open(broker_id, settings=world.settings(f"{proxy.address}/{chroot}", **more))


def is_disconnected(registry: ZooKeeperRegistry) -> bool:
    return not registry.membership().connected


def test_outage_fails_changes_but_keeps_cached_metadata(
    own_zookeeper: ZooKeeperProcess,
) -> None:
    world = Registries(own_zookeeper.address, QUICK_RENEWAL_SESSION_MS)
    world.fetch()
    one = world.open(1)
    create(topic(), one)
    known = one.view()
    own_zookeeper.kill()
    until(lambda: is_disconnected(one))
    assert "refused" in until(lambda: one.membership().trouble)
    assert one.membership().controller_id != 1
    began_s = time.monotonic()
    with pytest.raises(RegistryUnreachable, match="ZooKeeper is not responding"):
        one.create_topic(topic("b", 2))
    assert time.monotonic() - began_s < FAST_S  # the change timeout is 30 s
    assert one.view() is known
    one.close()
    restarted = world.open(1, settings=world.settings(start_timeout_ms=200))
    assert restarted.view() == known
    assert [broker.broker_id for broker in restarted.membership().brokers] == [1]
    assert not restarted.membership().connected
    own_zookeeper.start()
    until(lambda: restarted.membership().controller_id == 1)
    assert restarted.membership().connected
    assert not restarted.membership().trouble
    create(topic("b", 2), restarted)
    world.close()


def test_local_session_timer_expires_before_zookeeper_session(
    registries: Registries, proxy: CuttingProxy
) -> None:
    one = open_via_proxy(registries, proxy, 1, session_timeout_ms=QUICK_RENEWAL_SESSION_MS)
    with registries.client() as client:
        for _ in range(ATTEMPTS):
            until(lambda: not is_disconnected(one))
            proxy.pause()
            until(lambda: is_disconnected(one))
            # The znode still exists, unless the machine stalls for the last third of the session.
            if client.exists("/ringlog/brokers/ids/1"):
                return
            proxy.restore()
    raise AssertionError("ZooKeeper expired the session before the local timer did")


def test_black_hole_deposes_controller_which_later_re_registers(
    registries: Registries, proxy: CuttingProxy
) -> None:
    one = open_via_proxy(registries, proxy, 1, session_timeout_ms=QUICK_RENEWAL_SESSION_MS)
    controller_of(one)
    two = registries.open(2)
    with registries.client() as client:
        proxy.pause()
        until(lambda: is_disconnected(one))
        assert one.membership().controller_id != 1
        until(lambda: not client.exists("/ringlog/brokers/ids/1"))
        until(lambda: two.membership().controller_id == 2)
        assert [broker.broker_id for broker in two.membership().brokers] == [2]
        assert is_disconnected(one)
        two.create_topic(topic())
        proxy.restore()
        until(lambda: not is_disconnected(one))
        stat = client.exists("/ringlog/brokers/ids/1")
        assert stat is not None
        assert stat.ephemeralOwner == one._thread.link.session_id
    until(lambda: one.view() == two.view())
    assert one.membership().controller_id == 2
    until(lambda: len(two.membership().brokers) == 2)


def test_recovers_from_black_hole_that_drops_only_responses(
    registries: Registries, proxy: CuttingProxy
) -> None:
    one = open_via_proxy(registries, proxy, 1, session_timeout_ms=SHORT_SESSION_MS)
    proxy.pause(TO_CLIENT)
    until(lambda: is_disconnected(one))
    proxy.restore()
    with registries.client() as client:
        until(lambda: not is_disconnected(one) and client.exists("/ringlog/brokers/ids/1"))


def test_short_disconnect_keeps_session_and_misses_no_change(
    registries: Registries, proxy: CuttingProxy
) -> None:
    two = registries.open(2)
    controller_of(two)
    one = open_via_proxy(registries, proxy, 1, session_timeout_ms=600_000)
    until(lambda: one.membership().controller_id == 2)
    session = one._thread.link.session_id
    away: list[bool] = []
    one.subscribe(lambda: away.append(is_disconnected(one)))
    for number in range(1, 6):
        proxy.refuse()
        proxy.cut()
        two.create_topic(topic(f"t{number}", number))  # broker 1 has no watch at this point
        proxy.restore()
        until(lambda: one.view() == two.view())
    assert away
    assert not any(away)
    assert one._thread.link.session_id == session


def test_broker_whose_id_was_taken_reports_it_and_re_registers_later(
    registries: Registries, proxy: CuttingProxy
) -> None:
    one = open_via_proxy(registries, proxy, 1, session_timeout_ms=SHORT_SESSION_MS)
    proxy.pause()
    with registries.client() as client:
        until(lambda: not client.exists("/ringlog/brokers/ids/1"))
    registries.directories.pop(1)
    thief = registries.open(1, directory_id="another")
    proxy.restore()
    until(lambda: "is taken by the live broker" in one.membership().trouble)
    assert is_disconnected(one)
    assert one._thread.member.registration.phase is Phase.REFUSED
    with pytest.raises(Exception, match="is taken"):
        one.create_topic(topic())
    thief.close()
    until(lambda: not is_disconnected(one))


def test_running_broker_fails_when_a_copy_of_its_directory_registers(
    registries: Registries, proxy: CuttingProxy
) -> None:
    one = open_via_proxy(registries, proxy, 1, session_timeout_ms=3000)
    message = threading.Event()
    one.subscribe(message.set)
    proxy.pause()
    with registries.client() as client:
        until(lambda: not client.exists("/ringlog/brokers/ids/1"))
    registries.directories.pop(1)
    duplicate = registries.open(1)  # a copy with the same directory id
    message.clear()
    proxy.restore()
    # "registered later" shows that it failed at once. The 8 s wait (two session timeouts plus 2 s)
    # applies only when the other registration may be from an earlier run.
    failure = until(one.failure)
    assert isinstance(failure, RegistryRefused)
    cause = "this data directory at 127.0.0.1:5001, by a process that registered later"
    assert cause in str(failure)
    assert "stop one of the two" in failure.hint
    assert message.wait(WAIT_TIMEOUT_S)
    assert "registry failed" in one.membership().trouble
    assert not is_disconnected(duplicate)


def test_broker_started_without_zookeeper_fails_when_a_copy_is_registered(
    registries: Registries, proxy: CuttingProxy
) -> None:
    registries.open(1).close()
    proxy.pause()
    one = open_via_proxy(
        registries, proxy, 1, session_timeout_ms=SHORT_SESSION_MS, start_timeout_ms=300
    )
    registries.directories.pop(1)
    duplicate = registries.open(1)
    proxy.restore()
    failure = until(one.failure)
    assert isinstance(failure, RegistryRefused)
    assert "at 127.0.0.1:5001, and has stayed registered for over 5000 ms" in str(failure)
    assert not is_disconnected(duplicate)


def test_outcome_of_change_is_looked_up_after_lost_response(
    registries: Registries, proxy: CuttingProxy
) -> None:
    one = open_via_proxy(registries, proxy, 1)
    controller_of(one)
    lost = proxy.lose_reply(*zookeeper_reply_to(b"/topics/orders"))
    made = one.create_topic(topic())
    assert lost.is_set()
    assert made == one.view().topics["orders"]
    assert one.view().version == 1
    lost = proxy.lose_reply(*zookeeper_reply_to(b"/topics/orders"))
    one.set_online("orders", made.topic_uuid)
    assert lost.is_set()
    assert one.view().version == 2


def test_lost_request_is_retried(registries: Registries, proxy: CuttingProxy) -> None:
    one = open_via_proxy(registries, proxy, 1)
    controller_of(one)
    lost = proxy.lose_request(contains(b"/topics/orders"))
    one.create_topic(topic())
    assert lost.is_set()
    assert one.view().version == 1


def test_registration_survives_lost_response(registries: Registries, proxy: CuttingProxy) -> None:
    lost = proxy.lose_reply(*zookeeper_reply_to(b'"endpoint":"127.0.0.1:5001"'))
    one = open_via_proxy(registries, proxy, 1)
    assert lost.is_set()
    assert one.membership().connected
    controller_of(one)


def test_controller_election_survives_lost_response(
    registries: Registries, proxy: CuttingProxy
) -> None:
    lost = proxy.lose_reply(*zookeeper_reply_to(b'"boot_id":"boot-1"}'))
    one = open_via_proxy(registries, proxy, 1)
    controller_of(one)
    assert lost.is_set()
    assert one.membership().controller_epoch == 1
    one.create_topic(topic())


def test_outcome_is_unknown_if_lookup_times_out(
    registries: Registries, proxy: CuttingProxy
) -> None:
    one = open_via_proxy(registries, proxy, 1, change_timeout_ms=4000)
    controller_of(one)
    request, reply = zookeeper_reply_to(b"/topics/orders")
    refused = threading.Event()

    def and_nobody_gets_in(chunk: bytes) -> bool:
        if reply(chunk):
            proxy._stop_listening()  # this callback runs on the proxy's thread
            refused.set()
            return True
        return False

    proxy.lose_reply(request, and_nobody_gets_in)
    with pytest.raises(ChangeUnknown, match="the change was sent, but ZooKeeper did not respond"):
        one.create_topic(topic())
    assert refused.is_set()
    proxy.restore()
    until(lambda: "orders" in one.view().topics)
    assert one.view().version == 1


def test_plan_is_stored_once_after_lost_response(
    registries: Registries, proxy: CuttingProxy
) -> None:
    from tests.cluster.test_zookeeper_registry import _plan

    one = open_via_proxy(registries, proxy, 1)
    controller_of(one)
    lost = proxy.lose_reply(*zookeeper_reply_to(b"registry_version"))
    one.store_plan(_plan(1))
    assert lost.is_set()
    assert one.plans() == [_plan(1)]


def assert_packets_at_most(
    limit: int, packets: Callable[[], int], change: Callable[[], None], undo: Callable[[], None]
) -> None:
    """Assert that `change` sends ZooKeeper at most `limit` packets. Retry, as a stall adds some."""
    seen = []
    for _ in range(ATTEMPTS):
        before = packets()
        change()
        seen.append(packets() - before)
        if seen[-1] <= limit:
            return
        undo()
    raise AssertionError(f"{seen} packets, at most {limit}")


def test_departing_broker_costs_each_other_broker_two_reads(zookeeper: ZooKeeperChroot) -> None:
    world = Registries(zookeeper.hosts)
    world.fetch()
    long_session = world.settings(session_timeout_ms=60_000)  # no heartbeats during the measurement
    brokers = {number: world.open(number, settings=long_session) for number in range(1, 7)}
    controller = controller_of(*brokers.values())
    for number in range(1, 31):
        controller.create_topic(topic(f"t{number}", number))
    until(lambda: all(broker.view() == controller.view() for broker in brokers.values()))
    leaver = next(number for number, broker in brokers.items() if broker is not controller)

    def until_listed(count: int) -> None:
        running = [broker for broker in brokers.values() if broker.membership().connected]
        until(lambda: all(len(broker.membership().brokers) == count for broker in running))

    def packets() -> int:
        return int(zookeeper.server.mntr()["zk_packets_received"])

    def leave() -> None:
        brokers[leaver].close()
        until_listed(5)

    def come() -> None:
        brokers[leaver] = world.open(leaver, settings=long_session)
        until_listed(6)

    until_listed(6)
    assert_packets_at_most(5 * 2 + 4, packets, leave, come)
    assert_packets_at_most(5 * 2 + 19, packets, come, leave)
    before = packets()
    number = broker_of(controller)
    controller.close()
    left = [broker for broker in brokers.values() if broker is not controller]
    until(lambda: len({b.membership().controller_id for b in left} - {number, -1}) == 1)
    until_listed(5)
    assert packets() - before <= len(left) * 8 + 16
    world.close()


def test_only_the_registry_thread_calls_zookeeper(
    registries: Registries, proxy: CuttingProxy
) -> None:
    one = open_via_proxy(registries, proxy, 1)
    client = one._thread.link._client
    callers: set[str] = set()
    call = client._call  # type: ignore[attr-defined]  # private, so not in the stub

    def watched(*arguments: object) -> object:
        callers.add(threading.current_thread().name)
        return call(*arguments)

    client._call = watched  # type: ignore[attr-defined]  # not in the stub
    controller_of(one)
    one.create_topic(topic())
    proxy.cut()
    one.set_online("orders", b"")
    until(lambda: one.membership().connected)
    assert callers == {"ringlog-registry"}


def test_local_timer_uses_the_granted_session_timeout(registries: Registries) -> None:
    one = registries.open(1, settings=registries.settings(session_timeout_ms=600_000))
    assert one._thread.link.session_timeout_ms == 60_000
    registration = one._thread.member.registration
    assert registration.next_deadline_ms() < time.monotonic_ns() // 1_000_000 + 41_000


@pytest.mark.parametrize("has_request", [False, True])
def test_close_is_prompt_during_black_hole(registries, proxy, has_request):
    one = open_via_proxy(registries, proxy, 1, session_timeout_ms=60_000)
    proxy.pause()
    if has_request:
        one._thread.signals.put(Signal.JOURNAL)
        until(lambda: one._thread.link._client._pending)
    began_s = time.monotonic()
    one.close()
    assert time.monotonic() - began_s < FAST_S
    assert not [t for t in threading.enumerate() if t.name == "ringlog-registry"]
    proxy.restore()


def test_stopped_kazoo_client_is_replaced(registries: Registries, proxy: CuttingProxy) -> None:
    one = open_via_proxy(registries, proxy, 1, session_timeout_ms=QUICK_RENEWAL_SESSION_MS)
    controller_of(one)
    client = one._thread.link._client
    client.stop()  # simulate an error that is fatal to kazoo
    until(lambda: is_disconnected(one))
    until(lambda: not is_disconnected(one))
    assert one._thread.link._client is not client
    create(topic(), one)
