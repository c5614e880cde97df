"""Create, open and remove this broker's replicas as the registry dictates.

| Registry state          | Action                                  | Gossiped state           |
|-------------------------|-----------------------------------------|--------------------------|
| creating                | create the directories durably          | READY or FAILED          |
| online                  | open and serve the replicas             | LEADING, FOLLOWING, DOWN |
| online, new partition   | create its directory durably            | READY or FAILED          |
| online, moved elsewhere | close the replica and drop its log      | none                     |
| deleting                | close, rename and remove the replicas   | GONE                     |
| absent after GONE       | forget the topic                        | none                     |
| absent otherwise        | keep serving                            | unchanged                |

- A partition is served only once the registry has it online.
- A state is gossiped only after it is durable.
- Topics with the same name share directory names, and a half-created directory does not identify
  its topic. They therefore run one step at a time, each based on the latest registry state.
- A topic's directories are removed only if the registry says `deleting` for that UUID, never
  because the topic is missing from the registry.
- A single replica is removed only if an assignment at least as new as its log excludes this broker.
  The controller writes that assignment after the removal has committed in Raft.
- A partition is closed and idle before its files are touched.
- A removal that fails on a full disk is retried, and damage leaves the files in place. Any other
  disk failure stops the broker.
- Settings that this version cannot parse affect only their topic, which is not opened or keeps its
  previous settings.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from ringlog.broker.cluster.hosted_topic import NO_EPOCH, TopicShare
from ringlog.broker.config.topic import TopicSettings, parse_settings, weakness
from ringlog.broker.peers.gossip import Mesh
from ringlog.broker.peers.replica_states import WHOLE_TOPIC, Holding, HoldingState
from ringlog.broker.replicas.loader import REOPEN_MS
from ringlog.broker.replicas.manager import Partitions
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.slots import Slot
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.interface import Shell
from ringlog.broker.runtime.topic_tasks import run_in_slices
from ringlog.client.errors import BrokerError, LeaderNotAvailable, UnknownTopic
from ringlog.registry.model import RegistryState, TopicInfo, TopicState
from ringlog.storage.errors import DiskFull
from ringlog.storage.log.config import LogConfig
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.types import TopicPartition

_log = logging.getLogger(__name__)


class Departures:
    """Removes the replicas of deleted topics and moved partitions. Runs on the reactor thread."""

    def __init__(self, shell: Shell, partitions: Partitions, announcer: Mesh) -> None:
        self._shell = shell
        self._partitions = partitions
        self._announcer = announcer

    def leave(self, share: TopicShare, numbers: Sequence[int], on_done: Callable[[], None]) -> None:
        """Drop the logs of partitions that moved away. On a full disk they remain as leftovers."""
        topic, config = share.topic, share.hosted.settings.log
        slots = [share.slots.pop(number) for number in numbers if number in share.slots]
        share.hosted.slots = {n: s for n, s in share.hosted.slots.items() if n in share.slots}
        share.leftovers.update(numbers)
        rows = [(share.identity(n), topic.partitions[n].generation) for n in numbers]

        def leave(row: tuple[PartitionIdentity, int]) -> None:
            identity, generation = row
            self._leave_files(identity, config, generation)

        def left(_none: None, error: Exception | None) -> None:
            if isinstance(error, DiskFull):
                self._later(on_done)
            elif error is not None:
                self._shell.fatal(error)
            else:
                share.leftovers.difference_update(numbers)
                share.left.update(numbers)
                for number in numbers:
                    self._announcer.release(topic.topic_uuid, number)
                told = ", ".join(map(str, numbers))
                _log.info("topic %s: partitions %s moved to other brokers", topic.name, told)
                on_done()

        error = LeaderNotAvailable(
            f"this broker's replica of topic {topic.name} moved to another broker",
            hint="refresh the topic's metadata; ringlog clients do so automatically",
        )
        self._partitions.drop(slots, error, lambda: run_in_slices(self._shell, rows, leave, left))

    def _leave_files(self, identity: PartitionIdentity, config: LogConfig, generation: int) -> None:
        """Drop one log, unless it is damaged or has a newer assignment. Runs on a worker."""
        key = identity.topic_partition
        try:
            has_left = self._partitions.files.leave(identity, config, generation)
        except DAMAGE as error:
            _log.warning(
                "partition %s moved to other brokers, but its files could not be removed: %s",
                key,
                error,
            )
            return
        if not has_left:
            _log.error(
                "partition %s is not assigned to this broker, but its log has a newer "
                "assignment than the registry: keeping its files",
                key,
            )

    def put_aside(self, share: TopicShare, on_done: Callable[[], None]) -> None:
        """Remove a deleted topic's replicas and gossip GONE. Sets the topic's `gone` on success."""
        topic, files = share.topic, self._partitions.files
        in_memory = share.hosted.settings.in_memory
        numbers = sorted({*share.numbers(), *share.slots, *share.leftovers, *share.left})
        identities = [share.identity(number) for number in numbers]
        for_each = partial(run_in_slices, self._shell, identities)
        put_aside = partial(files.put_aside, in_memory=in_memory)
        remove = partial(files.remove_aside, in_memory=in_memory)

        def done(_none: None, error: Exception | None) -> None:
            if error is None:
                share.gone = True
                for number in numbers:
                    self._announcer.release(topic.topic_uuid, number)
                self._hold_topic(share, HoldingState.GONE)
                _log.info("topic %s deleted", topic.name)
                for_each(remove, _note_removal)
                self.forget(share)
                on_done()
            elif isinstance(error, DiskFull):
                self._hold_topic(share, HoldingState.FAILED, broker_error(error))
                self._later(on_done)
            else:
                self._shell.fatal(error)

        error = UnknownTopic(f"topic {topic.name!r} was deleted")
        self._partitions.topics.pop(topic.name, None)
        self._partitions.drop(list(share.slots.values()), error, lambda: for_each(put_aside, done))

    def forget(self, share: TopicShare) -> None:
        """Remove the Raft state that a deleted topic's former replicas left on this broker."""
        files = self._partitions.files
        identities = [share.identity(number) for number in range(len(share.topic.partitions))]
        self._shell.run(lambda: files.forget_left(identities), _note_removal)

    def _hold_topic(
        self, share: TopicShare, state: HoldingState, error: BrokerError | None = None
    ) -> None:
        info = error.info() if error is not None else None
        row = Holding(share.topic.topic_uuid, WHOLE_TOPIC, state, NO_EPOCH, info)
        self._announcer.hold(row)

    def _later(self, on_done: Callable[[], None]) -> None:
        self._shell.call_at(self._shell.monotonic_ms() + REOPEN_MS, on_done)


def _note_removal(_result: object, error: Exception | None) -> None:
    if error is not None:
        _log.warning(
            "could not remove a deleted partition's files; the next start removes them: %s", error
        )


class Hosting:
    """Keeps this broker's replicas in line with the registry. Runs on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        partitions: Partitions,
        announcer: Mesh,
        *,
        broker_id: int,
        voter: str,
    ) -> None:
        """`voter` is the UUID of this broker's data directory."""
        self._shell = shell
        self._partitions = partitions
        self._announcer = announcer
        self._broker_id = broker_id
        self._voter = voter
        self._view = RegistryState()
        self._seen: dict[bytes, tuple[int, TopicState]] = {}
        self._shares: dict[bytes, TopicShare] = {}
        self._names: dict[str, bytes] = {}
        """For each topic name, the UUID of the topic that has or last had directories here."""
        self._stepping: set[str] = set()
        self._waiting: dict[str, dict[bytes, TopicShare]] = {}
        """For each name, the topics that wait for another topic of that name to finish a step."""
        self._departures = Departures(shell, partitions, announcer)
        self._busy = 0
        self._start_failure: Exception | None = None
        self._idle: Callable[[], None] | None = None
        self._stopping = False
        partitions.on_status = self._on_status
        partitions.on_news = self._on_news

    # -- start, stop and registry changes

    def start(self, view: RegistryState, on_done: Callable[[Exception | None], None]) -> None:
        """Open the assigned partitions, and finish any work that a shutdown interrupted."""
        self._begin()
        files = self._partitions.files

        def removed(_none: None, error: Exception | None) -> None:
            self._start_failure = self._start_failure or error
            self._end()

        def named(strangers: list[str] | None, error: Exception | None) -> None:
            for name in self._take_leftovers(strangers or ()):
                _log.warning(
                    "%s holds a partition that the registry does not list, so it is "
                    "ignored; restore the registry, or move the directory away",
                    name,
                )
            self._start_failure = self._start_failure or error
            self._shell.run(files.remove_deleted, removed)

        known = self._known(view)
        self._shell.run(lambda: files.strangers(known), named)
        self.follow(view)
        self._idle = lambda: on_done(self._start_failure)

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Start no new work, and call `callback` once running work ends, possibly immediately."""
        self._stopping = True
        self._partitions.open_no_more()

        def idle() -> None:
            self._take_opened()
            callback()

        self._idle = idle
        self._begin()
        self._end()

    def _take_opened(self) -> None:
        """Register the partitions opened by an interrupted startup, so that they close cleanly."""
        for share in self._shares.values():
            name = share.topic.name
            is_online = share.topic.state is TopicState.ONLINE and not share.gone
            if is_online and name not in self._partitions.topics:
                share.hosted.slots = share.made_slots()
                self._partitions.topics[name] = share.hosted

    def follow(self, view: RegistryState) -> None:
        """Apply a new registry state to the local replicas."""
        self._view = view
        # Handle deletions first, because they free topic names for reuse.
        for row in view.deleted.values():
            if self._broker_id in row.pending:
                self._look(row.topic)
        for topic in view.topics.values():
            self._look(topic)
        living = {topic.topic_uuid for topic in view.topics.values()}
        for topic_uuid in [key for key in self._seen if key not in living]:
            self._vanished(topic_uuid)

    def retry(self, topic_uuid: bytes) -> None:
        """Retry creating the partitions of an online topic that failed earlier."""
        share = self._shares.get(topic_uuid)
        if share is not None and share.failed and share.topic.state is TopicState.ONLINE:
            for number in share.failed:
                self._announcer.release(topic_uuid, number)
            share.failed.clear()
            self._step(share)

    def _known(self, view: RegistryState) -> frozenset[str]:
        """Return the names of the partition directories that are expected on this broker."""
        pending = [row.topic for row in view.deleted.values() if self._broker_id in row.pending]
        return frozenset(
            str(TopicPartition(topic.name, number))
            for topic in [*view.topics.values(), *pending]
            for number, row in enumerate(topic.partitions)
            if self._broker_id in row.holders
        )

    def _take_leftovers(self, strangers: Iterable[str]) -> list[str]:
        """Remove the directories of partitions that moved away, and return the other names."""
        left = set(strangers)
        for topic in self._view.topics.values() if left else ():
            numbers = [
                number
                for number in range(len(topic.partitions))
                if str(TopicPartition(topic.name, number)) in left
            ]
            if numbers:
                share = self._share(topic)
                share.leftovers.update(numbers)
                self._step(share)
                left.difference_update(str(TopicPartition(topic.name, n)) for n in numbers)
        return sorted(left)

    # -- one topic

    def _look(self, topic: TopicInfo) -> None:
        seen = (topic.version, topic.state)
        if self._seen.get(topic.topic_uuid) == seen:
            return
        self._seen[topic.topic_uuid] = seen
        is_held = any(self._broker_id in row.holders for row in topic.partitions)
        if topic.topic_uuid not in self._shares and not is_held:
            if topic.state is TopicState.DELETING:
                self._departures.forget(TopicShare(topic, self._broker_id, self._voter))
            return
        share = self._share(topic)
        for slot in share.follow(topic):
            self._partitions.reassigned(slot)
        self._read_settings(share)
        self._step(share)

    def _share(self, topic: TopicInfo) -> TopicShare:
        share = self._shares.get(topic.topic_uuid)
        if share is None:
            share = TopicShare(topic, self._broker_id, self._voter)
            self._shares[topic.topic_uuid] = share
        return share

    def _read_settings(self, share: TopicShare) -> None:
        try:
            settings = settings_of(share.topic)
        except BrokerError as error:
            share.unreadable = error
            _log.error(
                "topic %s has settings that this broker cannot use: %s", share.topic.name, error
            )
            return
        share.unreadable = None
        if not share.slots:
            share.hosted.settings = settings

    def _vanished(self, topic_uuid: bytes) -> None:
        """Handle a topic that the registry no longer lists, unless its deletion is pending here."""
        row = self._view.deleted.get(topic_uuid.hex())
        if row is not None and self._broker_id in row.pending:
            return
        share = self._shares.get(topic_uuid)
        if share is None or share.gone:
            del self._seen[topic_uuid]
            self._shares.pop(topic_uuid, None)
            self._announcer.release(topic_uuid, WHOLE_TOPIC)
            if share is not None and self._names.get(share.topic.name) == topic_uuid:
                del self._names[share.topic.name]
        elif not share.busy and not share.is_missed:
            share.is_missed = True
            _log.error(
                "topic %s exists on this broker but not in the registry: its "
                "partitions are still served, and nothing is removed",
                share.topic.name,
            )

    def _step(self, share: TopicShare) -> None:
        """Take a topic's next step, or queue it after another topic with the same name."""
        if share.busy or self._stopping or share.gone:
            return
        is_deleting = share.topic.state is TopicState.DELETING
        if share.topic.name in self._stepping or not (is_deleting or self._is_name_free(share)):
            waiting = self._waiting.setdefault(share.topic.name, {})
            waiting[share.topic.topic_uuid] = share
        elif is_deleting:
            self._put_aside(share)
        else:
            missing = [n for n in share.numbers() if n not in share.slots and n not in share.failed]
            if leaving := share.to_leave():
                self._leave(share, leaving)
            elif missing and share.unreadable is not None:
                for number in missing:
                    self._announcer.hold(share.failed_row(number, share.unreadable))
            elif missing:
                self._open(share, missing)
            else:
                self._serve(share)

    def _is_name_free(self, share: TopicShare) -> bool:
        """Claim the topic's name, or return False if another topic's directories still use it."""
        name, topic_uuid = share.topic.name, share.topic.topic_uuid
        other = self._shares.get(self._names.get(name, topic_uuid))
        if other is not None and other is not share and not other.gone:
            return False
        self._names[name] = topic_uuid
        return True

    # -- opening

    def _open(self, share: TopicShare, numbers: Sequence[int]) -> None:
        made = [n for n in numbers if share.is_creating(n)]
        if share.topic.state is TopicState.ONLINE and not share.slots:
            self._warn_weak(share)
        for number in numbers:
            share.slots[number] = share.slot(number)
        groups = ((made, True), ([n for n in numbers if n not in made], False))
        left = len(groups)

        def opened(error: Exception | None, *, is_new: bool) -> None:
            nonlocal left
            left -= 1
            if not is_new:
                self._start_failure = self._start_failure or error
            if left == 0:
                self._drop_failed(share, made)

        self._occupy(share)
        for group, is_new in groups:
            self._partitions.open(
                share.hosted,
                [share.slots[n] for n in group],
                create=is_new,
                on_done=partial(opened, is_new=is_new),
            )

    def _drop_failed(self, share: TopicShare, made: Iterable[int]) -> None:
        """Release the slots that could not be created, so that a retry reopens them."""
        failed = [share.slots[n] for n in made if share.slots[n].failure is not None]
        for slot in failed:
            number = slot.identity.partition
            error = slot.failure
            assert error is not None
            share.failed[number] = error
            del share.slots[number]
        if failed and share.topic.state is TopicState.ONLINE:
            due_ms = self._shell.monotonic_ms() + REOPEN_MS
            self._shell.call_at(due_ms, lambda: self.retry(share.topic.topic_uuid))
        reason = failed[0].failure if failed else None
        self._partitions.drop(
            failed,
            reason or broker_error(UnknownTopic(f"topic {share.topic.name} could not be created")),
            lambda: self._release(share),
        )

    # -- serving

    def _serve(self, share: TopicShare) -> None:
        topic, hosted = share.topic, share.hosted
        if topic.state is TopicState.ONLINE:
            self._alter(share)
            before, hosted.slots = hosted.slots, share.made_slots()
            if hosted.slots and not before:
                self._partitions.topics[topic.name] = hosted
            elif len(hosted.slots) > len(before):
                _log.info("topic %s grew, partitions: %d", topic.name, len(topic.partitions))
            self._begin_elections(hosted.slots.keys() - before.keys(), hosted.slots)
        self._announce(share)

    def _begin_elections(self, numbers: Iterable[int], slots: Mapping[int, Slot]) -> None:
        """Start elections for newly served partitions. Preferred leaders campaign immediately."""
        for number in sorted(numbers):
            slot = slots[number]
            if slot.partition is not None:
                is_first = slot.replicas[0] == self._broker_id
                slot.partition.group.begin_elections(is_first=is_first)

    def _alter(self, share: TopicShare) -> None:
        hosted, before = share.hosted, share.hosted.settings
        if share.unreadable is not None:
            return
        settings = settings_of(share.topic)
        if settings == before:
            return
        hosted.settings = settings
        _note_alteration(hosted.name, before, settings)
        weak = weakness(hosted.name, settings)
        if weak and weak != weakness(hosted.name, before):
            _log.warning("%s", weak)
        for slot in share.slots.values():
            if slot.partition is not None:
                slot.partition.alter(settings)

    def _on_status(self, name: str) -> None:
        """Gossip a topic's replica states after a partition was damaged or opened late."""
        share = self._shares.get(self._names.get(name, b""))
        if share is not None and not share.busy and not share.gone:
            self._announce(share)

    def _on_news(self, partition: Partition) -> None:
        """Gossip the state of a partition that may have changed."""
        share = self._shares.get(partition.topic_uuid)
        number = partition.key.partition
        slot = share.hosted.slots.get(number) if share is not None else None
        if share is not None and slot is not None and slot.partition is partition:
            self._tell(share, number, slot)

    def _tell(self, share: TopicShare, number: int, slot: Slot) -> None:
        partitions = self._partitions
        loss = slot.partition and partitions.unserved.get(slot.partition)
        loss = loss or partitions.damaged_logs.loss_of(slot.partition)
        self._announcer.hold(share.row(number, slot, loss))

    def slots_of(self, topic_uuid: bytes) -> Mapping[int, Slot]:
        """Return the served replicas of a topic, by partition number."""
        share = self._shares.get(topic_uuid)
        return {} if share is None else share.hosted.slots

    def _announce(self, share: TopicShare) -> None:
        for number, slot in share.slots.items():
            self._tell(share, number, slot)
        for number, error in share.failed.items():
            self._announcer.hold(share.failed_row(number, error))

    def _warn_weak(self, share: TopicShare) -> None:
        weak = weakness(share.topic.name, share.hosted.settings)
        if weak:
            _log.warning("%s", weak)

    # -- removal

    def _leave(self, share: TopicShare, numbers: Sequence[int]) -> None:
        """Remove the replicas that are no longer assigned to this broker."""
        self._occupy(share)
        self._departures.leave(share, numbers, lambda: self._release(share))

    def _put_aside(self, share: TopicShare) -> None:
        self._occupy(share)
        self._departures.put_aside(share, lambda: self._release(share))

    # -- tracking running steps

    def _occupy(self, share: TopicShare) -> None:
        share.busy = True
        self._stepping.add(share.topic.name)
        self._begin()

    def _release(self, share: TopicShare) -> None:
        """Finish a step, then advance all topics with that name, deleted topics first."""
        share.busy = False
        self._stepping.discard(share.topic.name)
        waiting = self._waiting.pop(share.topic.name, {})
        for other in sorted(
            [share, *waiting.values()], key=lambda s: s.topic.state is not TopicState.DELETING
        ):
            self._step(other)
        self._end()

    def _begin(self) -> None:
        self._busy += 1

    def _end(self) -> None:
        self._busy -= 1
        if self._busy == 0:
            callback, self._idle = self._idle, None
            if callback is not None:
                callback()


def settings_of(topic: TopicInfo) -> TopicSettings:
    """Return a topic's effective settings."""
    return parse_settings(topic.config, replication_factor=replication_factor_of(topic))


def weakness_of(topic: TopicInfo) -> str:
    """Return a warning if the topic's settings are invalid or reduce durability, else ""."""
    try:
        return weakness(topic.name, settings_of(topic))
    except BrokerError as error:
        return f"topic {topic.name} has settings that this broker cannot use: {error.cause}"


def replication_factor_of(topic: TopicInfo) -> int:
    """Return the number of replicas per partition."""
    return len(topic.partitions[0].replicas)


def _note_alteration(name: str, before: TopicSettings, after: TopicSettings) -> None:
    told = ", ".join(
        f"{key}={value}" for key, value in _changed(before.values, after.values).items()
    )
    _log.info("topic %s altered: %s", name, told)


def _changed(before: Mapping[str, str], after: Mapping[str, str]) -> Mapping[str, str]:
    return {key: value for key, value in after.items() if before.get(key) != value}
