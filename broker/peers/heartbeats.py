"""Broker heartbeats, which stand in for the Raft heartbeats of sleeping groups.

The reactor sends one to each peer, so they stop when it hangs. ZeroMQ's pings would continue.

A heartbeat carries the broker's *generation*, which changes when the broker restarts or closes a
replica that may be believed to sleep. The groups shared with a peer are woken when its generation
changes, and when it has been silent for the minimum election timeout. No election could have
started before then, so sleep does not delay a failover.

A heartbeat also says how late the broker's recent heartbeats were, which shows how long an
iteration of its event loop takes. A message and its answer need several iterations, so the Raft
timeouts between two connected brokers grow with that delay. An election would only add to the load.

On the wire, it is a Raft heartbeat for a partition that cannot exist. The delay is in the field
`round`.
"""

import math
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final

from ringlog.broker.runtime.interface import Timer
from ringlog.broker.runtime.links import Clock
from ringlog.replication.messages import Heartbeat
from ringlog.replication.state import RaftSettings
from ringlog.storage.types import LOG_BEGIN

HEARTBEAT_KEY: Final = (bytes(16), 2**31 - 1)
"""The topic UUID and partition to which broker heartbeats are addressed."""

DELAY_SAMPLES: Final = 10
MIN_DELAY_MS: Final = 50
"""A shorter delay is the usual jitter of timers."""
GRACE_PER_DELAY: Final = 8


class BrokerHeartbeats:
    """Sends and tracks broker heartbeats. Implements `replication.state.Liveness`.

    Peers are identified by directory UUID.
    """

    def __init__(
        self,
        clock: Clock,
        settings: RaftSettings,
        generation: int,
        *,
        broadcast: Callable[[Heartbeat], None],
        wake: Callable[[str], None],
    ) -> None:
        """`generation` must be positive and far from those of earlier processes.

        `wake` must wake the groups that include the given peer.
        """
        self.generation = generation
        self.sent_ms = 0
        self._clock = clock
        self._settings = settings
        self._broadcast = broadcast
        self._wake = wake
        self._generations: OrderedDict[str, int] = OrderedDict()
        """The peers that are not silent, starting with the one that was heard longest ago."""
        self._heard_ms: dict[str, int] = {}
        self._own_delays_ms = deque([0], maxlen=DELAY_SAMPLES)
        self._peer_delays_ms: dict[str, int] = {}
        self._timer: Timer | None = None
        self._next_ms = 0
        self._stopped = False

    def start(self) -> None:
        """Begin to send heartbeats. Idempotent."""
        if self._timer is None and not self._stopped:
            self._next_ms = self._clock.monotonic_ms()
            self._tick()

    def stop(self) -> None:
        """Send no more heartbeats."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def generation_of(self, peer: str) -> int:
        """Return a peer's generation, or 0 if it is silent."""
        return self._generations.get(peer, 0)

    def heard_ms(self, peer: str) -> int:
        """Return the time of the last heartbeat from a peer that has sent one."""
        return self._heard_ms[peer]

    def grace_ms(self, peer: str) -> int:
        """Return how much longer than usual to wait for a peer, because either side is slow."""
        if peer not in self._peer_delays_ms:
            return 0
        delay_ms = max(self._peer_delays_ms[peer], *self._own_delays_ms)
        return min(GRACE_PER_DELAY * delay_ms, self._settings.grace_max_ms)

    def on_down(self, peer: str) -> None:
        """End the grace of a peer whose link is down. Load does not delay ZeroMQ's pings."""
        self._peer_delays_ms.pop(peer, None)

    def invalidate(self) -> None:
        """Make the peers wake all groups that include this broker."""
        self.generation += 1

    def on_heartbeat(self, peer: str, message: Heartbeat) -> None:
        """Handle a peer's heartbeat."""
        if self._timer is None:
            return  # its silence would go unnoticed
        now_ms = self._clock.monotonic_ms()
        # After a stall of this broker, a queued heartbeat must not hide the silence.
        self._wake_for_silent(now_ms)
        if self._generations.pop(peer, message.sleep) != message.sleep:
            self._wake(peer)
        self._generations[peer], self._heard_ms[peer] = message.sleep, now_ms
        self._peer_delays_ms[peer] = message.round

    def _wake_for_silent(self, now_ms: int) -> None:
        while self._next_silence_ms() <= now_ms:
            self._wake(self._generations.popitem(last=False)[0])

    def _next_silence_ms(self) -> float:
        for peer in self._generations:
            return self._heard_ms[peer] + self._settings.election_min_ms
        return math.inf

    def _tick(self) -> None:
        now_ms, settings = self._clock.monotonic_ms(), self._settings
        self._wake_for_silent(now_ms)
        if now_ms >= self._next_ms:
            delay_ms = now_ms - self._next_ms
            self._own_delays_ms.append(delay_ms if delay_ms >= MIN_DELAY_MS else 0)
            interval_ms = settings.quiet_heartbeat_ms
            self.sent_ms, self._next_ms = now_ms, (now_ms // interval_ms + 1) * interval_ms
            self._broadcast(
                Heartbeat(0, LOG_BEGIN, round=max(self._own_delays_ms), sleep=self.generation)
            )
        due_ms = int(min(self._next_ms, self._next_silence_ms()))
        self._timer = self._clock.call_at(due_ms, self._tick)
