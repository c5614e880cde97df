"""How a partition comes to serve: its files are made, opened or given up, then it joins its group.

Owns the steps from a slot to an open partition, and the second attempts. Must not know requests.

    made      its directory is durable: with the first voters, or blank where it comes later
    opened    recovered; where flushed bytes are lost, blank once `broker.replicas.damage` says so
    started   Raft runs. A sole voter is ready once its opening is committed, others at once

Invariants:
    OP1 A log is given up only where other replicas hold the partition, and only with its vote
        state intact: who cannot know its votes and acks takes no part.
    OP2 A directory that is missing is made blank only for a replica that never acked in it, as its
        durable mark tells, of a data directory that the assignment does not name.
    OP3 What could not be opened for lack of space is opened later; the others do not wait.
    OP4 A broker that stops begins to open or make no partition; the next start goes on.
    OP5 Nothing begins in a slot that was dropped, and who drops one waits for its worker.
    OP6 Topics take turns at the workers, and leave room for other work
    (`broker.runtime.topic_tasks`).

What the log tells operators about partitions: recoveries, lost votes, moves of the log start.

Owns which of it is worth a line. Must not know partitions or how anything comes about.

Invariants:
    PN1 Nothing here writes a line per partition, unless something of that partition was cut: a
        kill and a round of retention touch them all.
"""

import logging
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.config.topic import TopicSettings
from ringlog.broker.peers.raft_transport import ReplicaLinks
from ringlog.broker.peers.throttle import CopyPace
from ringlog.broker.replicas.directories import Files, Opened
from ringlog.broker.replicas.disk_io import ShellDisk
from ringlog.broker.replicas.partition import Listener, Partition
from ringlog.broker.replicas.raft_group import ReplicaGroup
from ringlog.broker.replicas.slots import HostedTopic, Slot
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.interface import Shell
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.broker.runtime.topic_tasks import TopicTurns
from ringlog.client.errors import BrokerStopping
from ringlog.registry.model import INTERNAL_PREFIX
from ringlog.replication.driver import Driver
from ringlog.replication.entry_cache import TailBudget
from ringlog.replication.raft import Raft
from ringlog.storage.errors import (
    AccessRefused,
    DamagedLog,
    DamagedState,
    FileMissing,
    LogDirFailed,
    ReadFailed,
)
from ringlog.storage.errors import DiskFull as StorageFull
from ringlog.storage.log.segment_recovery import RecoveryReport
from ringlog.storage.types import Offset, TopicPartition

_log = logging.getLogger(__name__)


class PartitionNews:
    """One per broker, on the reactor thread."""

    def __init__(self, monotonic_ms: Callable[[], int]) -> None:
        self._monotonic_ms = monotonic_ms
        self._limited = LimitedLog(_log)
        self._recovered = 0
        self._without_vote: list[TopicPartition] = []

    def opened(self, key: TopicPartition, report: RecoveryReport) -> None:
        """A partition was opened; say at once what was cut of it."""
        if report.is_cut:
            _log.warning("partition %s: %s", key, report.cut_note())
        elif not report.clean:
            self._recovered += 1
        for note in report.notes():
            _log.debug("partition %s: %s", key, note)

    def without_vote(self, key: TopicPartition) -> None:
        """A partition was opened in a data directory that came later than the others."""
        self._without_vote.append(key)

    def started(self) -> None:
        """All are open: say in one line how many were recovered whole, and have no vote."""
        if self._without_vote:
            _log.warning(
                "replicas without a vote: %d, %s for one: this data directory is a new one; each "
                "gets its vote when it holds all records; until then the loss of another broker "
                "may stop its partition",
                len(self._without_vote),
                self._without_vote[0],
            )
            self._without_vote.clear()
        if self._recovered:
            _log.info(
                "partitions that were not closed in order: %d; nothing of them had to be cut",
                self._recovered,
            )
            self._recovered = 0

    def log_start_moved(self, key: TopicPartition, log_start: Offset, *, cause: str) -> None:
        """Records below `log_start` went; `cause` is who removed them."""
        self._limited.log(
            "moves of the log start",
            logging.INFO,
            self._monotonic_ms(),
            "partition %s: %s removed the records below offset %d",
            key,
            cause,
            log_start,
        )


REOPEN_MS = 5000

LOST = (DamagedLog, DamagedState, FileMissing, ReadFailed)
"""Damage that other replicas can make good: not that of a directory which is another's."""

OnDone = Callable[[Exception | None], None]


class DamagedLogs(Protocol):
    """Who knows what damage costs: `broker.replicas.damage`."""

    def not_opened(self, topic: HostedTopic, slot: Slot, error: Exception) -> None:
        """Others hold a partition whose log cannot be opened."""

    def opened_without(self, partition: Partition, lost: Sequence[Exception]) -> None:
        """Others hold what closed segments of an open partition have lost."""

    def given_up(self, slot: Slot, error: Exception, kept: Offset) -> None:
        """A log was given up from `kept` on because of `error`, and waits for its leader."""

    def lost(self, slot: Slot, error: Exception) -> None:
        """What a slot holds can neither be opened nor given up."""


class Host(Listener, Protocol):
    """Who keeps the slots: `broker.replicas.manager`."""

    @property
    def damaged_logs(self) -> DamagedLogs:
        """Who knows what damage costs."""

    def joins(self, topic: HostedTopic, slot: Slot, partition: Partition) -> None:
        """A partition that was opened is about to start."""

    def has_room(self, *, is_internal: bool) -> bool:
        """Whether replicas may take batches of their leaders."""

    def shut(self, partition: Partition, error: Exception) -> None:
        """End a partition that does not get to serve."""

    def opened_late(self, topic: str) -> None:
        """A second attempt has ended."""


class Opener:
    """Opens for one broker, on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        files: Files,
        host: Host,
        news: PartitionNews,
        *,
        links: ReplicaLinks,
        voter: str,
        rng: random.Random,
        pace: CopyPace,
        threads: int,
    ) -> None:
        self._shell = shell
        self._files = files
        self._host = host
        self._news = news
        self._links = links
        self._voter = voter
        self._rng = rng
        self._pace = pace
        self._turns = TopicTurns(shell, threads=threads)
        self._tail_budget = TailBudget()
        self._when_ready: dict[Partition, OnDone] = {}
        self._working: dict[Slot, list[Callable[[], None]]] = {}
        """Slots whose files a worker has or will have, with who waits for it."""
        self.is_stopping = False
        """Set by the reactor, read by workers (OP4)."""

    # -- from a slot to files ----------------------------------------------------------------

    def make(self, topic: HostedTopic, slots: Sequence[Slot], on_done: OnDone) -> None:
        """Make slots from nothing; `on_done` is called for each, as by `open`.

        What can be made durable for all of them at once comes first.
        """
        first = [slot.identity for slot in slots if self._voter in slot.directories]

        def prepare() -> None:
            self._check_not_stopping()
            self._files.prepare(first, in_memory=topic.settings.in_memory)

        def prepared(_none: None, error: Exception | None) -> None:
            for slot in slots:
                if error is None:
                    self.open(topic, slot, create=True, on_done=on_done)
                else:
                    self._failed(topic, slot, error, create=True, on_done=on_done)

        self._turns.run(topic.name, prepare, prepared)

    def open(self, topic: HostedTopic, slot: Slot, *, create: bool, on_done: OnDone) -> None:
        """Open a slot, or with `create` make it from nothing (see `make`).

        `on_done` gets an error that is not the damage of this one partition.
        """
        now_ms = self._shell.now_ms()
        # Nothing in memory survives a stop: opening it means making it, behind its old offsets.
        is_new = create or topic.settings.in_memory

        def work() -> Opened:
            self._check_not_stopping()
            make = self._make if is_new else self._recover
            return make(topic.settings, slot, now_ms)

        def opened(result: Opened | None, error: Exception | None) -> None:
            if result is not None:
                self._begin(topic, slot, result, create=create, is_told=is_new, on_done=on_done)
            elif isinstance(error, LOST) and slot.is_replicated and not create:
                self._host.damaged_logs.not_opened(topic, slot, error)
                on_done(None)
            elif isinstance(error, (*DAMAGE, AccessRefused)) and not create:
                self._host.damaged_logs.lost(slot, error)
                on_done(None)
            else:
                assert error is not None, "a worker gives a result or an error"
                self._failed(topic, slot, error, create=create, on_done=on_done)

        self._run(slot, work, opened)

    def _run(
        self,
        slot: Slot,
        work: Callable[[], Opened],
        opened: Callable[[Opened | None, Exception | None], None],
    ) -> None:
        """Have a worker open the files of a slot, unless it is dropped, now or meanwhile (OP5)."""

        def done(result: Opened | None, error: Exception | None) -> None:
            waiting = self._working.pop(slot)
            if not slot.is_dropped or isinstance(error, LogDirFailed):
                opened(result, error)
            elif result is not None:
                result.log.close()
            for callback in waiting:
                callback()

        if not slot.is_dropped:
            self._working[slot] = []
            self._turns.run(slot.identity.topic, work, done)

    def when_idle(self, slot: Slot, callback: Callable[[], None]) -> None:
        """Call back once no worker opens the files of a slot, perhaps at once."""
        if slot in self._working:
            self._working[slot].append(callback)
        else:
            callback()

    def _check_not_stopping(self) -> None:
        if self.is_stopping:
            raise BrokerStopping("the broker is shutting down", hint="its next start goes on")

    def _make(self, settings: TopicSettings, slot: Slot, now_ms: int) -> Opened:
        """Make it from nothing. On a worker."""
        voters = slot.directories if self._voter in slot.directories else None
        return self._files.create(
            slot.identity, settings.log, voters, in_memory=settings.in_memory, now_ms=now_ms
        )

    def _recover(self, settings: TopicSettings, slot: Slot, now_ms: int) -> Opened:
        """Open what is there, or a blank one where there never was any (OP2). On a worker."""
        files, identity, config = self._files, slot.identity, settings.log
        try:
            return files.open(
                identity, config, in_memory=False, now_ms=now_ms, others_have=slot.is_replicated
            )
        except FileMissing:
            is_named = self._voter in slot.directories
            may_come = slot.is_replicated or slot.is_joining
            if is_named or not may_come or not files.is_untouched(identity):
                raise
            return files.create(identity, config, None, in_memory=False, now_ms=now_ms)

    def renew(self, topic: HostedTopic, slot: Slot, error: Exception) -> None:
        """Give up the replica of a slot that is closed, and open it blank."""
        settings, now_ms = topic.settings, self._shell.now_ms()
        end, slot.given_up_end = slot.given_up_end, None

        def opened(result: Opened | None, failure: Exception | None) -> None:
            if result is not None:
                self._host.damaged_logs.given_up(slot, error, result.log.end.offset)
                self._begin(topic, slot, result, create=False, is_told=True, on_done=done)
            elif isinstance(failure, DAMAGE):
                self._host.damaged_logs.lost(slot, failure)
                done(None)
            else:
                assert failure is not None, "a worker gives a result or an error"
                self._failed(topic, slot, failure, create=False, on_done=done)

        def done(_error: Exception | None) -> None:
            self._host.opened_late(topic.name)

        def renew() -> Opened:
            return self._files.renew(slot.identity, settings.log, end, cause=error, now_ms=now_ms)

        self._run(slot, renew, opened)

    def _failed(
        self, topic: HostedTopic, slot: Slot, error: Exception, *, create: bool, on_done: OnDone
    ) -> None:
        slot.error = broker_error(error)
        if isinstance(error, LogDirFailed):
            self._shell.fatal(error)
        if isinstance(error, StorageFull) and not create:
            # Its records are safe: the others serve, and this one when there is space (OP3).
            self._reopen_later(topic, slot)
            on_done(None)
        else:
            on_done(error)

    def _reopen_later(self, topic: HostedTopic, slot: Slot) -> None:
        def reopen() -> None:
            self.open(
                topic, slot, create=False, on_done=lambda _error: self._host.opened_late(topic.name)
            )

        _log.warning("partition %s: %s", slot.identity.topic_partition, slot.error)
        self._shell.call_at(self._shell.monotonic_ms() + REOPEN_MS, reopen)

    # -- from files to a member of the group -------------------------------------------------

    def _begin(
        self,
        topic: HostedTopic,
        slot: Slot,
        opened: Opened,
        *,
        create: bool,
        is_told: bool,
        on_done: OnDone,
    ) -> None:
        """`is_told`: there is nothing to tell operators of what was found, or it was told."""
        if not is_told:
            self._news.opened(slot.identity.topic_partition, opened.report)
        is_away = slot.is_replicated and not slot.is_joining
        if is_away and self._voter not in slot.directories:
            self._news.without_vote(slot.identity.topic_partition)
        partition = self._join(topic, slot, opened)
        self._host.joins(topic, slot, partition)

        def ready(error: Exception | None) -> None:
            """It serves, or found no space for its first entry."""
            if error is not None and create:
                self._host.shut(partition, error)
                on_done(error)
                return
            if error is not None and slot.failure is not None:
                slot.partition, slot.error = None, broker_error(error)
                self._reopen_later(topic, slot)
            on_done(None)

        if partition.group.is_alone:
            self._when_ready[partition] = ready
            partition.start()
        else:
            partition.start()
            if create:
                partition.group.call_no_election()
            self._host.damaged_logs.opened_without(partition, opened.report.lost)
            ready(None)

    def _join(self, topic: HostedTopic, slot: Slot, opened: Opened) -> Partition:
        is_internal = slot.identity.topic.startswith(INTERNAL_PREFIX)
        has_room = partial(self._host.has_room, is_internal=is_internal)
        raft = Raft(
            opened.log, opened.state, me=self._voter, rng=self._rng, budget=self._tail_budget,
            is_new=opened.is_new, has_room=None if topic.settings.in_memory else has_room,
        )  # fmt: skip
        group = ReplicaGroup(slot.identity, raft, links=self._links, shell=self._shell)

        def let(size_bytes: int, then: Callable[[], None]) -> None:
            self._pace.let(size_bytes, lambda: slot.copy_bytes_per_second, then)

        driver = Driver(
            opened.log,
            raft,
            ShellDisk(self._shell, slot.identity, opened.directory, let),
            flushed=topic.settings.log.flush_policy == "majority",
            group=group,
        )
        return Partition(
            slot.identity.topic_partition,
            topic.topic_uuid,
            log=opened.log,
            driver=driver,
            group=group,
            settings=topic.settings,
            listener=self._host,
        )

    def is_awaited(self, partition: Partition) -> bool:
        """Whether somebody waits for it to become ready."""
        return partition in self._when_ready

    def ready(self, partition: Partition, error: Exception | None) -> bool:
        """It has become ready, or never will; False: nobody waited for that."""
        when_ready = self._when_ready.pop(partition, None)
        if when_ready is None:
            return False
        when_ready(error)
        return True
