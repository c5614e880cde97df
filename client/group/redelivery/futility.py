"""Decide when a failed record is retried at once, so that bad records do not make a key crawl.

With `retry_order="key"`, the backoffs of a key's bad records add up. They are worth that only while
retries sometimes succeed. Guarded by the consumer's lock.
"""

from ringlog.client.group.failures.causes import OUTAGES, Cause
from ringlog.client.group.offset_ranges import holds

FUTILE_RECORDS = 10
"""So many records in a row must have used all their attempts."""


class Futility:
    """What the retries of one partition's keyed records have achieved."""

    def __init__(self) -> None:
        self._given_up = 0
        """How many records have used all attempts on bad data since such a retry succeeded."""
        self._retried: set[int] = set()
        """The offsets whose latest attempt has failed on bad data, and was not the last."""

    def judge(self, offset: int, cause: Cause, of_key: int, *, is_last: bool) -> bool:
        """Note a failure, and return True if waiting is unlikely to help.

        `of_key` is how many records in a row of the same key have used all their attempts, while
        later ones were waiting. After an outage error one is enough, because that took minutes.
        """
        self._retried.discard(offset)
        if cause is Cause.BAD_DATA:
            if is_last:
                self._given_up += 1
            else:
                self._retried.add(offset)
            if self._given_up >= FUTILE_RECORDS:
                return True
        return of_key >= (1 if cause in OUTAGES else FUTILE_RECORDS)

    def on_stored(self, acked: list[int], committed: int) -> None:
        """Note the flat ranges of stored acks."""
        if self._retried:
            if succeeded := {at for at in self._retried if holds(acked, at)}:
                self._given_up = 0
            self._retried = {at for at in self._retried - succeeded if at >= committed}
