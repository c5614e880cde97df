"""This broker's share of the topics: from what the registry says to directories that are served.

Owns the life of a topic on one broker. Must not know who decides that a topic exists
(`broker.cluster.controller`), requests, or what is in a log.

What is done here when the registry says so, for the partitions assigned to this broker:

    | registry        | nothing here yet         | directories here         | then announced   |
    |-----------------|--------------------------|--------------------------|------------------|
    | creating        | make them, durably       | wait                     | READY or FAILED  |
    | online          | open them                | serve those led here     | LEADING,         |
    |                 |                          |                          | FOLLOWING, DOWN  |
    | online, a new   | make it, durably         | wait                     | READY or FAILED  |
    |   partition     |                          |                          |                  |
    | online, others  | nothing                  | end waits, drop the log  | nothing          |
    |   hold it now   |                          |                          |                  |
    | deleting        | put aside what is there  | end waits, put them aside| GONE             |
    | gone after GONE | nothing                  | forget the topic         | nothing          |
    | gone otherwise  | nothing                  | go on as it was          | as it was        |

Invariants:
    HO1 A partition is served only while the registry holds it as online.
    HO2 What is announced is durable.
    HO3 One step at a time of all topics that have had a name, for their directories have it too,
        and one half made does not say whose it is; the next step looks at the registry anew.
    HO4 A directory is put aside only because the registry said `deleting` for that UUID. That a
        topic is missing from the registry is no reason.
        A single partition leaves only because a newer assignment than its log knows names others:
        that is written once its removal is committed (`broker.cluster.reassignment`).
    HO5 Settings that this version cannot read cost that topic alone: it is not opened, or goes
        on with those it had.

Partitions that go from this broker: their topic is deleted, or others hold them now.

Owns the order of letting go. Must not know why somebody goes (`broker.cluster.topic_lifecycle`).

Invariants:
    DE1 Nobody uses a partition any more when its files are touched.
    DE2 A replica whose log knows a newer assignment than the registry stays where it is.
    DE3 Without space a departure is tried again later; any other failure of a disk ends the broker,
        but for damage, which costs nothing here.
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
    """Of one broker, on the reactor thread."""

    def __init__(self, shell: Shell, partitions: Partitions, announcer: Mesh) -> None:
        self._shell = shell
        self._partitions = partitions
        self._announcer = announcer

    def leave(self, share: TopicShare, numbers: Sequence[int], on_done: Callable[[], None]) -> None:
        """Drop the logs of partitions that others hold now; without space they stay leftovers."""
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
                _log.info("topic %s: others hold its partitions %s now", topic.name, told)
                on_done()

        error = LeaderNotAvailable(
            f"the replica of topic {topic.name} on this broker went to another one",
            hint="look the topic up again; clients of ringlog do so by themselves",
        )
        self._partitions.drop(slots, error, lambda: run_in_slices(self._shell, rows, leave, left))

    def _leave_files(self, identity: PartitionIdentity, config: LogConfig, generation: int) -> None:
        """On a worker: drop one log, unless it is damaged or knows better (DE2)."""
        key = identity.topic_partition
        try:
            has_left = self._partitions.files.leave(identity, config, generation)
        except DAMAGE as error:
            _log.warning("partition %s is held by others now; its files stay: %s", key, error)
            return
        if not has_left:
            _log.error(
                "partition %s knows a newer assignment than the registry, which does not name "
                "this broker: its files stay",
                key,
            )

    def put_aside(self, share: TopicShare, on_done: Callable[[], None]) -> None:
        """Put everything of a deleted topic aside, and say so; `share.gone` tells whether it is."""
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
        """A topic was deleted: what replicas had promised that left this broker goes as well."""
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
        _log.warning("a deleted partition's files are still there; a start removes them: %s", error)


class Hosting:
    """One per broker, on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        partitions: Partitions,
        announcer: Mesh,
        *,
        broker_id: int,
        voter: str,
    ) -> None:
        """Host nothing yet.

        Args:
            shell: workers and timers.
            partitions: opens, serves and closes.
            announcer: hears what is held.
            broker_id: this broker.
            voter: UUID of its data directory.
        """
        self._shell = shell
        self._partitions = partitions
        self._announcer = announcer
        self._broker_id = broker_id
        self._voter = voter
        self._view = RegistryState()
        self._seen: dict[bytes, tuple[int, TopicState]] = {}
        self._shares: dict[bytes, TopicShare] = {}
        self._names: dict[str, bytes] = {}
        """UUID of the topic that has, or last had, directories under a name here."""
        self._stepping: set[str] = set()
        self._waiting: dict[str, dict[bytes, TopicShare]] = {}
        """By name: whose step comes when that of another topic has ended."""
        self._departures = Departures(shell, partitions, announcer)
        self._busy = 0
        self._start_failure: Exception | None = None
        self._idle: Callable[[], None] | None = None
        self._stopping = False
        partitions.on_status = self._on_status
        partitions.on_news = self._on_news

    # -- life ------------------------------------------------------------------------------

    def start(self, view: RegistryState, on_done: Callable[[Exception | None], None]) -> None:
        """Open what the registry names and finish what a stop cut short."""
        self._begin()
        files = self._partitions.files

        def removed(_none: None, error: Exception | None) -> None:
            self._start_failure = self._start_failure or error
            self._end()

        def named(strangers: list[str] | None, error: Exception | None) -> None:
            for name in self._take_leftovers(strangers or ()):
                _log.warning(
                    "%s holds a partition that the registry does not list: it is left alone, and "
                    "nobody reads it; put the registry back, or move the directory away",
                    name,
                )
            self._start_failure = self._start_failure or error
            self._shell.run(files.remove_deleted, removed)

        known = self._known(view)
        self._shell.run(lambda: files.strangers(known), named)
        self.follow(view)
        self._idle = lambda: on_done(self._start_failure)

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Begin nothing more, and call back once nothing is under way, perhaps at once."""
        self._stopping = True
        self._partitions.open_no_more()

        def idle() -> None:
            self._take_opened()
            callback()

        self._idle = idle
        self._begin()
        self._end()

    def _take_opened(self) -> None:
        """A start was cut short: what is open by now is closed like all the others."""
        for share in self._shares.values():
            name = share.topic.name
            is_online = share.topic.state is TopicState.ONLINE and not share.gone
            if is_online and name not in self._partitions.topics:
                share.hosted.slots = share.made_slots()
                self._partitions.topics[name] = share.hosted

    def follow(self, view: RegistryState) -> None:
        """Do what a change of the registry asks of this broker."""
        self._view = view
        # Puts aside first: a name is free only after that.
        for row in view.deleted.values():
            if self._broker_id in row.pending:
                self._look(row.topic)
        for topic in view.topics.values():
            self._look(topic)
        living = {topic.topic_uuid for topic in view.topics.values()}
        for topic_uuid in [key for key in self._seen if key not in living]:
            self._vanished(topic_uuid)

    def retry(self, topic_uuid: bytes) -> None:
        """Make again what could not be made."""
        share = self._shares.get(topic_uuid)
        if share is not None and share.failed and share.topic.state is TopicState.ONLINE:
            for number in share.failed:
                self._announcer.release(topic_uuid, number)
            share.failed.clear()
            self._step(share)

    def _known(self, view: RegistryState) -> frozenset[str]:
        """Names of directories that may be here."""
        pending = [row.topic for row in view.deleted.values() if self._broker_id in row.pending]
        return frozenset(
            str(TopicPartition(topic.name, number))
            for topic in [*view.topics.values(), *pending]
            for number, row in enumerate(topic.partitions)
            if self._broker_id in row.holders
        )

    def _take_leftovers(self, strangers: Iterable[str]) -> list[str]:
        """Leave partitions that went to others meanwhile; returns the rest of the names."""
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

    # -- one topic -------------------------------------------------------------------------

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
            _log.error("topic %s has settings of no use here: %s", share.topic.name, error)
            return
        share.unreadable = None
        if not share.slots:
            share.hosted.settings = settings

    def _vanished(self, topic_uuid: bytes) -> None:
        """The registry does not list it; while it is pending there, it stays seen."""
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
                "topic %s is here and the registry does not list it: its partitions go on being "
                "served, nothing is removed",
                share.topic.name,
            )

    def _step(self, share: TopicShare) -> None:
        """Do the next thing for a topic, or have it wait for its namesakes (HO3)."""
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
        """Whether no other topic's directories stand in the way; theirs are put aside first."""
        name, topic_uuid = share.topic.name, share.topic.topic_uuid
        other = self._shares.get(self._names.get(name, topic_uuid))
        if other is not None and other is not share and not other.gone:
            return False
        self._names[name] = topic_uuid
        return True

    # -- opening ---------------------------------------------------------------------------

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
        """Let go of what could not be made: the next attempt opens the directory again."""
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
            reason or broker_error(UnknownTopic(f"{share.topic.name} is not made")),
            lambda: self._release(share),
        )

    # -- serving ---------------------------------------------------------------------------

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
        """All replicas are there: those that are to be led here need not wait for a timeout."""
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
        """A partition was damaged, or opened late."""
        share = self._shares.get(self._names.get(name, b""))
        if share is not None and not share.busy and not share.gone:
            self._announce(share)

    def _on_news(self, partition: Partition) -> None:
        """There may be another thing to say of a partition."""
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
        """The partitions of a topic that are served here, by number."""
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

    # -- letting go ------------------------------------------------------------------------

    def _leave(self, share: TopicShare, numbers: Sequence[int]) -> None:
        """Drop replicas that are no members any more (HO4)."""
        self._occupy(share)
        self._departures.leave(share, numbers, lambda: self._release(share))

    def _put_aside(self, share: TopicShare) -> None:
        self._occupy(share)
        self._departures.put_aside(share, lambda: self._release(share))

    # -- being busy ------------------------------------------------------------------------

    def _occupy(self, share: TopicShare) -> None:
        share.busy = True
        self._stepping.add(share.topic.name)
        self._begin()

    def _release(self, share: TopicShare) -> None:
        """End a step; whoever waits for the name comes next, deleted topics first."""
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
    """Settings in force for a topic of the registry."""
    return parse_settings(topic.config, replication_factor=replication_factor_of(topic))


def weakness_of(topic: TopicInfo) -> str:
    """What a topic's settings promise less than the defaults, a sentence; empty: nothing."""
    try:
        return weakness(topic.name, settings_of(topic))
    except BrokerError as error:
        return f"topic {topic.name} has settings of no use here: {error.cause}"


def replication_factor_of(topic: TopicInfo) -> int:
    """Replicas of each of its partitions."""
    return len(topic.partitions[0].replicas)


def _note_alteration(name: str, before: TopicSettings, after: TopicSettings) -> None:
    told = ", ".join(
        f"{key}={value}" for key, value in _changed(before.values, after.values).items()
    )
    _log.info("topic %s altered: %s", name, told)


def _changed(before: Mapping[str, str], after: Mapping[str, str]) -> Mapping[str, str]:
    return {key: value for key, value in after.items() if before.get(key) != value}
