"""Partitions that go from this broker: their topic is deleted, or others hold them now.

Owns the order of letting go. Must not know why somebody goes (`broker.hosting`).

Invariants:
    DE1 Nobody uses a partition any more when its files are touched.
    DE2 A replica whose log knows a newer assignment than the registry stays where it is.
    DE3 Without space a departure is tried again later; any other failure of a disk ends the broker,
        but for damage, which costs nothing here.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.bulk_work import run_in_slices
from ringlog.broker.error_codes import DAMAGE, broker_error
from ringlog.broker.holdings import WHOLE_TOPIC, Holding, HoldingState
from ringlog.broker.partition_opening import REOPEN_MS
from ringlog.broker.partitions import Partitions
from ringlog.broker.shell import Shell
from ringlog.broker.topic_share import NO_EPOCH, TopicShare
from ringlog.client.errors import BrokerError, LeaderNotAvailable, UnknownTopic
from ringlog.storage.errors import DiskFull
from ringlog.storage.log_config import LogConfig
from ringlog.storage.partition_identity import PartitionIdentity

_log = logging.getLogger(__name__)


class Announcer(Protocol):
    """Who tells the other brokers what is held here."""

    def hold(self, row: Holding) -> None:
        """This is so now; replaces the row of the same partition."""

    def release(self, topic_uuid: bytes, partition: int) -> None:
        """Nothing is held of it any more."""


class Departures:
    """Of one broker, on the reactor thread."""

    def __init__(self, shell: Shell, partitions: Partitions, announcer: Announcer) -> None:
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
