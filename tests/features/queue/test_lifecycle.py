"""`init` and `shutdown`, the private broker, and queues on a cluster."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import ringlog
from ringlog.client import ClientClosed, InvalidArgument, RinglogError
from tests.features.queue.queues import ids, rows, with_session
from tests.fixtures import processes
from tests.fixtures.replicated_cluster import replicated_cluster
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

PULSING_PROGRAM = """
import asyncio
import ringlog as pul

async def main():
    await pul.init()
    writer = await pul.queue.write(
        "my_queue", bucket_column="user_id", num_buckets=4, batch_size=10
    )
    reader = await pul.queue.read("my_queue")
    await writer.put({"user_id": "u1", "payload": "hello"})
    print(await reader.get(limit=10))
    await writer.flush()
    await pul.shutdown()

asyncio.run(main())
"""

CRASHING_PROGRAM = """
import asyncio, os, signal, sys
import ringlog

async def main():
    await ringlog.init(data_dir=sys.argv[1])
    await (await ringlog.queue.write("q")).put([{"id": n} for n in range(50)])
    os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def no_default_broker(monkeypatch):
    monkeypatch.delenv("RINGLOG_BOOTSTRAP_SERVERS", raising=False)


def run_in(folder, *arguments):
    return subprocess.run(
        [sys.executable, "-W", "error", *arguments],
        cwd=folder,
        env=os.environ | {"TMPDIR": str(folder)},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )


def has_exited(data_dir):
    """Whether the broker that last locked `data_dir` is gone."""
    try:
        stat = Path(f"/proc/{int((data_dir / 'lock').read_text())}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return True
    return stat.rpartition(")")[2].split()[0] == "Z"


def test_importing_ringlog_does_not_load_the_queue_api():
    source = "import ringlog, sys; print([m for m in sys.modules if m.startswith('ringlog.')])"
    assert processes.run_program(source).stdout == "['ringlog._uncompiled']\n"
    assert not hasattr(ringlog, "queues")


@pytest.mark.cluster
def test_pulsing_program_runs_without_a_broker(tmp_path):
    done = run_in(tmp_path, "-c", PULSING_PROGRAM)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "[{'user_id': 'u1', 'payload': 'hello'}]\n"
    assert [path.name for path in tmp_path.iterdir()] == ["ringlog-data"]
    assert has_exited(tmp_path / "ringlog-data")


@pytest.mark.cluster
def test_records_survive_a_kill_and_the_directory_serves_one_process(tmp_path):
    data_dir = tmp_path / "ringlog-data"
    assert run_in(tmp_path, "-c", CRASHING_PROGRAM, data_dir).returncode == -signal.SIGKILL
    until(lambda: has_exited(data_dir), "the private broker to end with its program")

    async def main():
        await ringlog.init(data_dir=data_dir)
        try:
            second = await asyncio.to_thread(run_in, tmp_path, "-c", PULSING_PROGRAM)
            assert f"{data_dir} is in use by another process" in second.stderr
            assert "RINGLOG_BOOTSTRAP_SERVERS" in second.stderr
            assert ids(await (await ringlog.queue.read("q")).get()) == list(range(50))
        finally:
            await ringlog.shutdown()

    asyncio.run(main())
    assert has_exited(data_dir)


@pytest.mark.cluster
def test_init_can_be_repeated_after_it_failed(tmp_path, broker):
    (tmp_path / "file").touch()

    async def main():
        with pytest.raises(RinglogError, match=r"cannot start a broker in .*file"):
            await ringlog.init(data_dir=tmp_path / "file")
        assert (await ringlog.init(broker.address)).bootstrap_servers == broker.address
        await ringlog.shutdown()

    asyncio.run(main())


@with_session
async def test_init_and_shutdown_are_idempotent(broker, monkeypatch):
    writer, reader = await ringlog.queue.write("q"), await ringlog.queue.read("q")
    assert await ringlog.init() is await ringlog.init(broker.address)
    with pytest.raises(InvalidArgument, match="already initialized"):
        await ringlog.init(data_dir="elsewhere")
    waiting = asyncio.create_task(reader.get(wait=True))
    await asyncio.sleep(0)
    await ringlog.shutdown()
    await ringlog.shutdown()
    for call in (waiting, writer.put({"id": 1}), reader.get(), ringlog.queue.write("q")):
        with pytest.raises(ClientClosed):
            await call

    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
    first, second = await asyncio.gather(ringlog.init(), ringlog.init())
    assert first is second
    assert first.bootstrap_servers == broker.address


def test_session_of_an_ended_loop_is_replaced(broker):
    async def put(row):
        await ringlog.init(broker.address)
        writer = await ringlog.queue.write("q")
        await writer.put(row)
        return writer, await writer.get()

    try:
        writer, _ = asyncio.run(put({"id": 0}))
        with pytest.raises(RuntimeError, match="is not running"):
            writer.sync().flush()
        assert ids(asyncio.run(put({"id": 1}))[1]) == [0, 1]
    finally:
        asyncio.run(ringlog.shutdown())


@pytest.mark.cluster
def test_buckets_are_spread_over_a_cluster_and_survive_losing_a_broker(tmp_path, zookeeper):
    async def main(cluster):
        await ringlog.init(cluster.addresses[0])
        try:
            writer = await ringlog.queue.write("q", num_buckets=6)
            reader = await ringlog.queue.read("q")
            await writer.put(rows(60))
            records = await reader.get(20)
            buckets = (await writer.stats())["buckets"].values()
            assert all(len(bucket["replicas"]) == 3 for bucket in buckets)
            leaders = {bucket["leader"] for bucket in buckets}
            assert len(leaders) > 1

            cluster.kill_broker(min(leaders))
            await writer.put(rows(60, 60))
            assert ids(records + await reader.get(1000)) == list(range(120))
        finally:
            await ringlog.shutdown()

    with replicated_cluster(tmp_path, zookeeper.hosts) as cluster:
        asyncio.run(main(cluster))


@pytest.mark.cluster
@pytest.mark.long
def test_bench_queue_reports_each_step(tmp_path):
    options = ["--records", "200", "--runs", "1", "--data-dir", tmp_path, "--json"]
    done = processes.ringlog("bench", "queue", *options)
    assert done.returncode == 0, done.stderr
    for step in ("put", "get", "put_and_get"):
        side = json.loads(done.stdout)[step]["sides"][0]
        assert side["name"] == "ringlog"
        assert side["rates"][1] > 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.cluster
def test_data_dir_beats_the_variable(tmp_path, monkeypatch, broker):
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)

    async def main():
        session = await ringlog.init(data_dir=tmp_path / "scratch")
        try:
            assert session.bootstrap_servers != broker.address
        finally:
            await ringlog.shutdown()

    asyncio.run(main())
    assert (tmp_path / "scratch" / "lock").exists()
