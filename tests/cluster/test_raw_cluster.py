"""The raw loop of several processes is worth comparing with: it waits for a majority's flush."""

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
    """Let a process run no further; it stands still on return."""
    assert process.pid is not None
    os.kill(process.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


def test_a_majority_has_each_batch_and_without_one_nothing_is_acknowledged(tmp_path: Path) -> None:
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


def test_a_single_process_is_its_own_majority(tmp_path: Path) -> None:
    with baseline_cluster.running(tmp_path, replicas=1) as socket:
        assert baseline_write.produce(socket, VALUES, 20) > 0
        (stored,) = files_of(tmp_path)
        assert len(stored) == 20 * len(encode_batch(VALUES, timestamps=0))
