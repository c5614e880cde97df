"""The cluster simulation with a tiered topic. Each broker also runs the production backup agent.

Besides the rules of `cluster.world`, `model` and `prober`, a run can report:

- TS7: After the faults, with no loss accepted, something is still not uploaded, not deleted from
  the disks or the store, or reported as a problem.
"""

import logging
import random
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial

from ringlog.archive import span_editor
from ringlog.broker.backup import uploader
from ringlog.broker.tiering.local_retention import unfinished_deletion
from ringlog.client.protocol.backup import BackupRequest
from ringlog.registry.history import ENABLE
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.checker import NO_LIMIT
from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.cluster.faults import FaultInjector
from ringlog.tools.simulator.cluster.groups.group_model import Key
from ringlog.tools.simulator.cluster.workload import Reader
from ringlog.tools.simulator.cluster.world import BOOT_US, RECOVERY_TIMEOUT_US, ClusterWorld
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.tiering.connections import Connections
from ringlog.tools.simulator.tiering.faults import TieringFaults
from ringlog.tools.simulator.tiering.model import HistoryModel
from ringlog.tools.simulator.tiering.options import TOPIC, draw_tiered_options
from ringlog.tools.simulator.tiering.prober import Prober
from ringlog.tools.simulator.tiering.store import Bucket
from ringlog.tools.simulator.tiering.store_changes import StoreChanges

ENABLE_US = 3_000_000
REPLAY_US = 5_000_000


class TieredWorld(ClusterWorld):
    """One run with tiered storage."""

    expendable_topics = ()  # the backup reads every topic, and TS7 allows it no problem

    def __init__(
        self,
        seed: int,
        *,
        without: Collection[str] = (),
        trace: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(seed, options=draw_tiered_options(seed, without), trace=trace)
        self.bucket = Bucket()
        self.model = HistoryModel(self)
        self.tiering_faults = TieringFaults(self)
        self._bugs = _LoggedBugs()
        self._connections: dict[BrokerProcess, Connections] = {}
        for broker in self.brokers.values():
            broker.open_store = partial(self._connect, broker)

    def run(self, steps: int) -> None:
        """Do as `ClusterWorld.run`, and leave no thread behind."""
        with _small_packs(), self._bugs.installed():
            try:
                super().run(steps)
            finally:
                for connections in self._connections.values():
                    connections.threads.kill()

    def log_start(self, partition: TopicPartition) -> int:
        """Return the first offset, from which readers must get every record."""
        return self.model.partitions[partition.partition].first

    def log_start_at(self, key: Key) -> int:
        """Return the first offset, so that a group may skip nothing below the local start."""
        if key[0] == self.topics[TOPIC].topic_uuid:
            return self.model.partitions[key[1]].first
        return super().log_start_at(key)

    # -- process events ----------------------------------------------------------------------

    def _connect(self, broker: BrokerProcess) -> Connections:
        self._connections[broker] = Connections(self, broker)
        return self._connections[broker]

    def on_opened(self, broker: BrokerProcess) -> None:
        """Start the broker's backup."""
        self._connections[broker].start_backup()

    def on_event(self, broker: BrokerProcess) -> None:
        """Also check the history."""
        super().on_event(broker)
        self.model.check()
        if self._bugs.error is not None:
            self.on_bug(broker, self._bugs.error)

    def on_exit(self, broker: BrokerProcess, mode: CrashMode) -> None:
        """Also end the broker's threads."""
        if connections := self._connections.pop(broker, None):
            connections.threads.kill()
        super().on_exit(broker, mode)

    # -- phases of a run ---------------------------------------------------------------------

    def _begin(self) -> None:
        logging.disable(logging.WARNING)  # lets errors reach `_bugs` until the run ends
        self._boot()
        # Until then, nothing can tell the store from an empty mount point.
        shared = self.registry_service.shared
        self._until(
            lambda: shared.backup_record.checkpoint > 0, BOOT_US, lambda: "no checkpoint", "BOOT"
        )
        for place in self.partitions:
            self.history.may_delete(place, NO_LIMIT)  # TS2 checks this
        self._begin_load()
        assert self.end_offset_poller is not None
        self.end_offset_poller.is_stopped = True  # leaves more of the steps to the history
        Prober(self)
        self.events.after(self.stream("enable").randrange(ENABLE_US), self._enable, None)
        self.events.after(REPLAY_US, self._replay, 1)
        kinds = self.tiering_faults.kinds | {"delete-records": self._delete_records}
        self.faults = FaultInjector(self, kinds | StoreChanges(self).kinds)

    def _enable(self, _: object) -> None:
        if self.topics[TOPIC].history is None:
            self.admin.alter(TOPIC, {ENABLE: "true"})
            self.events.after(ENABLE_US, self._enable, None)

    def _replay(self, number: int) -> None:
        """Start a consumer at the earliest offset, and end it when the next one starts."""
        if self.faults_ended:
            return
        client = self.client(f"r{number}")
        reader = Reader(
            client,
            self.history,
            self.stream(client.name),
            self.partitions,
            self.rack_of(client.name),
        )
        take = client.on_idle
        # After an error the reader starts over, which would count as going backwards.
        client.on_idle = lambda: not reader.errors and take()
        self.events.after(REPLAY_US, lambda _: client.kill(), None)
        self.events.after(REPLAY_US, self._replay, number + 1)

    def _delete_records(self, rng: random.Random) -> None:
        place = rng.choice(self.partitions)
        model = self.model.partitions[place.partition]
        before = model.end if rng.random() < 0.1 else int(model.end * rng.random())
        model.requested = max(model.requested, before)
        self.admin.delete_records(place, before)

    def _repeat_deletions(self, _: object) -> None:
        """Do what the status asks of an operator after an interrupted or suspended deletion."""
        for broker in self.brokers.values():
            if broker.context is not None and broker.context.backup.sharing:
                broker.context.backup.ask(BackupRequest(self.events.now_ms, is_claim=True))
            for replica in () if broker.core is None else broker.core.tiering.retention.backlogs:
                if before := unfinished_deletion(replica):
                    self.admin.delete_records(replica.key, before)
        self.events.after(REPLAY_US, self._repeat_deletions, None)

    def _end_faults(self) -> None:
        super()._end_faults()
        self._repeat_deletions(None)
        self._until(
            lambda: not any(self._unfinished()),
            RECOVERY_TIMEOUT_US,
            lambda: "; ".join(self._unfinished()),
            "TS7",
        )

    def _unfinished(self) -> Iterator[str]:
        if self.tiering_faults.is_active():
            yield "a fault has not ended"
        for broker in self.brokers.values():
            if broker.core is not None and broker.context is not None:
                yield from broker.context.backup.status.problems
                yield from broker.context.backup.damaged(listed=True)
                retention = broker.core.tiering.retention
                for replica, backlog in retention.backlogs.items():
                    if retention.waiting_bytes(replica):
                        yield f"{replica.key} keeps its local segments: {backlog.failure}"
        yield from self.model.pending_work()


class _LoggedBugs(logging.Handler):
    """The backup and the reads of a history outlive unexpected exceptions, and only log them."""

    error: BaseException | None = None

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and "report this bug" in record.getMessage():
            self.error = self.error or record.exc_info[1]

    @contextmanager
    def installed(self) -> Iterator[None]:
        logger = logging.getLogger("ringlog")
        propagated = logger.propagate
        logger.propagate = False
        logger.addHandler(self)
        try:
            yield
        finally:
            logger.removeHandler(self)
            logger.propagate = propagated


@contextmanager
def _small_packs() -> Iterator[None]:
    """Temporarily make packs, spans and pages so small that a short run has many."""
    kept = uploader.PACK_BYTES, uploader.FETCH_BYTES, uploader.SPAN_PACKS
    uploader.PACK_BYTES = 1_500
    uploader.FETCH_BYTES = 250
    uploader.SPAN_PACKS = 3
    entries = span_editor.PAGE_ENTRIES, span_editor.HEAD_ENTRIES
    span_editor.PAGE_ENTRIES = 3
    span_editor.HEAD_ENTRIES = 2
    try:
        yield
    finally:
        uploader.PACK_BYTES, uploader.FETCH_BYTES, uploader.SPAN_PACKS = kept
        span_editor.PAGE_ENTRIES, span_editor.HEAD_ENTRIES = entries
