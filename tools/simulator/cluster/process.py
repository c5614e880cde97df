"""Something that lives, is paused and dies: a broker or a client of the simulated cluster.

Owns which of the events meant for a process reach it. Must not know what it does with them.

Invariants:
    PR1 What was meant for one life never reaches the next.
    PR2 Nothing happens to a paused process; what was to happen comes in its order when it goes on.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.cluster.events import EventLoop, Kind
from ringlog.tools.simulator.scheduler import Action


class _Entry(NamedTuple):
    life: int
    kind: Kind
    action: Action
    argument: Any


class Process(ABC):
    """See the module. `happen` is overridden.

    Attributes:
        place: its name in traces.
        life: grows with every start and end.
        paused_us: since when it is paused; -1: it is not.
    """

    def __init__(self, place: str, events: EventLoop, clock: Clock) -> None:
        self.place = place
        self.events = events
        self.clock = clock
        self.life = 0
        self.paused_us = -1
        self._backlog: list[_Entry] = []

    def later(self, delay_us: int, kind: Kind, action: Action, argument: object = None) -> None:
        """Let something happen to this life of it."""
        entry = _Entry(self.life, kind, action, argument)
        self.events.after(delay_us, self.receive, entry)

    def later_at(self, time_us: int, kind: Kind, action: Action, argument: object = None) -> None:
        """Let something happen to this life of it at a time of the world."""
        self.events.at(time_us, self.receive, _Entry(self.life, kind, action, argument))

    def deliver(self, kind: Kind, action: Action, argument: object = None) -> None:
        """Let something happen to this life of it now."""
        self.receive(_Entry(self.life, kind, action, argument))

    def receive(self, entry: _Entry) -> None:
        """Something is to happen."""
        if entry.life != self.life:
            return
        if self.paused_us >= 0:
            self._backlog.append(entry)
            return
        self.happen(entry.kind, entry.action, entry.argument)

    @abstractmethod
    def happen(self, kind: Kind, action: Action, argument: object) -> None:
        """Let an event happen."""

    def pause(self) -> None:
        """Stop it, as SIGSTOP does."""
        if self.paused_us < 0:
            self.paused_us = self.events.now_us

    def go_on(self) -> None:
        """Let it go on: everything that waited comes at once."""
        if self.paused_us < 0:
            return
        self.paused_us = -1
        backlog, self._backlog = self._backlog, []
        for entry in backlog:
            self.receive(entry)

    def end_life(self) -> None:
        """What is under way for it is lost."""
        self.life += 1
        self.paused_us = -1
        self._backlog.clear()


Callback = Callable[[], None]
