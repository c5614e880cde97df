"""Base class for the broker and client processes of a simulated cluster.

Events that were scheduled before a process exited are dropped, even if it has since restarted.
Events for a paused process are queued, and run in order when it resumes.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.cluster.events import EventLoop, Kind
from ringlog.tools.simulator.scheduler import Action


class _Entry(NamedTuple):
    generation: int
    kind: Kind
    action: Action
    argument: Any


class Process(ABC):
    """A process that can be paused, killed and restarted. Subclasses implement `run_event`.

    Attributes:
        place: The name of the process on the network and in traces, such as `b1`.
        life: The process generation, which is incremented on every start and exit.
        paused_us: The time at which the process was paused, or -1 if it is not paused.
    """

    def __init__(self, name: str, events: EventLoop, clock: Clock) -> None:
        self.name = name
        self.events = events
        self.clock = clock
        self.generation = 0
        self.paused_us = -1
        self._backlog: list[_Entry] = []

    def later(self, delay_us: int, kind: Kind, action: Action, argument: object = None) -> None:
        """Schedule `action(argument)` as an event of this process, after `delay_us`."""
        entry = _Entry(self.generation, kind, action, argument)
        self.events.after(delay_us, self.receive, entry)

    def later_at(self, time_us: int, kind: Kind, action: Action, argument: object = None) -> None:
        """Schedule `action(argument)` as an event of this process, at `time_us`."""
        self.events.at(time_us, self.receive, _Entry(self.generation, kind, action, argument))

    def deliver(self, kind: Kind, action: Action, argument: object = None) -> None:
        """Run `action(argument)` as an event of this process now, or when it resumes."""
        self.receive(_Entry(self.generation, kind, action, argument))

    def receive(self, entry: _Entry) -> None:
        """Run a due event, queue it if the process is paused, or drop it if it is stale."""
        if entry.generation != self.generation:
            return
        if self.paused_us >= 0:
            self._backlog.append(entry)
            return
        self.run_event(entry.kind, entry.action, entry.argument)

    @abstractmethod
    def run_event(self, kind: Kind, action: Action, argument: object) -> None:
        """Run one event in this process."""

    def pause(self) -> None:
        """Pause the process, as SIGSTOP does."""
        if self.paused_us < 0:
            self.paused_us = self.events.now_us

    def resume(self) -> None:
        """Resume the process and run all queued events."""
        if self.paused_us < 0:
            return
        self.paused_us = -1
        backlog, self._backlog = self._backlog, []
        for entry in backlog:
            self.receive(entry)

    def next_generation(self) -> None:
        """Start a new generation, which discards all pending events of this process."""
        self.generation += 1
        self.paused_us = -1
        self._backlog.clear()


Callback = Callable[[], None]
