"""A server that is down is an outage, whichever driver, address and event loop report it."""

import asyncio
import socket
import subprocess
import sys
import tempfile

import asyncpg
import httpx
import psycopg
import pytest
import redis.asyncio
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from ringlog.client.group.failures.causes import Cause, cause_of
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.processes import environment

NAME = "twice.test"


@pytest.fixture
def port(monkeypatch):
    """A port that refuses connections on both addresses of `NAME`."""
    resolve = socket.getaddrinfo

    def resolve_twice(host, *arguments, **options):
        hosts = [HOST, "::1"] if host in (NAME, NAME.encode()) else [host]
        return [found for one in hosts for found in resolve(one, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve_twice)
    return free_port()


@pytest.fixture
def folder():
    """An empty folder whose path is short enough for a Unix socket."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        yield path


async def with_asyncpg(port, folder):
    await asyncpg.connect(host=folder or NAME, port=port, user="test")


async def with_psycopg(port, folder):
    await psycopg.AsyncConnection.connect(host=folder or NAME, port=port, user="test")


async def with_redis(port, folder):
    place = {"unix_socket_path": f"{folder}/socket"} if folder else {"host": NAME, "port": port}
    async with redis.asyncio.Redis(retry=Retry(NoBackoff(), 0), **place) as client:
        await client.ping()


async def with_httpx(port, folder):
    transport = httpx.AsyncHTTPTransport(uds=folder and f"{folder}/socket")
    async with httpx.AsyncClient(transport=transport, trust_env=False) as client:
        await client.get(f"http://{NAME}:{port}/")


@pytest.mark.parametrize("way", ["two addresses", "Unix socket"])
@pytest.mark.parametrize("connect", [with_asyncpg, with_psycopg, with_redis, with_httpx])
def test_a_failure_to_connect_is_an_outage(port, folder, connect, way):
    errors = (OSError, psycopg.Error, redis.RedisError, httpx.HTTPError)
    with pytest.raises(errors) as raised:
        asyncio.run(connect(port, folder if way == "Unix socket" else None))
    assert cause_of(raised.value, ()) is Cause.UNREACHABLE
    assert cause_of(raised.value, (ConnectionError,)) is Cause.OUTAGE


def test_the_applications_own_errors_are_no_outage(tmp_path):
    def create_unix_connection():
        (tmp_path / "settings").read_text()

    def create_connection():
        raise OSError("the settings name no server")

    for function in (create_unix_connection, create_connection):
        with pytest.raises(OSError, match="settings") as raised:
            function()
        assert cause_of(raised.value, ()) is Cause.UNKNOWN


PROGRAM = """
import asyncio, sys
packages, folder = sys.argv[1:]
sys.path.append(packages)
import asyncmy, asyncpg, uvloop
from ringlog.client.group.failures.causes import cause_of

async def main():
    for connecting in (
        asyncpg.connect(host=folder, user="test"),
        asyncmy.connect(unix_socket=f"{folder}/socket", user="test"),
    ):
        try:
            await connecting
        except Exception as error:
            print(cause_of(error, ()).name)

asyncio.run(main())
uvloop.run(main())
print(cause_of(asyncmy.errors.OperationalError(4025, "CONSTRAINT `positive` failed"), ()).name)
"""


@pytest.mark.peers
def test_a_missing_socket_is_an_outage_with_uvloop_and_asyncmy(tmp_path, folder):
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target"]
    subprocess.run([*install, tmp_path, "uvloop==0.24.0", "asyncmy==0.3.0"], check=True)
    command = [sys.executable, "-c", PROGRAM, tmp_path, folder]
    printed = subprocess.check_output(command, env=environment(), text=True)
    assert printed.split() == [*["UNREACHABLE"] * 4, "BAD_DATA"]
