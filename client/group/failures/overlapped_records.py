"""Find the record, if there is one, whose work in another thread makes a send fail.

A record is *overlapped* if its call ran during an unattributed send whose failure the program has
not handled (see `client.runtime.unattributed_sends`). That proves nothing against it.

    overlap                                the record
    first                                  is delivered again, without an attempt
    second                                 likewise, and is a suspect, which is tried alone
    while it is alone, and from then on    fails, and the failure policy judges the send's error

While there are suspects, `run` makes one call at a time. A batch that is overlapped a second time
goes to the failure policy, which splits it. The caller holds the consumer's lock.
"""

from itertools import islice

from ringlog.client.group.failures.failed_call import FailedCall
from ringlog.client.group.failures.policy import Action, Outcome
from ringlog.client.record import Record
from ringlog.client.runtime.unattributed_sends import is_overlap_error

MAX_REMEMBERED = 100_000
"""The records of the largest batch."""
SUSPECT_WAIT_MS = 5_000
"""How long other calls run one at a time for a suspect, which may have gone to another member."""

_Place = tuple[str, int, int]


class OverlappedRecords:
    """The records of one member that have been overlapped."""

    def __init__(self) -> None:
        self.suspects: set[_Place] = set()
        self._has_failed_alone: dict[_Place, bool] = {}
        self._until_ms: int | None = None

    def is_suspect(self, record: Record) -> bool:
        """Return True if the record is being tried alone. This needs no lock."""
        return bool(self.suspects) and _place_of(record) in self.suspects

    def outcome(self, call: FailedCall) -> Outcome | None:
        """Return the outcome of an overlap that blames no record, or None to ask the policy."""
        if not is_overlap_error(call.error):
            return None
        first = _place_of(call.records[0])
        if first not in self._has_failed_alone:
            self._remember(call, has_failed_alone=False)
        elif self._has_failed_alone[first] or not call.is_alone:
            return None
        elif first in self.suspects:
            self._remember(call, has_failed_alone=True)
            self.on_tried(call.records[0])
            return None
        else:
            self.suspects.add(first)
            self._until_ms = None
        return Outcome(Action.WAIT if call.is_alone else Action.REPEAT, 0)

    def on_tried(self, record: Record) -> None:
        """Note that a suspect's call has been answered."""
        self.suspects.discard(_place_of(record))
        self._until_ms = None

    def on_no_call_running(self, now_ms: int) -> None:
        """Stop waiting for suspects that do not come. No call runs, so none loses its turn."""
        if self._until_ms is None:
            self._until_ms = now_ms + SUSPECT_WAIT_MS
        elif now_ms >= self._until_ms:
            self.suspects.clear()

    def _remember(self, call: FailedCall, *, has_failed_alone: bool) -> None:
        known = self._has_failed_alone
        known.update(dict.fromkeys(map(_place_of, call.records), has_failed_alone))
        for oldest in list(islice(known, max(0, len(known) - MAX_REMEMBERED))):
            del known[oldest]


def _place_of(record: Record) -> _Place:
    return record.topic, record.partition, record.offset
