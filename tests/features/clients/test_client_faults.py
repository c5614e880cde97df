"""Clients that are created before a fork, run out of file descriptors or meet silent addresses."""

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from ringlog.broker.groups.heartbeats import HeartbeatHandler
from ringlog.broker.runtime.interface import Reply
from ringlog.client import Admin, AsyncAdmin, AsyncBatchProducer
from ringlog.client.aio import io_loop as aio_dialling
from ringlog.client.errors import InternalError, NoBrokerReachable
from ringlog.client.network.connections import probe as dialling
from ringlog.client.protocol.groups import GroupHeartbeatRequest
from tests.fixtures.consumer_group import TOPIC, broker_with_topic, member, read, wait_for_group
from tests.unit.client.scripted_broker import ScriptedBroker

PRELOADED = """
import os, sys
from ringlog.client import Consumer

consumer = Consumer(group_id="billing", bootstrap_servers=sys.argv[1], session_timeout_ms=60_000)
for _ in range(2):
    if os.fork() == 0:
        consumer.subscribe(sys.argv[2])
        os._exit(0)
    os.wait()
"""

FEW_FILES = """
import contextlib, os, resource, sys
from ringlog.client import Admin
from ringlog.client.errors import NoBrokerReachable

with Admin(sys.argv[1]) as admin:
    admin.list_topics()
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
for free in (3, 5, 8):
    held = []
    with contextlib.suppress(OSError):
        while True:
            held.append(os.dup(2))
    for _ in range(free):
        os.close(held.pop())
    with Admin(sys.argv[1], bootstrap_timeout_ms=100) as admin:
        while True:
            with contextlib.suppress(NoBrokerReachable):
                admin.list_topics()
                break
            while held:
                os.close(held.pop())
"""


def test_forked_children_of_one_consumer_join_as_separate_members(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path) as address:
        subprocess.run([sys.executable, "-c", PRELOADED, address, TOPIC], check=True)
        assert len(wait_for_group(address, bool).members) == 2


def test_client_recovers_when_file_descriptors_are_available_again(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path) as address:
        subprocess.run([sys.executable, "-c", FEW_FILES, address], check=True, timeout=60)


@pytest.mark.parametrize(
    "dial", [dialling.probe_address, lambda *given: asyncio.run(aio_dialling.dial(*given))]
)
@pytest.mark.parametrize("count", [1, 4])
def test_addresses_of_one_hostname_share_the_connect_timeout(
    monkeypatch: pytest.MonkeyPatch, dial: Callable[[str, float], dialling.ProbeResult], count: int
) -> None:
    with silent_listener("127.0.0.1", 0) as port:
        found = socket.getaddrinfo("127.0.0.1", port, type=socket.SOCK_STREAM)
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found * count)
        assert dial("many:1", 0.06).reason == "no connection within 0.06 s"


@contextmanager
def silent_listener(host: str, port: int) -> Iterator[int]:
    """Yield the port of a listener whose backlog is full, so that connection attempts hang."""
    with (
        socket.create_server((host, port), backlog=0) as silent,
        socket.create_connection(silent.getsockname()),
    ):
        yield silent.getsockname()[1]


def count_topics(address: str) -> int:
    with Admin(address, connect_timeout_ms=200) as admin:
        return len(admin.list_topics())


async def count_topics_async(address: str) -> int:
    async with AsyncAdmin(address, connect_timeout_ms=200) as admin:
        return len(await admin.list_topics())


@pytest.mark.parametrize(
    "count", [count_topics, lambda address: asyncio.run(count_topics_async(address))]
)
def test_next_address_of_a_hostname_is_tried_when_no_broker_responds(
    monkeypatch: pytest.MonkeyPatch, count: Callable[[str], int]
) -> None:
    with (
        ScriptedBroker({"t": 1}) as broker,
        socket.create_server(("127.0.0.2", broker.port)),
        socket.create_server(("127.0.0.3", broker.port)),
    ):
        found = [
            socket.getaddrinfo(f"127.0.0.{last}", broker.port, type=socket.SOCK_STREAM)[0]
            for last in (2, 3, 1)
        ]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        assert count(f"three:{broker.port}") == 1


@pytest.mark.parametrize(
    "count", [count_topics, lambda address: asyncio.run(count_topics_async(address))]
)
def test_last_address_of_a_hostname_is_reached_after_many_silent_ones(
    monkeypatch: pytest.MonkeyPatch, count: Callable[[str], int]
) -> None:
    with ScriptedBroker({"t": 1}) as broker, silent_listener("127.0.0.2", broker.port):
        silent, serving = (
            socket.getaddrinfo(f"127.0.0.{last}", broker.port, type=socket.SOCK_STREAM)
            for last in (2, 1)
        )
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: silent * 5 + serving)
        assert count(f"six:{broker.port}") == 1


def test_busy_executor_and_cancelled_callback_do_not_block_the_producer(
    tmp_path: Path,
) -> None:
    def cancelled(_delivery: object) -> None:
        raise asyncio.CancelledError

    async def main(address: str) -> None:
        loop, free = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        busy = loop.run_in_executor(None, free.wait, 20)
        async with AsyncBatchProducer(address) as producer:
            sent = [await producer.send(TOPIC, b"x", partition=number) for number in (0, 1)]
            for delivery in sent:
                delivery.add_done_callback(cancelled)
            await producer.flush(10)
        free.set()
        assert await busy

    with broker_with_topic(tmp_path, partitions=2) as address:
        asyncio.run(asyncio.wait_for(main(address), 30))


def list_topics(address: str, connect_timeout_ms: int) -> None:
    with Admin(address, connect_timeout_ms=connect_timeout_ms, bootstrap_timeout_ms=300) as admin:
        admin.list_topics()


def list_topics_async(address: str, connect_timeout_ms: int) -> None:
    async def main() -> None:
        async with AsyncAdmin(
            address, connect_timeout_ms=connect_timeout_ms, bootstrap_timeout_ms=300
        ) as admin:
            await admin.list_topics()

    asyncio.run(main())


@pytest.mark.parametrize("call", [list_topics, list_topics_async])
@pytest.mark.parametrize("connect_timeout_ms", [100, 60_000])
def test_error_reports_a_hanging_dns_lookup(
    monkeypatch: pytest.MonkeyPatch, call: Callable[[str, int], None], connect_timeout_ms: int
) -> None:
    free = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: free.wait(60) and [])
    with pytest.raises(NoBrokerReachable) as raised:
        call("slow:1", connect_timeout_ms)
    free.set()
    assert raised.value.cause.startswith("slow:1: DNS lookup has not completed")
    assert "DNS" in raised.value.hint


@pytest.mark.parametrize("call", [list_topics, list_topics_async])
def test_error_does_not_blame_a_completed_dns_lookup(call: Callable[[str, int], None]) -> None:
    with silent_listener("127.0.0.1", 0) as port, pytest.raises(NoBrokerReachable) as raised:
        call(f"localhost:{port}", 60_000)
    assert "lookup" not in raised.value.cause


def test_member_leaves_the_group_after_a_fatal_heartbeat_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_self: HeartbeatHandler, _request: GroupHeartbeatRequest, _reply: Reply) -> None:
        raise InternalError("broken")

    monkeypatch.setattr("ringlog.broker.groups.heartbeats.MAX_HEARTBEAT_MS", 50)
    with broker_with_topic(tmp_path, records=1) as address:
        with member(address, session_timeout_ms=60_000) as first:
            read(first, bool)
            with monkeypatch.context() as patch:
                patch.setattr(HeartbeatHandler, "heartbeat", refuse)
                with pytest.raises(InternalError):
                    read(first, lambda _: False)
        assert not wait_for_group(address, bool).members
        with member(address) as second:
            assert [record.attempt for record in read(second, bool)] == [1]
