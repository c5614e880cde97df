"""What a coordinator does for dead letters: names the next one, logs numbers, settles.

Owns the way from a ledger's parking records to letters and back. Must not know how a copy is made
(`broker.groups.dead_letter_writer`).

Invariants:
    LT1 A letter names the record, its attempts and its reason as the log has them.
    LT2 Without a dead-letter topic nothing is parked; what was parking when it was turned off
        still goes to the topic that `auto` names.
    LT3 Nothing is copied from a topic that was deleted.
"""

from collections.abc import Callable, Sequence

from ringlog.broker.groups.context import Desk
from ringlog.broker.groups.dead_letter_writer import Letter, Numbers
from ringlog.broker.groups.state.commands import Command
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.client.admin.dead_letter_topic import box_name
from ringlog.client.errors import BrokerError, RinglogError

OnGroup = Callable[[str], None]
"""Gets the id of a group."""


class Letters:
    """One per coordinator (`broker.groups.dead_letter_writer.Owner`)."""

    def __init__(
        self,
        desk: Desk,
        on_settled: OnGroup,
        on_trouble: OnGroup,
        on_unread: Callable[[Letter], None],
    ) -> None:
        """Told are groups that settled a record or wait for copies in vain, and letters unread."""
        self._desk = desk
        self._on_settled = on_settled
        self.troubled = on_trouble
        self.unread = on_unread

    def next_letter(self, group_id: str, topic_uuid: bytes, partition: int) -> Letter | None:
        """The first record of a ledger that is to be copied."""
        group = self._desk.groups.get(group_id)
        ledger = group.ledgers.get((topic_uuid, partition)) if group is not None else None
        if group is None or ledger is None or self._desk.is_deleted(topic_uuid):
            return None
        for copy in ledger.to_copy(1):
            topic = group.topics[topic_uuid]
            letters = box_name(group.settings.dead_letter_topic, topic, group_id)
            numbers = copy.numbers
            return Letter(
                topic,
                topic_uuid,
                partition,
                copy.offset,
                group_id,
                letters,
                copy.why.attempts,
                copy.why.reason,
                copy.why.member_id,
                copy.why.started_ms,
                None
                if numbers is None
                else Numbers(numbers.producer_id, numbers.producer_epoch, numbers.sequence),
                has_topic=self._desk.has_letters(letters, (topic_uuid, partition), group_id),
                log_epoch=ledger.log_epoch,
            )
        return None

    def number_copy(
        self, letter: Letter, numbers: Numbers, on_done: Callable[[RinglogError | None], None]
    ) -> None:
        """Log the numbers of a copy; `on_done` once that is committed, or never will be."""
        ledger = self._ledger(letter)
        if ledger is None:
            gone = RinglogError(f"the group reads topic {letter.topic!r} no more")
            self._desk.shell.post(lambda: on_done(gone))
            return
        try:
            commands = ledger.number_copy(letter.offset, *numbers)
            self._desk.change(letter.group_id, commands)
        except BrokerError as error:
            failure = error
            self._desk.shell.post(lambda: on_done(failure))
            return
        self._desk.log.when_committed(self._desk.log.end, on_done)

    def parked(self, letter: Letter) -> None:
        """The copy is stored: the record is settled. Raises BrokerError: not now."""
        ledger = self._ledger(letter)
        if ledger is not None:
            self._log(letter, ledger.copied(letter.offset))

    def gone(self, letter: Letter, log_start: int) -> None:
        """Retention took the record. Raises as `parked`."""
        ledger = self._ledger(letter)
        if ledger is not None:
            self._log(letter, ledger.gone(log_start))

    def _log(self, letter: Letter, commands: Sequence[Command]) -> None:
        self._desk.change(letter.group_id, commands)
        self._on_settled(letter.group_id)

    def _ledger(self, letter: Letter) -> Ledger | None:
        group = self._desk.groups.get(letter.group_id)
        if group is None or self._desk.is_dropped:
            return None
        return group.ledgers.get((letter.topic_uuid, letter.partition))
