"""Decide for how long a paused consumer repeats the call that failed, before it tries another.

If a batch fails and a single record then succeeds, the batch may hold a bad record, or be too
large. But under a rate limit the record has only come at a better time, and has used up the
allowance. Splitting would then turn one call into hundreds. So a batch goes through these steps:

1. It fails, and the consumer pauses. The probes are single records, after some repeats of the whole
   batch if there is reason to expect a rate limit.
2. A probe succeeds, but the batch fails again. It is repeated as often as the last pause had
   probes, which gives it as long a wait as the record had.
3. If that does not help either, it is split.

Under `run`, the same repeats keep a rate limit from making good records look bad.
"""

import enum

MAX_FUTILE_PAUSES = 2
"""A run of bad records starts a pause every few records, and must not be repeated in each."""
PART_REPEATS = 2
THROTTLED_REPEATS = 5
"""With the default backoff, these take 12.5 s."""
MAX_REPEATING_MS = 65_000
"""Long enough for a limit per minute."""


class Step(enum.Enum):
    """The failed call that starts a pause."""

    NONE = enum.auto()
    """One that is not to be repeated."""
    RECORD = enum.auto()
    BATCH = enum.auto()
    """Step 1 above."""
    BATCH_AGAIN = enum.auto()
    """Step 2."""
    PART = enum.auto()
    """A part of a batch that has reached step 3."""


class Repeats:
    """The repeats of the current pause, and what those of earlier pauses have shown."""

    def __init__(self) -> None:
        self.left = 0
        """How many of the next probes, including a running one, repeat the failed call."""
        self.ends_in_split = False
        self.does_waiting_help: bool | None = None
        """True once a repeat has succeeded. False if none did, but other calls need no wait."""
        self._until_ms = 0
        self._futile_pauses = 0
        """In how many pauses in a row all the repeats have failed."""
        self._failed_probes = 0
        self._needed_probes = 1
        """How many probes it took to end the last pause."""

    def begin(self, step: Step, now_ms: int, *, is_throttled: bool) -> None:
        """Plan the repeats of a new pause."""
        self.ends_in_split = step in {Step.BATCH_AGAIN, Step.PART}
        self._until_ms = now_ms + MAX_REPEATING_MS
        self._failed_probes = 0
        if step is Step.NONE or (step is Step.RECORD and self._futile_pauses >= MAX_FUTILE_PAUSES):
            self.left = 0
        elif step is Step.PART:
            self.left = PART_REPEATS
        elif is_throttled and self.does_waiting_help is not False:
            self.left = max(THROTTLED_REPEATS, self._needed_probes + 1)
        elif step is not Step.RECORD and self.does_waiting_help:
            self.left = self._needed_probes + 1
        else:
            self.left = self._needed_probes if step is Step.BATCH_AGAIN else 0

    def on_probe_failed(self, next_ms: int) -> None:
        """Note a failed probe, after which the server accepts no call before `next_ms`."""
        self._failed_probes += 1
        if self.left:
            self.left = self.left - 1 if next_ms < self._until_ms else 0
            self._futile_pauses += not self.left

    def on_probe_succeeded(self) -> None:
        """Note the success that ends a pause."""
        self._needed_probes = self._failed_probes + 1
        if self.left:
            self.does_waiting_help = True
            self._futile_pauses = 0

    def on_success_without_wait(self) -> None:
        """Note that a call has succeeded straight after another one failed."""
        if self._futile_pauses:
            self.does_waiting_help = False
