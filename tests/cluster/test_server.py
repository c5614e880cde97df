"""The server over real sockets, with a stub core: requests, start, stop and fatal errors."""

import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import zmq

from ringlog.broker.config.broker import ConfigError
from ringlog.broker.config.endpoint import ListenFailed
from ringlog.broker.network import reactor
from ringlog.broker.server import EXIT_FAILED, EXIT_OK
from ringlog.client.errors import BrokerStopping, ErrorCode, StorageFailed
from ringlog.client.protocol.messages import (
    ApiKey,
    DeleteTopicRequest,
    FetchRequest,
    ListOffsetsRequest,
    MetadataRequest,
    MetadataResponse,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
    VersionsRequest,
    VersionsResponse,
)
from ringlog.storage.errors import DirectoryInUse, LogDirFailed, WrongDirectory
from tests.cluster.stub_core import StubBroker, StubCore
from tests.fixtures.ipv6 import needs_ipv6
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient
from tests.unit.broker.runtime.test_stdio import full_pipe

HELLO = VersionsRequest("test", "0")
FOR_EVER_MS = 600_000


def produce(acks: int = -1, partitions: int = 1) -> ProduceRequest:
    return ProduceRequest(acks, 1000, [ProducePartition("t", b"", 0)] * partitions)


def waiting_fetch(client: WireClient, broker: StubBroker) -> int:
    """Send a long-polling fetch, wait until the broker has it, and return its correlation id."""
    correlation = client.send(ApiKey.FETCH, FetchRequest(FOR_EVER_MS, 1, 1, []))
    client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
    assert broker.core.waiting
    return correlation


# -- Responses ----------------------------------------------------------------------------


def test_versions_response_lists_cluster_id_and_supported_apis(tmp_path: Path) -> None:
    with StubBroker(tmp_path) as broker, broker.client() as client:
        answer = client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        assert answer.cluster_id == broker.core.context.cluster_id
        assert {row.api_key for row in answer.apis} == {0, 1, 3, 8, 9, 10}
        assert answer.max_message_bytes == broker.config.max_message_bytes


def test_produce_response_is_sent_after_flush(tmp_path: Path) -> None:
    with StubBroker(tmp_path) as broker, broker.client() as client:
        answer = client.call_next(
            ApiKey.PRODUCE, produce(partitions=2), ProduceResponse, [b"abc", bytes(1 << 20)]
        )
        assert [result.base_offset for result in answer.results] == [3, 1 << 20]
        until(lambda: len(broker.server._reactor.sessions) == 0)


def test_large_frames_are_zero_copy_and_small_frames_are_copied(tmp_path: Path) -> None:
    with StubBroker(tmp_path) as broker, broker.client() as client:
        frames = [b"small", bytes(100_000)]
        client.call_next(ApiKey.PRODUCE, produce(partitions=2), ProduceResponse, frames)
        assert broker.core.frames == [("bytes", 5), ("Frame", 100_000)]


def test_queued_responses_are_sent_without_waiting_for_a_timer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reactor, "BACKLOG_CHECK_MS", FOR_EVER_MS)
    # zmq_poll misses a wake-up about once in thousands of runs, so the periodic sweep must stay on.
    # It is slow enough that a reactor that relied on it would time out, as it would need dozens.
    monkeypatch.setattr(reactor, "SWEEP_INTERVAL_MS", 15_000)
    with (
        StubBroker(tmp_path, heartbeat_interval_ms=FOR_EVER_MS) as broker,
        broker.client() as client,
    ):
        fetch = FetchRequest(FOR_EVER_MS, 1, 1, [])
        sent = [client.send(ApiKey.FETCH, fetch) for _ in range(200)]
        client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        broker.core.answer_soon()
        assert [client.receive()[0].correlation_id for _ in sent] == sent


def test_large_responses_arrive_intact_and_release_their_buffer_space(tmp_path: Path) -> None:
    with StubBroker(tmp_path) as broker, broker.client() as client:
        for _ in range(3):
            client.send(ApiKey.FETCH, FetchRequest(0, 1, 8 << 20, []))
            _, frames = client.receive()
            assert frames == [bytes(8 << 20)]
        # Check after the broker has stopped, when all buffer space must have been released.
        sessions = broker.server._reactor.sessions
    assert sessions.outbound_bytes == 0


def test_handler_exception_returns_internal_error_and_broker_continues(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with StubBroker(tmp_path) as broker, broker.client() as client:
        client.send(ApiKey.LIST_OFFSETS, ListOffsetsRequest([]))
        code, cause = client.receive_error()
        assert code == ErrorCode.INTERNAL
        assert "ZeroDivisionError" in cause
        assert "planted bug" in caplog.text
        client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)


# -- Start --------------------------------------------------------------------------------


def test_start_prints_address_and_writes_ready_file(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    with StubBroker(tmp_path, ready_file=str(ready)) as broker:
        assert broker.lines[-1] == f"listening on {broker.endpoint}"
        assert f"data directory {tmp_path / 'data'}" in broker.lines
        assert ready.read_text(encoding="utf-8") == f"{broker.endpoint}\n"
        assert broker.core.context.advertise == broker.address
    assert not ready.exists()


@needs_ipv6
def test_ipv6_loopback_works(tmp_path: Path) -> None:
    broker = StubBroker(tmp_path, listen="[::1]:0")
    broker.server.start()
    with broker.client({zmq.IPV6: 1}) as client:
        client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
    assert broker.server.stop() == EXIT_OK


def test_second_broker_on_same_directory_fails_before_listening(
    tmp_path: Path,
) -> None:
    first, second = StubBroker(tmp_path), StubBroker(tmp_path)
    with first:
        with pytest.raises(DirectoryInUse):
            second.server.start()
        assert second.server.endpoint is None
        assert second.server.wait() == EXIT_FAILED
        with first.client() as client:
            client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
    with StubBroker(tmp_path):
        pass


def test_port_in_use_fails_with_a_hint(tmp_path: Path) -> None:
    first = StubBroker(tmp_path / "1")
    with first:
        second = StubBroker(tmp_path / "2", listen=str(first.endpoint))
        with pytest.raises(ListenFailed) as caught:
            second.server.start()
        assert str(first.endpoint) in caught.value.cause
        assert "--listen" in caught.value.hint
    # The failed start released the directory lock.
    with StubBroker(tmp_path / "2"):
        pass


def test_directory_of_another_broker_is_rejected(tmp_path: Path) -> None:
    with StubBroker(tmp_path):
        pass
    with pytest.raises(WrongDirectory):
        StubBroker(tmp_path, broker_id=1, zookeeper="127.0.0.1:1").server.start()


def test_core_start_error_fails_the_start(tmp_path: Path) -> None:
    broker = StubBroker(tmp_path)
    build = broker.server._build_core

    def broken(context: object) -> object:
        core = build(context)  # type: ignore[arg-type]  # passed through
        core.start_error = LogDirFailed("planted")  # type: ignore[attr-defined]  # a StubCore
        return core

    broker.server._build_core = broken  # type: ignore[assignment]  # test double
    with pytest.raises(LogDirFailed, match="planted"):
        broker.server.start()
    assert broker.server.wait() == EXIT_FAILED
    assert broker.lines == []


def test_failed_start_leaves_directory_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = StubBroker(tmp_path)
    monkeypatch.setattr("ringlog.broker.server.raise_file_limit", lambda: 100)
    with pytest.raises(ConfigError, match="100 open files"):
        broker.server.start()
    monkeypatch.undo()
    with StubBroker(tmp_path):
        pass


# -- Stop ---------------------------------------------------------------------------------


def test_graceful_stop_answers_waiting_requests_and_exits_0(tmp_path: Path) -> None:
    broker = StubBroker(tmp_path)
    broker.server.start()
    with broker.client() as client:
        correlation = waiting_fetch(client, broker)
        assert broker.server.stop() == EXIT_OK
        response, _ = client.receive()
        assert (response.correlation_id, response.error) == (correlation, None)
    assert broker.core.stopped
    assert broker.core.abandoned is None
    assert broker.server.failure is None


def test_stopping_broker_rejects_writes_but_serves_reads(tmp_path: Path) -> None:
    broker = StubBroker(tmp_path)
    broker.server.start()
    with broker.client() as client:
        client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        broker.core.stop_hangs = True
        broker.server.request_stop()
        assert broker.core.stop_seen.wait(20)
        client.send(ApiKey.DELETE_TOPIC, DeleteTopicRequest("t", b"", 1000))
        assert client.receive_error()[0] == ErrorCode.BROKER_STOPPING
        client.call_next(ApiKey.METADATA, MetadataRequest(["t"]), MetadataResponse)
        broker.core.finish_stop()
        assert broker.server.wait() == EXIT_OK


def test_stop_timeout_exits_with_an_error(tmp_path: Path) -> None:
    broker = StubBroker(tmp_path, stop_timeout_ms=100)
    broker.server.start()
    broker.core.stop_hangs = True
    assert broker.server.stop() == EXIT_FAILED
    assert isinstance(broker.server.failure, BrokerStopping)
    assert "stop_timeout_ms = 100" in str(broker.server.failure)
    assert broker.core.abandoned is not None


def test_stop_blocked_by_disk_triggers_forced_exit(tmp_path: Path) -> None:
    broker = StubBroker(tmp_path, stop_timeout_ms=100)
    gave_up, disk_answers = threading.Event(), threading.Event()
    broker.server._give_up = lambda wait_s: threading.Timer(wait_s, gave_up.set).start()
    broker.server.start()
    broker.core.context.runtime.run(lambda: disk_answers.wait(20), lambda _result, _error: None)
    broker.server.request_stop()
    # At this point a real broker process would be forced to exit.
    assert gave_up.wait(20)
    disk_answers.set()
    assert broker.server.wait() == EXIT_OK


def test_forced_exit_works_while_c_code_holds_the_gil() -> None:
    program = (
        "import ctypes; from ringlog.broker.runtime.process_limits import force_exit_after;"
        "pause = ctypes.PyDLL(None).pause; force_exit_after(0.2); pause()"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, timeout=20, check=False
    )
    assert (ended.returncode, b"Timeout" in ended.stderr) == (1, True)


def test_forced_exit_works_with_gil_held_and_stderr_blocked() -> None:
    program = (
        "import ctypes; from ringlog.broker.runtime import stdio, process_limits;"
        "stdio.DRAIN_TIMEOUT_S = 0; pause = ctypes.PyDLL(None).pause;"
        "process_limits.force_exit_after(0, pause); pause()"
    )
    with full_pipe() as (_, unread):
        ended = subprocess.run(
            [sys.executable, "-c", program], stderr=unread, timeout=20, check=False
        )
    assert ended.returncode == -signal.SIGALRM


def test_stop_during_start_does_not_wait_for_start_to_finish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StubCore, "start", lambda _core, _on_done: None)  # never completes
    broker = StubBroker(tmp_path)
    broker.server.request_stop()
    assert broker.server.serve() == EXIT_OK
    assert broker.core.stopped
    assert broker.lines == []


# -- Fatal errors -------------------------------------------------------------------------


def test_failed_flush_returns_storage_failed_and_exits_1(tmp_path: Path) -> None:
    broker = StubBroker(tmp_path)
    broker.server.start()
    with broker.client() as client:
        client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        broker.core.flush_failure = LogDirFailed("orders-0/0.log: EIO", hint="restart the broker")
        waiting_fetch(client, broker)
        client.send(ApiKey.PRODUCE, produce(), [b"x"])
        answers = [client.receive_error() for _ in range(2)]
        assert {code for code, _ in answers} == {ErrorCode.STORAGE_FAILED}
        assert all("orders-0/0.log: EIO" in cause for _, cause in answers)
    assert broker.server.wait() == EXIT_FAILED
    assert broker.server.failure is broker.core.flush_failure
    assert isinstance(broker.core.abandoned, StorageFailed)
    assert not broker.core.stopped


def test_exception_in_callback_stops_the_broker(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    broker = StubBroker(tmp_path)
    broker.server.start()
    shell = broker.core.context.runtime
    with broker.client() as client:
        waiting_fetch(client, broker)
        shell.run(lambda: None, lambda _result, _error: broker.core.frames[99])
        assert client.receive_error()[0] == ErrorCode.STORAGE_FAILED
    assert broker.server.wait() == EXIT_FAILED
    assert isinstance(broker.server.failure, IndexError)
    assert "Traceback" in caplog.text


def test_error_while_failing_waiting_requests_still_stops_the_broker(tmp_path: Path) -> None:
    broker = StubBroker(tmp_path)
    broker.server.start()
    broker.core.abandon_fails = True
    broker.server.fatal(LogDirFailed("first"))
    assert broker.server.wait() == EXIT_FAILED
    assert "first" in str(broker.server.failure)
