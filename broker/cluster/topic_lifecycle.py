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

import dataclasses
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from ringlog.broker.cluster.local_topic import NO_EPOCH, LocalTopic
from ringlog.broker.config.topic import TopicSettings, parse_settings
from ringlog.broker.config.topic import durability_warning as weakness
from ringlog.broker.peers.gossip import Gossip
from ringlog.broker.peers.replica_states import WHOLE_TOPIC, ReplicaState, ReplicaStatus
from ringlog.broker.replicas.loader import REOPEN_MS
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.slots import ReplicaSlot
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.interface import Runtime
from ringlog.broker.runtime.topic_tasks import run_in_slices
from ringlog.client.errors import BrokerError, LeaderNotAvailable, UnknownTopic
from ringlog.registry.model import RegistryState, TopicInfo, TopicState
from ringlog.storage.errors import DiskFull
from ringlog.storage.log.config import LogConfig
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.types import TopicPartition

_log = logging.getLogger(__name__)


class ReplicaRemover:
    """Removes the replicas of deleted topics and moved partitions. Runs on the reactor thread."""

    def __init__(self, shell: Runtime, partitions: PartitionManager, gossip: Gossip) -> None:
        self._runtime = shell
        self._partitions = partitions
        self._gossip = gossip

    def leave(self, local: LocalTopic, numbers: Sequence[int], on_done: Callable[[], None]) -> None:
        """Drop the logs of partitions that moved away. On a full disk they remain as leftovers."""
        topic, config = local.topic, local.hosted.settings.log
        slots = [local.slots.pop(number) for number in numbers if number in local.slots]
        local.hosted.slots = {n: s for n, s in local.hosted.slots.items() if n in local.slots}
        local.leftovers.update(numbers)
        rows = [(local.identity(n), topic.partitions[n].generation) for n in numbers]

        def leave(row: tuple[PartitionIdentity, int]) -> None:
            identity, generation = row
            self._leave_files(identity, config, generation)

        def left(_none: None, error: Exception | None) -> None:
            if isinstance(error, DiskFull):
                self._retry_later(on_done)
            elif error is not None:
                self._runtime.fatal(error)
            else:
                local.leftovers.difference_update(numbers)
                local.removed.update(numbers)
                for number in numbers:
                    self._gossip.remove_state(topic.topic_uuid, number)
                listed = ", ".join(map(str, numbers))
                _log.info("topic %s: partitions %s moved to other brokers", topic.name, listed)
                on_done()

        error = LeaderNotAvailable(
            f"this broker's replica of topic {topic.name} moved to another broker",
            hint="refresh the topic's metadata; ringlog clients do so automatically",
        )
        self._partitions.drop(slots, error, lambda: run_in_slices(self._runtime, rows, leave, left))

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

    def delete_topic(self, local: LocalTopic, on_done: Callable[[], None]) -> None:
        """Remove a deleted topic's replicas and gossip GONE. Sets the topic's `gone` on success."""
        topic, files = local.topic, self._partitions.files
        in_memory = local.hosted.settings.in_memory
        numbers = sorted(
            {*local.assigned_partitions(), *local.slots, *local.leftovers, *local.removed}
        )
        identities = [local.identity(number) for number in numbers]
        for_each = partial(run_in_slices, self._runtime, identities)
        put_aside = partial(files.rename_to_deleted, in_memory=in_memory)
        remove = partial(files.remove_renamed, in_memory=in_memory)

        def done(_none: None, error: Exception | None) -> None:
            if error is None:
                local.gone = True
                for number in numbers:
                    self._gossip.remove_state(topic.topic_uuid, number)
                self._announce_topic(local, ReplicaStatus.GONE)
                _log.info("topic %s deleted", topic.name)
                for_each(remove, _log_removal_error)
                self.remove_left_state(local)
                on_done()
            elif isinstance(error, DiskFull):
                self._announce_topic(local, ReplicaStatus.FAILED, broker_error(error))
                self._retry_later(on_done)
            else:
                self._runtime.fatal(error)

        error = UnknownTopic(f"topic {topic.name!r} was deleted")
        self._partitions.topics.pop(topic.name, None)
        self._partitions.drop(list(local.slots.values()), error, lambda: for_each(put_aside, done))

    def remove_left_state(self, local: LocalTopic) -> None:
        """Remove the Raft state that a deleted topic's former replicas left on this broker."""
        files = self._partitions.files
        identities = [local.identity(number) for number in range(len(local.topic.partitions))]
        self._runtime.run(lambda: files.remove_left(identities), _log_removal_error)

    def _announce_topic(
        self, local: LocalTopic, state: ReplicaStatus, error: BrokerError | None = None
    ) -> None:
        info = error.info() if error is not None else None
        row = ReplicaState(local.topic.topic_uuid, WHOLE_TOPIC, state, NO_EPOCH, info)
        self._gossip.set_state(row)

    def _retry_later(self, on_done: Callable[[], None]) -> None:
        self._runtime.call_at(self._runtime.monotonic_ms() + REOPEN_MS, on_done)


def _log_removal_error(_result: object, error: Exception | None) -> None:
    if error is not None:
        _log.warning(
            "could not remove a deleted partition's files; the next start removes them: %s", error
        )


class TopicLifecycle:
    """Keeps this broker's replicas in line with the registry. Runs on the reactor thread."""

    def __init__(
        self,
        shell: Runtime,
        partitions: PartitionManager,
        gossip: Gossip,
        *,
        broker_id: int,
        voter: str,
    ) -> None:
        """`voter` is the UUID of this broker's data directory."""
        self._runtime = shell
        self._partitions = partitions
        self._gossip = gossip
        self._broker_id = broker_id
        self._voter = voter
        self._view = RegistryState()
        self._seen: dict[bytes, tuple[int, TopicState]] = {}
        self._local_topics: dict[bytes, LocalTopic] = {}
        self._names: dict[str, bytes] = {}
        """For each topic name, the UUID of the topic that has or last had directories here."""
        self._stepping: set[str] = set()
        self._waiting: dict[str, dict[bytes, LocalTopic]] = {}
        """For each name, the topics that wait for another topic of that name to finish a step."""
        self._remover = ReplicaRemover(shell, partitions, gossip)
        self._busy = 0
        self._start_failure: Exception | None = None
        self._idle: Callable[[], None] | None = None
        self._stopping = False
        partitions.on_status = self._on_status
        partitions.on_state_change = self._on_state_change

    # -- start, stop and registry changes

    def start(self, view: RegistryState, on_done: Callable[[Exception | None], None]) -> None:
        """Open the assigned partitions, and finish any work that a shutdown interrupted."""
        self._begin()
        files = self._partitions.files

        def removed(_none: None, error: Exception | None) -> None:
            self._start_failure = self._start_failure or error
            self._end()

        def named(unknown: list[str] | None, error: Exception | None) -> None:
            for name in self._remove_leftovers(unknown or ()):
                _log.warning(
                    "%s holds a partition that the registry does not list, so it is "
                    "ignored; restore the registry, or move the directory away",
                    name,
                )
            self._start_failure = self._start_failure or error
            self._runtime.run(files.remove_deleted, removed)

        known = self._expected_directories(view)
        self._runtime.run(lambda: files.unknown_directories(known), named)
        self.follow(view)
        self._idle = lambda: on_done(self._start_failure)

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Start no new work, and call `callback` once running work ends, possibly immediately."""
        self._stopping = True
        self._partitions.stop_opening()

        def idle() -> None:
            self._register_opened()
            callback()

        self._idle = idle
        self._begin()
        self._end()

    def _register_opened(self) -> None:
        """Register the partitions opened by an interrupted startup, so that they close cleanly."""
        for local in self._local_topics.values():
            name = local.topic.name
            is_online = local.topic.state is TopicState.ONLINE and not local.gone
            if is_online and name not in self._partitions.topics:
                local.hosted.slots = local.created_slots()
                self._partitions.topics[name] = local.hosted

    def follow(self, view: RegistryState) -> None:
        """Apply a new registry state to the local replicas."""
        self._view = view
        # Handle deletions first, because they free topic names for reuse.
        for row in view.deleted.values():
            if self._broker_id in row.pending:
                self._apply_topic(row.topic)
        for topic in view.topics.values():
            self._apply_topic(topic)
        listed_uuids = {topic.topic_uuid for topic in view.topics.values()}
        for topic_uuid in [key for key in self._seen if key not in listed_uuids]:
            self._on_unlisted(topic_uuid)

    def retry(self, topic_uuid: bytes) -> None:
        """Retry creating the partitions of an online topic that failed earlier."""
        local = self._local_topics.get(topic_uuid)
        if local is not None and local.failed and local.topic.state is TopicState.ONLINE:
            for number in local.failed:
                self._gossip.remove_state(topic_uuid, number)
            local.failed.clear()
            self._step(local)

    def _expected_directories(self, view: RegistryState) -> frozenset[str]:
        """Return the names of the partition directories that are expected on this broker."""
        pending = [row.topic for row in view.deleted.values() if self._broker_id in row.pending]
        return frozenset(
            str(TopicPartition(topic.name, number))
            for topic in [*view.topics.values(), *pending]
            for number, row in enumerate(topic.partitions)
            if self._broker_id in row.holders
        )

    def _remove_leftovers(self, unknown: Iterable[str]) -> list[str]:
        """Remove the directories of partitions that moved away, and return the other names."""
        left = set(unknown)
        for topic in self._view.topics.values() if left else ():
            numbers = [
                number
                for number in range(len(topic.partitions))
                if str(TopicPartition(topic.name, number)) in left
            ]
            if numbers:
                local = self._local_topic(topic)
                local.leftovers.update(numbers)
                self._step(local)
                left.difference_update(str(TopicPartition(topic.name, n)) for n in numbers)
        return sorted(left)

    # -- one topic

    def _apply_topic(self, topic: TopicInfo) -> None:
        seen = (topic.version, topic.state)
        if self._seen.get(topic.topic_uuid) == seen:
            return
        self._seen[topic.topic_uuid] = seen
        is_held = any(self._broker_id in row.holders for row in topic.partitions)
        if topic.topic_uuid not in self._local_topics and not is_held:
            if topic.state is TopicState.DELETING:
                self._remover.remove_left_state(LocalTopic(topic, self._broker_id, self._voter))
            return
        local = self._local_topic(topic)
        was_creating = local.topic.state is TopicState.CREATING
        for slot in local.follow(topic):
            self._partitions.reassigned(slot)
        self._read_settings(local)
        if was_creating:
            # A failure usually ends the creation. But the controller does not wait for a broker
            # that was down when it got its replicas, so the topic can come online without them.
            self.retry(topic.topic_uuid)
        self._step(local)

    def _local_topic(self, topic: TopicInfo) -> LocalTopic:
        local = self._local_topics.get(topic.topic_uuid)
        if local is None:
            local = LocalTopic(topic, self._broker_id, self._voter)
            self._local_topics[topic.topic_uuid] = local
        return local

    def _read_settings(self, local: LocalTopic) -> None:
        try:
            settings = settings_of(local.topic)
        except BrokerError as error:
            local.settings_error = error
            _log.error(
                "topic %s has settings that this broker cannot use: %s", local.topic.name, error
            )
            return
        local.settings_error = None
        if not local.slots:
            local.hosted.settings = settings

    def _on_unlisted(self, topic_uuid: bytes) -> None:
        """Handle a topic that the registry no longer lists, unless its deletion is pending here."""
        row = self._view.deleted.get(topic_uuid.hex())
        if row is not None and self._broker_id in row.pending:
            return
        local = self._local_topics.get(topic_uuid)
        if local is None or local.gone:
            del self._seen[topic_uuid]
            self._local_topics.pop(topic_uuid, None)
            self._gossip.remove_state(topic_uuid, WHOLE_TOPIC)
            if local is not None and self._names.get(local.topic.name) == topic_uuid:
                del self._names[local.topic.name]
        elif not local.busy and not local.is_missing_logged:
            local.is_missing_logged = True
            _log.error(
                "topic %s exists on this broker but not in the registry: its "
                "partitions are still served, and nothing is removed",
                local.topic.name,
            )

    def _step(self, local: LocalTopic) -> None:
        """Take a topic's next step, or queue it after another topic with the same name."""
        if local.busy or self._stopping or local.gone:
            return
        is_deleting = local.topic.state is TopicState.DELETING
        if local.topic.name in self._stepping or not (is_deleting or self._is_name_free(local)):
            waiting = self._waiting.setdefault(local.topic.name, {})
            waiting[local.topic.topic_uuid] = local
        elif is_deleting:
            self._delete_topic(local)
        else:
            missing = [
                n
                for n in local.assigned_partitions()
                if n not in local.slots and n not in local.failed
            ]
            if leaving := local.partitions_to_remove():
                self._leave(local, leaving)
            elif missing and local.settings_error is not None:
                for number in missing:
                    self._gossip.set_state(local.failed_state(number, local.settings_error))
            elif missing:
                self._open(local, missing)
            else:
                self._serve(local)

    def _is_name_free(self, local: LocalTopic) -> bool:
        """Claim the topic's name, or return False if another topic's directories still use it."""
        name, topic_uuid = local.topic.name, local.topic.topic_uuid
        other = self._local_topics.get(self._names.get(name, topic_uuid))
        if other is not None and other is not local and not other.gone:
            return False
        self._names[name] = topic_uuid
        return True

    # -- opening

    def _open(self, local: LocalTopic, numbers: Sequence[int]) -> None:
        created = [n for n in numbers if local.is_creating(n)]
        if local.topic.state is TopicState.ONLINE and not local.slots:
            self._warn_weak(local)
        for number in numbers:
            local.slots[number] = local.new_slot(number)
        groups = ((created, True), ([n for n in numbers if n not in created], False))
        left = len(groups)

        def opened(error: Exception | None, *, is_new: bool) -> None:
            nonlocal left
            left -= 1
            if not is_new:
                self._start_failure = self._start_failure or error
            if left == 0:
                self._drop_failed(local, created)

        self._begin_step(local)
        for group, is_new in groups:
            self._partitions.open(
                local.hosted,
                [local.slots[n] for n in group],
                create=is_new,
                on_done=partial(opened, is_new=is_new),
            )

    def _drop_failed(self, local: LocalTopic, created: Iterable[int]) -> None:
        """Release the slots that could not be created, so that a retry reopens them."""
        failed = [local.slots[n] for n in created if local.slots[n].failure is not None]
        for slot in failed:
            number = slot.identity.partition
            error = slot.failure
            assert error is not None
            local.failed[number] = error
            del local.slots[number]
        if failed and local.topic.state is TopicState.ONLINE:
            due_ms = self._runtime.monotonic_ms() + REOPEN_MS
            self._runtime.call_at(due_ms, lambda: self.retry(local.topic.topic_uuid))
        reason = failed[0].failure if failed else None
        self._partitions.drop(
            failed,
            reason or broker_error(UnknownTopic(f"topic {local.topic.name} could not be created")),
            lambda: self._end_step(local),
        )

    # -- serving

    def _serve(self, local: LocalTopic) -> None:
        topic, hosted = local.topic, local.hosted
        if topic.state is TopicState.ONLINE:
            self._alter(local)
            before, hosted.slots = hosted.slots, local.created_slots()
            if hosted.slots and not before:
                self._partitions.topics[topic.name] = hosted
            elif len(hosted.slots) > len(before):
                _log.info("topic %s grew, partitions: %d", topic.name, len(topic.partitions))
            self._begin_elections(hosted.slots.keys() - before.keys(), hosted.slots)
        self._announce(local)

    def _begin_elections(self, numbers: Iterable[int], slots: Mapping[int, ReplicaSlot]) -> None:
        """Start elections for newly served partitions. Preferred leaders campaign immediately."""
        for number in sorted(numbers):
            slot = slots[number]
            if slot.partition is not None:
                is_first = slot.replicas[0] == self._broker_id
                slot.partition.group.begin_elections(is_first=is_first)

    def _alter(self, local: LocalTopic) -> None:
        hosted, before = local.hosted, local.hosted.settings
        if local.settings_error is not None:
            return
        settings = settings_of(local.topic)
        if settings == before:
            return
        hosted.settings = settings
        if settings.values != before.values:
            _log_alteration(hosted.name, before, settings)
        weak = weakness(hosted.name, settings)
        if weak and weak != weakness(hosted.name, before):
            _log.warning("%s", weak)
        for slot in local.slots.values():
            if slot.partition is not None:
                slot.partition.alter(settings)
                if settings.history != before.history:
                    self._partitions.on_history(slot.partition)

    def _on_status(self, name: str) -> None:
        """Gossip a topic's replica states after a partition was damaged or opened late."""
        local = self._local_topics.get(self._names.get(name, b""))
        if local is not None and not local.busy and not local.gone:
            self._announce(local)

    def _on_state_change(self, partition: Partition) -> None:
        """Gossip the state of a partition that may have changed."""
        local = self._local_topics.get(partition.topic_uuid)
        number = partition.key.partition
        slot = local.hosted.slots.get(number) if local is not None else None
        if local is not None and slot is not None and slot.partition is partition:
            self._announce_slot(local, number, slot)

    def _announce_slot(self, local: LocalTopic, number: int, slot: ReplicaSlot) -> None:
        partitions = self._partitions
        loss = slot.partition and partitions.unserved.get(slot.partition)
        loss = loss or partitions.damage_handler.first_damage(slot.partition)
        self._gossip.set_state(local.replica_state(number, slot, loss))

    def slots_of(self, topic_uuid: bytes) -> Mapping[int, ReplicaSlot]:
        """Return the served replicas of a topic, by partition number."""
        local = self._local_topics.get(topic_uuid)
        return {} if local is None else local.hosted.slots

    def _announce(self, local: LocalTopic) -> None:
        for number, slot in local.slots.items():
            self._announce_slot(local, number, slot)
        for number, error in local.failed.items():
            self._gossip.set_state(local.failed_state(number, error))

    def _warn_weak(self, local: LocalTopic) -> None:
        weak = weakness(local.topic.name, local.hosted.settings)
        if weak:
            _log.warning("%s", weak)

    # -- removal

    def _leave(self, local: LocalTopic, numbers: Sequence[int]) -> None:
        """Remove the replicas that are no longer assigned to this broker."""
        self._begin_step(local)
        self._remover.leave(local, numbers, lambda: self._end_step(local))

    def _delete_topic(self, local: LocalTopic) -> None:
        self._begin_step(local)
        self._remover.delete_topic(local, lambda: self._end_step(local))

    # -- tracking running steps

    def _begin_step(self, local: LocalTopic) -> None:
        local.busy = True
        self._stepping.add(local.topic.name)
        self._begin()

    def _end_step(self, local: LocalTopic) -> None:
        """Finish a step, then advance all topics with that name, deleted topics first."""
        local.busy = False
        self._stepping.discard(local.topic.name)
        waiting = self._waiting.pop(local.topic.name, {})
        for other in sorted(
            [local, *waiting.values()], key=lambda s: s.topic.state is not TopicState.DELETING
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
    settings = parse_settings(topic.config, replication_factor=len(topic.partitions[0].replicas))
    history = topic.live_history
    return settings if history is None else dataclasses.replace(settings, history=history)


def durability_warning(topic: TopicInfo) -> str:
    """Return a warning if the topic's settings are invalid or reduce durability, else ""."""
    try:
        return weakness(topic.name, settings_of(topic))
    except BrokerError as error:
        return f"topic {topic.name} has settings that this broker cannot use: {error.cause}"


def replication_factor_of(topic: TopicInfo) -> int:
    """Return the number of replicas that every partition has. Some may already have more."""
    return min(len(row.replicas) for row in topic.partitions)


def _log_alteration(name: str, before: TopicSettings, after: TopicSettings) -> None:
    listed = ", ".join(
        f"{key}={value}" for key, value in _changed(before.values, after.values).items()
    )
    _log.info("topic %s altered: %s", name, listed)


def _changed(before: Mapping[str, str], after: Mapping[str, str]) -> Mapping[str, str]:
    return {key: value for key, value in after.items() if before.get(key) != value}
