"""The transactional ids of one `__groups` partition. `broker.transactions` decides the changes."""

from collections.abc import Iterator, Sequence

from ringlog.broker.groups.state.commands import (
    ParticipantsAdded,
    TransactionChanged,
    TransactionCommand,
)
from ringlog.client.protocol.transactions import UNFINISHED, Participant

_PARTICIPANTS_PER_COMMAND = 1_000


class Transactions:
    """The state of all ids. Only `apply` may modify it."""

    def __init__(self) -> None:
        self.ids: dict[str, TransactionChanged] = {}
        """The state of each id, with the one that changed longest ago first."""
        self.unfinished: dict[str, dict[Participant, None]] = {}
        """The participants of each unfinished transaction."""
        self.names: dict[int, str] = {}
        """The transactional id of each producer id that is in use."""

    def apply(self, name: str, command: TransactionCommand) -> None:
        """Apply a command to the id `name`."""
        if isinstance(command, ParticipantsAdded):
            self.unfinished[name].update(dict.fromkeys(command.participants))
            return
        if (old := self.ids.pop(name, None)) is not None:
            for producer_id in _producer_ids(old):
                del self.names[producer_id]
        participants = self.unfinished.pop(name, {})
        if isinstance(command, TransactionChanged):
            self.ids[name] = command
            self.names.update(dict.fromkeys(_producer_ids(command), name))
            if command.state in UNFINISHED:
                self.unfinished[name] = participants

    def idle_longest(self, before_ms: int) -> str | None:
        """Return the id that has been unused for longest, unless it was used after `before_ms`."""
        name = next((name for name in self.ids if name not in self.unfinished), None)
        return name if name is not None and self.ids[name].changed_ms <= before_ms else None

    def snapshot_parts(self) -> Iterator[tuple[str, Sequence[TransactionCommand]]]:
        """Yield (id, commands) pairs that rebuild this state."""
        for name, state in self.ids.items():
            yield name, [state]
            for command in additions(list(self.unfinished.get(name, ()))):
                yield name, [command]


def additions(participants: list[Participant]) -> Iterator[ParticipantsAdded]:
    """Yield the commands that add participants. Each fits in a record."""
    for first in range(0, len(participants), _PARTICIPANTS_PER_COMMAND):
        yield ParticipantsAdded(participants[first : first + _PARTICIPANTS_PER_COMMAND])


def _producer_ids(state: TransactionChanged) -> set[int]:
    return {state.producer[0], (state.previous or state.producer)[0], state.producer_id} - {-1}
