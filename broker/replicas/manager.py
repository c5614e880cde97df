"""Every partition of this broker: which are open, which are not and why.

Owns the map from names to partitions, what partitions tell, and the timers of weak flush
policies. Must not know requests, how a partition is opened (`broker.replicas.loader`), nor who
decides that a topic exists: `broker.cluster.topic_lifecycle` tells it.

Invariants:
    H1  A partition is handed out only while its topic is served here under that UUID, and only
        when it is open and leads.
    H2  A damaged partition answers with its damage, or is given up where other replicas hold
        it; the others go on.
    H3  After a failed write or flush the broker stops: `fatal` is called and nothing is retried.
    H4  Nothing here scans all partitions on a request, a commit or a timer's tick.
"""

import logging
import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.peers.raft_transport import ReplicaLinks
from ringlog.broker.peers.throttle import CopyPace
from ringlog.broker.replicas.damage import DamagedLogs
from ringlog.broker.replicas.damage_history import DamageNotes
from ringlog.broker.replicas.directories import Files
from ringlog.broker.replicas.disk_space import NEW_PARTITION_BYTES, NEW_PARTITION_INODES, DiskSpace
from ringlog.broker.replicas.leadership import ReplicaCare
from ringlog.broker.replicas.loader import Opener, PartitionNews
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.purgatory import ByteWaits
from ringlog.broker.replicas.slots import HostedTopic, Slot
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.interface import Shell
from ringlog.broker.runtime.metrics import CoreMetrics
from ringlog.client.admin.dead_letter_topic import DEAD_LETTER_SUFFIX
from ringlog.client.errors import (
    BrokerError,
    DiskFull,
    LeaderNotAvailable,
    PartitionDamaged,
    UnknownTopic,
)
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.registry.model import INTERNAL_PREFIX
from ringlog.storage.errors import DiskFull as StorageFull
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.types import Offset, TopicPartition

DISK_FULL_RETRY_MS = 500
DISK_FULL_TOLD_MS = 750
"""Producers hear of it when the first retry has found no space either."""

_log = logging.getLogger(__name__)


class Sleeper(Protocol):
    """A request that waits for something to read."""

    def wake(self) -> None:
        """Look again: there is something, or a partition has gone."""


class Partitions:
    """The host. On the reactor thread. It is the `Host` of every partition."""

    def __init__(
        self,
        shell: Shell,
        files: Files,
        *,
        links: ReplicaLinks,
        care: ReplicaCare,
        voter: str,
        rng: random.Random,
        config: BrokerConfig,
        space: DiskSpace,
        metrics: CoreMetrics,
    ) -> None:
        self.shell = shell
        self.files = files
        self.space = space
        self.metrics = metrics
        self.topics: dict[str, HostedTopic] = {}
        self.elsewhere: Callable[[str, bytes, int], BrokerError] = _not_here
        """What to answer for (topic, UUID, partition) that is not served here."""
        self.on_status: Callable[[str], None] = _pass_over
        """Called with a topic's name when a partition of it was damaged, or opened late."""
        self.on_news: Callable[[Partition], None] = _pass_over_partition
        """Called when who leads a partition may be another, or its members, size or losses."""
        self.on_term: Callable[[Partition], None] = _pass_over_partition
        """Called when somebody else leads it, or it was shut: who counts on it lets go."""
        self.unserved: dict[Partition, BrokerError] = {}
        """Partitions of `__groups` that are led here and could not be replayed, and why."""
        self.readers: ByteWaits[Partition, Sleeper] = ByteWaits()
        self._care = care
        care.on_news = self._on_news
        self.closing: BrokerError | None = None
        """Why no batch gets in any more, once the broker closes its logs."""
        self._flush_timers: set[Partition] = set()
        self.news = PartitionNews(shell.monotonic_ms)
        self.damage_notes = DamageNotes(shell, files.root)
        self.damaged_logs = DamagedLogs(shell, self, self._renew, metrics, self.damage_notes)
        pace = CopyPace(shell, bytes_per_second=config.replica_copy_bytes_per_second)
        self._opener = Opener(
            shell, files, self, self.news,
            links=links, voter=voter, rng=rng, pace=pace, threads=config.worker_threads,
        )  # fmt: skip

    # -- look-up ---------------------------------------------------------------------------

    def find(self, topic: str, topic_uuid: bytes, partition: int) -> Partition:
        """Return a partition that serves requests. An empty UUID takes any.

        Raises:
            PartitionDamaged, Busy: it is not open, and no other replica can serve.
            UnknownTopic, StaleTopic, UnknownPartition, NotLeader, LeaderNotAvailable: it is not
                here, or not led here; see `elsewhere`.
        """
        hosted = self.topics.get(topic)
        if hosted is None or (topic_uuid and topic_uuid != hosted.topic_uuid):
            raise self.elsewhere(topic, topic_uuid, partition)
        slot = hosted.slots.get(partition)
        if slot is None:
            raise self.elsewhere(topic, topic_uuid, partition)
        if isinstance(slot.failure, LeaderNotAvailable):
            raise self.elsewhere(topic, topic_uuid, partition)
        if slot.partition is None:
            raise slot.error
        found = slot.partition
        found.check_open()
        if not found.is_leader:
            raise self.elsewhere(topic, topic_uuid, partition)
        return found

    def slots(self) -> Iterator[Slot]:
        """Every slot."""
        for topic in self.topics.values():
            yield from topic.slots.values()

    def count(self) -> int:
        """Number of partitions, damaged ones too."""
        return sum(len(topic.slots) for topic in self.topics.values())

    def damaged(self) -> list[tuple[TopicPartition, BrokerError]]:
        """Partitions that cannot be used, with their damage."""
        found: list[tuple[TopicPartition, BrokerError]] = []
        for slot in self.slots():
            error = slot.failure
            if isinstance(error, PartitionDamaged):
                found.append((slot.identity.topic_partition, error))
        return found + self.damaged_logs.lacking()

    # -- opening and closing ---------------------------------------------------------------

    def open(
        self,
        topic: HostedTopic,
        slots: Sequence[Slot],
        *,
        create: bool,
        on_done: Callable[[Exception | None], None],
    ) -> None:
        """Open `slots` of `topic`, or with `create` make them from nothing.

        `on_done` gets the first error that is not the damage of one partition.
        """
        left = len(slots)
        failure: Exception | None = None
        if not slots:
            on_done(None)
            return

        def one_done(error: Exception | None) -> None:
            nonlocal left, failure
            left -= 1
            failure = failure or error
            if left == 0:
                on_done(failure)

        if create:
            self._opener.make(topic, slots, one_done)
            return
        for slot in slots:
            self._opener.open(topic, slot, create=False, on_done=one_done)

    def open_no_more(self) -> None:
        """The broker stops: what `open` has not begun yet fails at once."""
        self._opener.is_stopping = True

    def _renew(self, topic: HostedTopic, slot: Slot, error: Exception) -> None:
        self._opener.renew(topic, slot, error)

    def joins(self, topic: HostedTopic, slot: Slot, partition: Partition) -> None:
        """A partition that was opened is about to start."""
        slot.partition = partition
        self._care.adopt(slot, partition)
        self.damaged_logs.adopt(topic, slot, partition)
        partition.group.on_filling = partial(self._on_filling, partition)

    def _on_filling(self, partition: Partition) -> None:
        # A sole voter that hears of a recovery never gets ready: no start waits for it.
        self._opener.ready(partition, None)
        self.on_news(partition)

    def _on_news(self, partition: Partition) -> None:
        self.on_news(partition)

    def reassigned(self, slot: Slot) -> None:
        """The registry names other brokers for a partition that is here."""
        self._care.reassigned(slot)

    def drop(self, slots: Sequence[Slot], error: BrokerError, on_done: Callable[[], None]) -> None:
        """Let go of `slots` for good; `on_done` is called once the disk is done with all."""
        left = len(slots)

        def idle() -> None:
            nonlocal left
            left -= 1
            if left == 0:
                on_done()

        for slot in slots:
            slot.is_dropped = True
            if slot.partition is None:
                self._opener.when_idle(slot, idle)
            else:
                self._shut(slot.partition, error)
                slot.partition.abandon()
                slot.partition.when_idle(idle)
        if not slots:
            on_done()

    def hand_over(self, on_done: Callable[[], None]) -> None:
        """Let other brokers lead what they hold too, then call back, within bounded time."""
        self._care.hand_over(self.slots(), on_done)

    def close_all(self, error: BrokerError, on_done: Callable[[], None]) -> None:
        """Graceful stop: flush everything, end every wait, close each log with a clean mark.

        A damaged one gets none, so that the next start looks at it closely; nor does one for
        which there is no space: that costs the next start a read, never a record.
        """
        self.closing = error
        parts = [slot.partition for slot in self.slots() if slot.partition is not None]
        left = len(parts)
        if not parts:
            on_done()
            return

        def one_closed() -> None:
            nonlocal left
            left -= 1
            if left == 0:
                on_done()

        for partition in parts:
            if partition.waits_for_space:
                self._give_up(partition)
            partition.when_idle(partial(self._close, partition, error, one_closed))

    def _close(self, partition: Partition, error: BrokerError, on_done: Callable[[], None]) -> None:
        def closed(_job: LogJob, failure: Exception | None) -> None:
            if isinstance(failure, StorageFull):
                _log.warning("a log is closed without a clean mark: %s", failure)
            elif failure is not None:
                self.shell.fatal(failure)
                return
            on_done()

        is_damaged = partition.closed_by is not None or self.damaged_logs.loss_of(partition)
        if is_damaged or partition.is_abandoned:
            self._shut(partition, partition.closed_by or error)
            on_done()
            return
        self._shut(partition, error)
        self.shell.flush(partition.key, partition.close_job(), closed)

    def abandon(self, error: BrokerError) -> None:
        """End every wait with `error` at once."""
        for slot in self.slots():
            if slot.partition is not None:
                self._shut(slot.partition, error)

    def shut(self, partition: Partition, error: Exception) -> None:
        """End a partition that does not get to serve."""
        self._shut(partition, broker_error(error))

    def _shut(self, partition: Partition, error: BrokerError) -> None:
        self._care.drop(partition)
        self.damaged_logs.drop(partition)
        partition.close(error)
        self._wake_readers(partition)
        self.on_term(partition)

    def _wake_readers(self, partition: Partition) -> None:
        for reader in self.readers.gone(partition):
            reader.wake()

    # -- told by partitions ----------------------------------------------------------------

    def on_taken(self, partition: Partition, size_bytes: int) -> None:
        """A leader's batch takes room until it is stored."""
        self.metrics.unstored_bytes_now += size_bytes
        if not partition.settings.in_memory:
            self.space.appended(size_bytes, partition.settings.log.segment_size_bytes)

    def on_leader(self, partition: Partition) -> None:
        """Tell others, and let readers go where the new leader is, once one is known."""
        if partition.group.leader is not None:
            self._wake_readers(partition)
        self._care.on_leader(partition)
        self.on_news(partition)
        self.on_term(partition)

    def on_released(self, size_bytes: int) -> None:
        """There is room again."""
        self.metrics.unstored_bytes_now -= size_bytes

    def on_readable(self, partition: Partition, size_bytes: int) -> None:
        """Wake who waits for bytes, and who waits for the partition to be ready."""
        if partition.is_ready:
            self._opener.ready(partition, None)
        if size_bytes:
            for reader in self.readers.arrived(partition, size_bytes):
                reader.wake()

    def on_log_start(self, partition: Partition, log_start: Offset, *, cause: str) -> None:
        """Tell who waits there, and operators, unless it is the broker's own housekeeping."""
        if not partition.key.topic.startswith(INTERNAL_PREFIX):
            self._wake_readers(partition)
            self.news.log_start_moved(partition.key, log_start, cause=cause)

    def on_disk_full(self, partition: Partition, error: Exception) -> None:
        """Try again in a while; meanwhile measurements refuse new batches."""
        if self._opener.is_awaited(partition) and not partition.group.is_leader:
            # A sole voter without room for its vote is opened anew; till then it answers with why.
            self._warn_full(f"partition {partition.key}: {error}")
            self._shut(partition, broker_error(error))
            partition.abandon()
            self._opener.ready(partition, error)
            return
        self.metrics.disk_full_retries += 1
        if not partition.settings.in_memory:
            self.space.refused(0)
        self._warn_full(f"partition {partition.key}: {error}; it is tried again")
        # Whoever creates it hears of it; a start goes on with the others.
        self._opener.ready(partition, error)
        if self.closing is not None:
            self._give_up(partition)
            return
        now_ms = self.shell.monotonic_ms()
        self.shell.call_at(now_ms + DISK_FULL_RETRY_MS, partition.retry)
        if not partition.key.topic.startswith(INTERNAL_PREFIX):
            # What waits in a log of groups is this broker itself.
            self.shell.call_at(now_ms + DISK_FULL_TOLD_MS, lambda: _tell_full(partition, error))

    def on_storage_failed(self, partition: Partition, error: Exception) -> None:
        """Damage costs the partition; anything else ends the broker (H3)."""
        if isinstance(error, DAMAGE):
            self.damaged_logs.end(partition, error)
        else:
            self.shell.fatal(error)

    def check_space(self, size_bytes: int, inodes: int = 0) -> None:
        """Let a request that needs so much pass. Raises DiskFull, logged now and then."""
        try:
            self.space.check(size_bytes, inodes)
        except DiskFull as error:
            self._warn_full(f"requests are refused: {error.cause}")
            raise

    def check_space_for(self, count: int) -> None:
        """As `check_space`, for `count` new partitions, which count from now on."""
        self.check_space(count * NEW_PARTITION_BYTES, count * NEW_PARTITION_INODES)
        self.space.promised(count * NEW_PARTITION_INODES)

    def why_no_commands(self) -> DiskFull | None:
        """What keeps the log of a group from growing, logged now and then; None: nothing."""
        if (full := self.space.why_no_commands()) is not None:
            self._warn_full(f"requests are refused: {full.cause}")
        return full

    def has_room(self, *, is_internal: bool) -> bool:
        """Whether replicas may take batches of their leaders; why not is logged now and then."""
        space = self.space
        full = space.why_no_commands(as_follower=True) if is_internal else space.why_not_stored()
        if full is not None:
            self._warn_full(f"replicas here take no records, and fall behind: {full}")
        return full is None

    def _warn_full(self, text: str) -> None:
        if self.space.is_warning_due(self.shell.monotonic_ms()):
            _log.warning(
                "%s (free some space in %s: below disk_reserve_bytes records are refused, and "
                "with nothing free deleting is too)",
                text,
                self.files.path,
            )

    def _give_up(self, partition: Partition) -> None:
        _log.warning(
            "partition %s stops without a clean mark, because there is no space; the next start "
            "reads it, and nothing acknowledged is lost",
            partition.key,
        )
        partition.abandon()

    # -- damage ----------------------------------------------------------------------------

    def on_damaged(self, partition: Partition, error: Exception) -> BrokerError:
        """As `damage`."""
        return self.damage(partition, error)

    def damage(self, partition: Partition, error: Exception) -> BrokerError:
        """A read found damage (`broker.replicas.damage`). Returns what to answer."""
        return self.damaged_logs.met(partition, error)

    def end(self, partition: Partition, error: BrokerError) -> None:
        """Close a partition that is damaged; whoever waits for it to serve need not."""
        self._shut(partition, error)
        self._opener.ready(partition, None)

    def opened_late(self, topic: str) -> None:
        """A second attempt to open a partition has ended."""
        self.on_status(topic)

    # -- flush policies --------------------------------------------------------------------

    def note_appended(self, partition: Partition, size_bytes: int) -> None:
        """A batch was appended: count it, and see that a weak policy flushes in time."""
        self.metrics.unstored_bytes_now += size_bytes
        if not partition.settings.in_memory:
            self.space.appended(size_bytes, partition.settings.log.segment_size_bytes)
        log = partition.settings.log
        if log.flush_policy == "interval" and partition not in self._flush_timers:
            self._flush_timers.add(partition)
            self.shell.call_at(
                self.shell.monotonic_ms() + log.flush_interval_ms,
                lambda: self._flush_due(partition),
            )

    def _flush_due(self, partition: Partition) -> None:
        self._flush_timers.discard(partition)
        if partition.closed_by is None:
            partition.pump(sync=True)


def _not_here(topic: str, topic_uuid: bytes, partition: int) -> BrokerError:
    del topic_uuid, partition
    return unknown_topic(topic)


def _tell_full(partition: Partition, error: Exception) -> None:
    """Let producers know for what they wait, if they still do: their deadlines name no disk."""
    if partition.waits_for_space:
        partition.end_waits(broker_error(error))


def _pass_over(_topic: str) -> None:
    """Nobody wants to know."""


def _pass_over_partition(_partition: Partition) -> None:
    """Nobody wants to know."""


def unknown_topic(name: str) -> UnknownTopic:
    """The error for a name that no topic has."""
    hint = f"ringlog topic create {name}; or set auto_create_topics of the broker"
    if name.endswith(DEAD_LETTER_SUFFIX):
        hint = "a group's first dead letter makes it: try again then; one made by hand takes none"
    elif name == GROUPS_TOPIC:
        hint = "brokers make it when a member joins a group: try again then"
    return UnknownTopic(f"topic {name!r} does not exist", hint=hint)
