"""Decides when a broker counts as overloaded.

The reactor adds up the time during which it is *behind*: work waits for it for 100 ms or more. A
broker that is merely busy, as during an import, gets to each request sooner than that.

The broker is overloaded once it has been behind for most of each second, for about `ONSET_MS`. That
ends after up to `RECOVERY_MS` in which it has not, so that a short lull does not reset an alert.
"""

from collections.abc import Iterable

from ringlog.client.protocol.health import Problem, problem

ONSET_MS = 3_000
RECOVERY_MS = 5_000
MAX_STEP_MS = 1_500
"""The most that one sample counts for, so that a single pause of the process is not overload."""


class OverloadRules:
    """The load of one broker. Call `observe` about once a second."""

    def __init__(self) -> None:
        self.is_overloaded = False
        self._level_ms = 0
        self._behind_ms = 0
        self._now_ms = 0

    def observe(self, behind_ms: int, now_ms: int) -> None:
        """Note the total time for which the reactor has been behind."""
        elapsed_ms = now_ms - self._now_ms
        step_ms = min(elapsed_ms, MAX_STEP_MS)
        if 2 * (behind_ms - self._behind_ms) > elapsed_ms:
            self._level_ms = min(self._level_ms + step_ms, RECOVERY_MS)
        else:
            self._level_ms = max(self._level_ms - step_ms, 0)
        self._behind_ms = behind_ms
        self._now_ms = now_ms
        if self._level_ms >= ONSET_MS:
            self.is_overloaded = True
        elif self._level_ms == 0:
            self.is_overloaded = False


def overload_problem(broker_id: int) -> Problem:
    """Return the problem that a broker is overloaded."""
    text = (
        f"broker {broker_id} is overloaded: requests and replication wait for its CPU; raise its "
        "CPU limit, add brokers, or send less or in larger batches"
    )
    return problem("overloaded", text, broker_id=broker_id)


def overload_as_cause(broker_ids: Iterable[int]) -> str:
    """Return the advice for a delay in which these overloaded brokers take part, or "" if none."""
    names = [str(one) for one in sorted(broker_ids)]
    if not names:
        return ""
    return f"relieve overloaded broker{'s' if len(names) > 1 else ''} {', '.join(names)}"
