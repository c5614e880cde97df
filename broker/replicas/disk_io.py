"""Run the disk I/O of a partition's Raft driver on the flusher and worker threads.

Each call invokes its callback exactly once, and never before the call returns.
"""

from collections.abc import Callable
from functools import partial

from ringlog.broker.replicas.slots import ReplicaSlot
from ringlog.broker.replicas.term_saver import Save, TermSaver
from ringlog.broker.runtime.interface import Runtime
from ringlog.storage.fs.interface import Directory
from ringlog.storage.log.read import ReadPlan, ReadResult
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.state.raft_state import RaftState


def _no_throttle(_size_bytes: int, then: Callable[[], None]) -> None:
    then()


class RuntimeDisk:
    """Implements `replication.driver.Disk` for one partition."""

    __slots__ = ("_directory", "_key", "_runtime", "_saver", "_seed", "_slot", "_throttle")

    def __init__(
        self,
        shell: Runtime,
        identity: PartitionIdentity,
        directory: Directory,
        throttle: Callable[[int, Callable[[], None]], None] = _no_throttle,
        *,
        saver: TermSaver | None = None,
        slot: ReplicaSlot | None = None,
    ) -> None:
        """`throttle(size, callback)` calls back when that many bytes may go to a new replica.

        `saver` takes the saves of `raft-state` while `slot` has no other replicas.
        """
        self._saver = saver
        self._slot = slot
        self._runtime = shell
        self._key = identity.topic_partition
        self._seed = identity.checksum_seed
        self._directory = directory
        self._throttle = throttle

    def store(
        self, job: LogJob, on_done: Callable[[LogJob, Exception | None], None], *, sync: bool
    ) -> None:
        """Write the job. With `sync`, also flush it and advance the durable mark."""
        self._runtime.flush(self._key, job, on_done, sync=sync)

    def save_state(self, state: RaftState, on_done: Callable[[Exception | None], None]) -> None:
        """Write and flush `raft-state`."""
        save = Save(self._directory, state, self._seed, on_done)
        if self._saver is None or self._slot is None or self._slot.is_replicated:
            save.run_alone(self._runtime)
        else:
            self._saver.add(save)

    def read(
        self,
        plan: ReadPlan,
        on_done: Callable[[ReadResult | None, Exception | None], None],
        *,
        is_filling: bool,
    ) -> None:
        """Read batches from disk for a lagging follower. Reads for a new replica are throttled."""

        def read(result: ReadResult | None, error: Exception | None) -> None:
            if is_filling and result is not None:
                self._throttle(len(result.data), partial(on_done, result, error))
            else:
                on_done(result, error)

        self._runtime.run(lambda: plan.run(cached_only=False), read)
