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
        # A factor of 2**20 reaches any sensible maximum. The cap avoids building huge integers.
        whole = min(self.max_ms, self.first_ms << min(attempts - 1, 20))
        return max(1, rng.randint(whole // 2, whole))
