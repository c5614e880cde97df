"""Exponential backoff with jitter.

The delay after attempt n is between half and all of `min(max_ms, first_ms * 2**(n - 1))`. Clients
that failed together therefore retry at different times, and none retries immediately.
"""

import random
from typing import NamedTuple


class Backoff(NamedTuple):
    """The initial and maximum delay of an exponential backoff, in milliseconds."""

    first_ms: int = 50
    max_ms: int = 1_000

    def delay_ms(self, attempts: int, rng: random.Random) -> int:
        """Return the delay after `attempts` consecutive failures (at least 1)."""
        whole = self.longest_ms(attempts)
        return max(1, rng.randint(whole // 2, whole))

    def longest_ms(self, attempts: int) -> int:
        """Return the upper bound of that delay."""
        # A factor of 2**20 reaches any sensible maximum. The cap avoids building huge integers.
        return min(self.max_ms, self.first_ms << min(attempts - 1, 20))


class BrokerBackoff:
    """Gives the partitions that fail at one broker the same retry time.

    With a jittered timer each, 500 partitions would wake the client 500 times in each backoff, and
    send as many requests. Instead, a partition joins the retry that is already planned for its
    broker and its step of the backoff. That is never later than its own longest delay.
    """

    def __init__(self, backoff: Backoff, rng: random.Random) -> None:
        self.backoff = backoff
        self.rng = rng
        self._retry_ms: dict[tuple[int, int], int] = {}
        """The latest retry time, by broker ID and longest delay."""

    def retry_ms(self, broker_id: int, attempts: int, now_ms: int) -> int:
        """Return when to retry a partition that has failed `attempts` times in a row."""
        step = broker_id, self.backoff.longest_ms(attempts)
        if self._retry_ms.get(step, now_ms) <= now_ms:
            self._retry_ms[step] = now_ms + self.backoff.delay_ms(attempts, self.rng)
        return self._retry_ms[step]
