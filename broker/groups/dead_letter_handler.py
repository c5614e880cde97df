"""Connects the dead-letter writer to the group state.

The handler picks the next record to dead-letter, logs its producer sequence and marks the record
finished when the copy is stored. `broker.groups.dead_letter_writer` makes the copy.

- A dead letter's attempt count and reason come from the group log.
- Records that were already pending when dead letters were disabled still go to the default (`auto`)
  dead-letter topic.
- Nothing is copied from a deleted topic.
"""

from collections.abc import Callable, Sequence

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.dead_letter_writer import DeadLetter, ProducerSequence
from ringlog.broker.groups.state.commands import Command
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.client.admin.dead_letter_topic import dead_letter_topic_name
from ringlog.client.errors import BrokerError, RinglogError

OnGroup = Callable[[str], None]
"""Callback that receives a group id."""


class DeadLetterHandler:
    """Implements `dead_letter_writer.DeadLetterSource` for one coordinator."""

    def __init__(
        self,
        context: CoordinatorContext,
        on_settled: OnGroup,
        on_failure: OnGroup,
        on_read_failed: Callable[[DeadLetter], None],
    ) -> None:
        """Create the handler.

        Args:
            context: The coordinator's shared context.
            on_settled: Called when a group's pending dead letter is finished.
            on_failure: Called when a group's dead letters start failing.
            on_read_failed: Called when the record to copy cannot be read.
        """
        self._context = context
        self._on_finished = on_settled
        self.on_failure = on_failure
        self.on_read_failed = on_read_failed

    def next_dead_letter(
        self, group_id: str, topic_uuid: bytes, partition: int
    ) -> DeadLetter | None:
        """Return the next record of a partition to dead-letter, or None."""
        group = self._context.groups.get(group_id)
        ledger = group.ledgers.get((topic_uuid, partition)) if group is not None else None
        if group is None or ledger is None or self._context.is_deleted(topic_uuid):
            return None
        for copy in ledger.pending_dead_letters(1):
            topic = group.topics[topic_uuid]
            dead_letter_topic = dead_letter_topic_name(
                group.settings.dead_letter_topic, topic, group_id
            )
            numbers = copy.numbers
            return DeadLetter(
                topic,
                topic_uuid,
                partition,
                copy.offset,
                group_id,
                dead_letter_topic,
                copy.why.attempts,
                copy.why.reason,
                copy.why.member_id,
                copy.why.started_ms,
                None
                if numbers is None
                else ProducerSequence(
                    numbers.producer_id, numbers.producer_epoch, numbers.sequence
                ),
                has_topic=self._context.has_dead_letter_topic(
                    dead_letter_topic, (topic_uuid, partition), group_id
                ),
                log_epoch=ledger.log_epoch,
            )
        return None

    def log_sequence(
        self,
        dead_letter: DeadLetter,
        numbers: ProducerSequence,
        on_done: Callable[[RinglogError | None], None],
    ) -> None:
        """Log a copy's producer sequence, and call `on_done` when it commits or fails."""
        ledger = self._ledger(dead_letter)
        if ledger is None:
            gone = RinglogError(f"the group no longer reads topic {dead_letter.topic!r}")
            self._context.runtime.post(lambda: on_done(gone))
            return
        try:
            commands = ledger.set_copy_sequence(dead_letter.offset, *numbers)
            self._context.change(dead_letter.group_id, commands)
        except BrokerError as error:
            failure = error
            self._context.runtime.post(lambda: on_done(failure))
            return
        self._context.log.when_committed(self._context.log.end, on_done)

    def on_stored(self, dead_letter: DeadLetter) -> None:
        """Mark a record as finished once it is stored in the dead-letter topic.

        Raises BrokerError if the change cannot be appended to the group log.
        """
        ledger = self._ledger(dead_letter)
        if ledger is not None:
            self._log(dead_letter, ledger.finish_copy(dead_letter.offset))

    def on_expired(self, dead_letter: DeadLetter, log_start: int) -> None:
        """Skip a record that retention deleted. Raises BrokerError if this cannot be logged."""
        ledger = self._ledger(dead_letter)
        if ledger is not None:
            self._log(dead_letter, ledger.skip_expired(log_start))

    def on_removed(self, dead_letter: DeadLetter, *, is_lost: bool) -> None:
        """Finish a record that is in a gap. Raises BrokerError if this cannot be logged."""
        ledger = self._ledger(dead_letter)
        if ledger is not None:
            self._log(dead_letter, ledger.skip_copy(dead_letter.offset, is_lost=is_lost))

    def _log(self, dead_letter: DeadLetter, commands: Sequence[Command]) -> None:
        self._context.change(dead_letter.group_id, commands)
        self._on_finished(dead_letter.group_id)

    def _ledger(self, dead_letter: DeadLetter) -> Ledger | None:
        group = self._context.groups.get(dead_letter.group_id)
        if group is None or self._context.is_dropped:
            return None
        return group.ledgers.get((dead_letter.topic_uuid, dead_letter.partition))
