"""The replicated benchmark baseline is a fair comparison: it waits for a majority to flush."""

import multiprocessing
import os
import signal
from multiprocessing.process import BaseProcess
from pathlib import Path

from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench import baseline_cluster, baseline_write

SILENCE_MS = 300
VALUES = [b"x" * 100] * 10


def files_of(folder: Path) -> list[bytes]:
    return [path.read_bytes() for path in sorted(folder.iterdir())]


def pause(process: BaseProcess) -> None:
    """Send SIGSTOP to a process, and wait until it has stopped."""
    assert process.pid is not None
    os.kill(process.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


def test_batch_is_acknowledged_only_after_a_majority_has_it(tmp_path: Path) -> None:
    with baseline_cluster.running(tmp_path, replicas=3) as socket:
        baseline_write.produce(socket, VALUES, 40)
        leader, *followers = sorted(multiprocessing.active_children(), key=lambda one: one.pid or 0)
        assert len(followers) == 2
        stored = files_of(tmp_path)
        longest = max(map(len, stored))
        assert longest == 40 * len(encode_batch(VALUES, timestamps=0))
        assert sum(len(one) == longest for one in stored) >= 2
        assert all(max(stored).startswith(one) for one in stored)
        pause(followers[0])
        baseline_write.produce(socket, VALUES, 40)
        pause(followers[1])
        socket.send(encode_batch(VALUES, timestamps=0))
        assert not socket.poll(SILENCE_MS)
        assert leader.is_alive()


def test_single_replica_acknowledges_on_its_own(tmp_path: Path) -> None:
    with baseline_cluster.running(tmp_path, replicas=1) as socket:
        assert baseline_write.produce(socket, VALUES, 20) > 0
        (stored,) = files_of(tmp_path)
        assert len(stored) == 20 * len(encode_batch(VALUES, timestamps=0))
