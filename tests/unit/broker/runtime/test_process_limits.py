"""Tests for the open-file limit, the connection limit derived from it, and malloc arenas."""

import resource
import subprocess
import sys

import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.runtime.process_limits import (
    ARENAS,
    PEER_FILES,
    RESERVED_FILES,
    connection_cap,
    raise_file_limit,
)


def test_high_file_limit_allows_max_connections() -> None:
    config = BrokerConfig(max_connections=1000, max_open_files=512)
    assert connection_cap(config, 1000 + 512 + RESERVED_FILES) == 1000
    assert connection_cap(config, resource.RLIM_INFINITY) == 1000


def test_low_file_limit_lowers_the_connection_limit() -> None:
    config = BrokerConfig(max_connections=1000, max_open_files=512)
    assert connection_cap(config, 1024) == 1024 - 512 - RESERVED_FILES
    assert connection_cap(config, 512 + RESERVED_FILES + 2) == 2


def test_cluster_reserves_descriptors_for_other_brokers() -> None:
    config = BrokerConfig(max_open_files=512, zookeeper="127.0.0.1:2181", broker_id=1)
    assert connection_cap(config, 1024) == 1024 - 512 - RESERVED_FILES - PEER_FILES


def test_too_low_file_limit_is_rejected() -> None:
    with pytest.raises(ConfigError, match="641 open files") as caught:
        connection_cap(BrokerConfig(max_open_files=512), 512 + RESERVED_FILES + 1)
    assert "ulimit -n" in caught.value.hint


@pytest.mark.parametrize(("refused", "expected"), [(None, 4096), (ValueError("not allowed"), 1024)])
def test_soft_limit_is_raised_to_the_hard_limit(
    monkeypatch: pytest.MonkeyPatch, refused: Exception | None, expected: int
) -> None:
    asked = []

    def set_limit(_which: int, limits: tuple[int, int]) -> None:
        asked.append(limits)
        if refused is not None:
            raise refused

    monkeypatch.setattr(resource, "getrlimit", lambda _which: (1024, 4096))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    assert raise_file_limit() == expected
    assert asked == [(4096, 4096)]


def test_soft_limit_at_the_hard_limit_is_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _which: (4096, 4096))
    monkeypatch.setattr(resource, "setrlimit", None)
    assert raise_file_limit() == 4096


def test_malloc_arenas_are_limited() -> None:
    program = """
import ctypes, threading
from ringlog.broker.runtime.process_limits import limit_arenas
limit_arenas()
libc = ctypes.CDLL(None)
together = threading.Barrier(8)
def take():
    block = bytes(10_000)
    together.wait()  # a thread that has ended leaves its place to the next
threads = [threading.Thread(target=take) for _ in range(8)]
for thread in threads: thread.start()
for thread in threads: thread.join()
libc.malloc_info(0, ctypes.c_void_p.in_dll(libc, "stdout"))
libc.fflush(None)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert 1 <= done.stdout.count(b"<heap nr=") <= ARENAS


def test_request_buffers_are_reused_without_page_faults() -> None:
    program = """
import resource
from ringlog.broker.runtime.process_limits import limit_arenas
limit_arenas()
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    len([b"x" * size for size in [200_000] * 30])
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert int(done.stdout) < 100  # the buffers have 1,500 pages
