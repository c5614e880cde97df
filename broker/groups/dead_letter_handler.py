"""Connects the dead-letter writer to the group state.

The handler picks the next record to dead-letter, logs its producer sequence and marks the record
finished when the copy is stored. `broker.groups.dead_letter_writer` makes the copy.

- A dead letter's attempt count and reason come from the group log.
- Records that were already pending when dead letters were disabled still go to the default (`auto`)
  dead-letter topic.
- Nothing is copied from a deleted topic.
"""

from collections.abc import Callable, Sequence

from ringlog.broker.groups.context import Desk
from ringlog.broker.groups.dead_letter_writer import Letter, Numbers
from ringlog.broker.groups.state.commands import Command
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.client.admin.dead_letter_topic import box_name
from ringlog.client.errors import BrokerError, RinglogError

OnGroup = Callable[[str], None]
"""Callback that receives a group id."""


class Letters:
    """Implements `dead_letter_writer.DeadLetterSource` for one coordinator."""

    def __init__(
        self,
        desk: Desk,
        on_settled: OnGroup,
        on_trouble: OnGroup,
        on_unread: Callable[[Letter], None],
    ) -> None:
        """Create the handler.

        Args:
            desk: The coordinator's shared context.
            on_settled: Called when a group's pending dead letter is finished.
            on_trouble: Called when a group's dead letters start failing.
            on_unread: Called when the record to copy cannot be read.
        """
        self._desk = desk
        self._on_settled = on_settled
        self.troubled = on_trouble
        self.unread = on_unread

    def next_letter(self, group_id: str, topic_uuid: bytes, partition: int) -> Letter | None:
        """Return the next record of a partition to dead-letter, or None."""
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
        """Log a copy's producer sequence, and call `on_done` when it commits or fails."""
        ledger = self._ledger(letter)
        if ledger is None:
            gone = RinglogError(f"the group no longer reads topic {letter.topic!r}")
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
        """Mark a record finished because its copy is stored. Raises BrokerError if not logged."""
        ledger = self._ledger(letter)
        if ledger is not None:
            self._log(letter, ledger.copied(letter.offset))

    def gone(self, letter: Letter, log_start: int) -> None:
        """Skip a record that retention deleted. Raises BrokerError if this cannot be logged."""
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
