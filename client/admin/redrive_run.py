"""Runs the redrives of several partitions together, so that they share each round trip.

In a *round*, each running partition works until it needs a response, and then all their requests
are sent at once. Only this module keeps the member's session alive.
"""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from ringlog.client.admin.dead_letter_topic import (
    OffsetBounds,
    PartitionErrors,
)
from ringlog.client.admin.redrive_member import (
    HEARTBEAT_INTERVAL_MS,
    PartitionCheckpoint,
)
from ringlog.client.admin.redrive_partition import PartitionRedrive, RunState
from ringlog.client.errors import (
    OutcomeUnknown,
    RinglogError,
)
from ringlog.client.network.engine import RequestSpec
from ringlog.client.network.operations import SendRequests, Steps
from ringlog.client.network.requests import Response

MAX_RUNNING = 16
MAX_RUNNING_COMPACTED = 4
"""Each partition of a compacted topic keeps all its keys in memory."""


class Redrive:
    """One redrive run over one dead-letter topic."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._in_doubt: set[int] = set()
        """The partitions that have ended with a batch in doubt."""
        self._ready: dict[PartitionRedrive, list[Response] | None] = {}
        """The partitions that can go on, with their responses, or with None at their start."""
        self._asking: dict[PartitionRedrive, Sequence[RequestSpec]] = {}

    @property
    def is_in_doubt(self) -> bool:
        """Whether a batch may have been stored without being acked."""
        running = [*self._ready, *self._asking]
        return bool(self._in_doubt) or any(one.is_in_doubt for one in running)

    def run(
        self,
        ends: OffsetBounds,
        checkpoints: Sequence[PartitionCheckpoint],
        unavailable: PartitionErrors,
    ) -> Steps[None]:
        """Redrive each partition. `unavailable` holds the source partitions not to send to."""
        state = self._state
        state.checkpoints = checkpoints
        limit = MAX_RUNNING_COMPACTED if state.options.is_compacted else MAX_RUNNING
        waiting = deque(ends)
        try:
            while waiting or self._ready:
                while waiting and len(self._ready) < limit:
                    number = waiting.popleft()
                    offsets = range(*ends[number])
                    partition = PartitionRedrive(state, number, offsets, unavailable.get(number))
                    self._ready[partition] = None
                yield from self._advance_all()
                if (error := (yield from self._exchange())) is not None:
                    for number in [*(one.number for one in self._ready), *waiting]:
                        state.totals.fail(number, error)
                    return
        except GeneratorExit:
            raise
        except BaseException:
            yield from self._finish_batches()
            raise

    def _advance_all(self) -> Steps[None]:
        member = self._state.member
        for partition, responses in list(self._ready.items()):
            steps = partition.steps
            try:
                action = next(steps) if responses is None else steps.send(responses)
                self._asking[partition] = action.requests
            except StopIteration:
                pass
            finally:
                if partition.is_in_doubt and partition not in self._asking:
                    self._in_doubt.add(partition.number)
                del self._ready[partition]
            if member is not None:
                yield from member.wait(0)  # heartbeat if due, because callbacks may be slow

    def _exchange(self, *, is_repeated: bool = False) -> Steps[RinglogError | None]:
        """Send the round's requests. Return the error if the member has lost its group."""
        state = self._state
        began_ms = state.clock()
        requests = [one for asked in self._asking.values() for one in asked]
        responses: list[Response] = []
        if requests:
            responses = yield SendRequests(requests, state.timeout_ms)
        elif self._asking and state.member is not None:
            yield from state.member.wait(state.due_ms)
        answers = (replace(one, lost=True) if is_repeated else one for one in responses)
        # A partition that has waited goes first, so that they take turns under a rate.
        for partition in sorted(self._asking, key=lambda one: bool(self._asking[one])):
            self._ready[partition] = [next(answers) for _ in self._asking.pop(partition)]
        was_slow = bool(requests) and state.clock() - began_ms >= HEARTBEAT_INTERVAL_MS
        if was_slow and state.member is not None:
            # One partition without a leader can hold up a round until the session has expired.
            try:
                state.checkpoints = (yield from state.member.rejoin()) or state.checkpoints
            except RinglogError as error:
                return error
        return None

    def _finish_batches(self) -> Steps[None]:
        """After an interruption, find out what has become of the batches in doubt, and ack them."""
        self._state.is_ending = True
        self._ready = {one: got for one, got in self._ready.items() if one.is_in_doubt}
        self._asking = {one: asked for one, asked in self._asking.items() if one.is_in_doubt}
        numbers = [one.number for one in [*self._ready, *self._asking]]
        # If this fails too, the batches stay in doubt, and the first error says more.
        with suppress(RinglogError):
            # The requests may have arrived already. The broker deduplicates them.
            error = yield from self._exchange(is_repeated=True)
            while self._ready and error is None:
                yield from self._advance_all()
                error = yield from self._exchange()
        for number in numbers:
            if isinstance(error := self._state.totals.errors.get(number), OutcomeUnknown):
                raise error
