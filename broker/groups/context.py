"""What the parts of a coordinator share: the log, the clocks, and who can be asked.

Owns the order "append, apply, answer once committed". Must not know requests.

Invariants:
    DK1 State changes only by commands that were appended in the same call; what was not appended
        is not applied.
    DK2 An answer leaves only once everything that was appended before it was made is committed;
        with an error its outcome is unknown, and the error says so.
    DK3 A ledger is judged by, and grows under, `ends_for` alone: none of a leader that it has yet
        to follow. What it took from those would look lost (`broker.groups.truncation`). Its leases
        and
        its care it has from a leader that it did follow.
"""

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from ringlog.broker.groups.dead_letter_writer import Parker
from ringlog.broker.groups.log import GroupLog
from ringlog.broker.groups.log_ends import Ends, EndsBook
from ringlog.broker.groups.state.assignors import PartitionKey, TopicShape
from ringlog.broker.groups.state.commands import Command
from ringlog.broker.groups.state.group import Groups
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.runtime.interface import Reply, Shell
from ringlog.client.errors import BrokerError
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.struct import Message


class TopicBook(Protocol):
    """What a coordinator knows of topics. Never waits."""

    def topics(self) -> Mapping[str, TopicShape]:
        """All that exist and are online, by name."""

    def is_deleted(self, topic_uuid: bytes) -> bool:
        """Whether it is sure that a topic is gone for good."""

    def has_letters(self, name: str, key: PartitionKey, group_id: str) -> bool:
        """Whether topic `name` is there to take the dead letters of a partition and a group."""

    def check_letters(self, group_id: str, setting: str, names: Iterable[str]) -> None:
        """See that dead letters of these topics can have a topic, made with the first of them.

        Raises:
            InvalidGroup, DeadLetterTopicTaken: they cannot.
        """


class Desk:
    """One per coordinator. On the reactor thread."""

    def __init__(
        self,
        log: GroupLog,
        groups: Groups,
        shell: Shell,
        *,
        book: TopicBook,
        ends: EndsBook,
        parker: Parker,
        rng: random.Random,
        broker_id: int,
    ) -> None:
        """Nothing is decided yet.

        Args:
            log: of the partition, replayed.
            groups: the state that the replay made.
            shell: clocks and timers.
            book: which topics there are.
            ends: of partitions that groups read.
            parker: copies dead letters.
            rng: jitter and producer ids.
            broker_id: this broker.
        """
        self.log = log
        self.groups = groups
        self.shell = shell
        self.topics = book.topics
        self.is_deleted = book.is_deleted
        self.has_letters = book.has_letters
        self.check_letters = book.check_letters
        self.ends = ends
        self.parker = parker
        self.rng = rng
        self.broker_id = broker_id
        self.is_dropped = False

    def ends_for(self, ledger: Ledger) -> Ends | None:
        """What is known of its partition; None too until it has followed that leader (DK3)."""
        key = (ledger.topic_uuid, ledger.partition)
        epoch, own = self.ends.epoch(key), ledger.log_epoch
        if epoch is not None and own != NO_EPOCH and (epoch > own or epoch == NO_EPOCH):
            return None
        return self.ends.known(key)

    def sure_end(self, ledger: Ledger) -> int:
        """Below this there are records: as its leader tells, or one told when they went out."""
        ends = self.ends_for(ledger)
        told = 0 if ends is None else ends.high_watermark
        return max(told, ledger.careful_until, ledger.leases.end)

    def change(self, group_id: str, commands: Sequence[Command]) -> None:
        """Append commands and apply them (DK1).

        Raises:
            BrokerError: they were not appended; nothing has changed.
        """
        if not commands:
            return
        self.log.append(group_id, commands)
        for command in commands:
            self.groups.apply(group_id, command)

    def answer(self, reply: Reply, body: Message) -> None:
        """Answer once everything up to now is committed (DK2)."""

        def committed(error: BrokerError | None) -> None:
            if error is None:
                reply.send(body)
            else:
                reply.fail(error)

        self.log.before_reply(self.log.end, committed)

    def answer_read(self, reply: Reply, make: Callable[[], Message]) -> None:
        """Answer a question about the state once it is sure that this broker leads."""

        def confirmed(error: BrokerError | None) -> None:
            if error is None:
                self.answer_with(reply, make)
            else:
                reply.fail(error)

        self.log.confirm(confirmed)

    def answer_with(self, reply: Reply, make: Callable[[], Message]) -> None:
        """`answer` with what `make` gives now; what it raises is the answer at once."""
        try:
            self.answer(reply, make())
        except BrokerError as refusal:
            reply.fail(refusal)
