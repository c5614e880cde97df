"""Fetches that are held beyond their `max_wait_ms`, because there is nothing to report.

An empty response and the next request cost far more than a few bytes that say "still waiting". So
a held fetch gets such a *pulse* every `PULSE_MS`. The reactor sends it, so unlike ZeroMQ's pongs it
stops if the reactor hangs. Connections are spread over `SLOTS`, which share one timer.

A pulse is also the time to look for changes that wake no reader, such as a leader's step-down.
"""

from typing import Protocol
from zlib import crc32

from ringlog.broker.runtime.interface import Runtime
from ringlog.client.protocol.messages import PULSE_MS

SLOTS = 10
TICK_MS = PULSE_MS // SLOTS


class Held(Protocol):
    """A held fetch."""

    def pulse(self) -> bool:
        """Send a pulse. Return False if there is something to report, or it cannot be sent."""

    def end_wait(self) -> None:
        """Leave `HeldFetches`, and send the final response as soon as possible."""


class HeldFetches:
    """The held fetches of all connections."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._slots: list[dict[bytes, dict[Held, None]]] = [{} for _ in range(SLOTS)]
        self._is_ticking = False
        self._last_tick = 0

    def add(self, sender: bytes, fetch: Held) -> None:
        """Start sending pulses for a fetch."""
        self._slot_of(sender).setdefault(sender, {})[fetch] = None
        if not self._is_ticking:
            self._last_tick = self._runtime.monotonic_ms() // TICK_MS
            self._schedule()

    def remove(self, sender: bytes, fetch: Held) -> None:
        """Stop sending pulses for a fetch."""
        slot = self._slot_of(sender)
        del slot[sender][fetch]
        if not slot[sender]:
            del slot[sender]

    def end(self, sender: bytes) -> None:
        """Answer all held fetches of a connection."""
        for fetch in list(self._slot_of(sender).get(sender, ())):
            fetch.end_wait()

    def _slot_of(self, sender: bytes) -> dict[bytes, dict[Held, None]]:
        return self._slots[crc32(sender) % SLOTS]

    def _schedule(self) -> None:
        self._is_ticking = True
        self._runtime.call_at((self._last_tick + 1) * TICK_MS, self._on_tick)

    def _on_tick(self) -> None:
        tick = self._runtime.monotonic_ms() // TICK_MS
        # A late timer makes up for the ticks that it missed, but visits no slot twice.
        due = range(max(self._last_tick, tick - SLOTS) + 1, tick + 1)
        self._last_tick, self._is_ticking = tick, False
        if any(self._slots):
            self._schedule()
        for number in due:
            slot = self._slots[number % SLOTS]
            for fetch in [one for fetches in slot.values() for one in fetches]:
                if not fetch.pulse():
                    fetch.end_wait()
