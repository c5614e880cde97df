"""The part of one `__groups` partition's groups in transactions. See `groups.state.holds`."""

from collections.abc import Callable
from contextlib import suppress

from ringlog.broker.groups.coordinator import GroupCoordinator
from ringlog.broker.transactions.calls import Calls, spawn
from ringlog.broker.transactions.participants import OVERDUE_MS, Joins
from ringlog.client.errors import BrokerError, UnknownMember
from ringlog.client.protocol.transactions import (
    COMMITTING,
    OPEN,
    CheckTransactionRequest,
    HoldAcksRequest,
    JoinTransactionRequest,
    Participant,
    WriteMarkerRequest,
)

MAX_SENDERS = 10_000
"""For how many Kafka producers the newest connection is remembered."""


class GroupHolds:
    """Begins and ends the holds of one group coordinator, for one leadership term."""

    def __init__(self, coordinator: GroupCoordinator, calls: Calls, joins: Joins) -> None:
        self._coordinator = coordinator
        self._context = coordinator.context
        self._calls = calls
        self._joins = joins
        self._watched: set[str] = set()
        self._senders: dict[int, int] = {}
        """Connection serials by producer id, the least recently used first."""
        for group_id in self._context.groups.unpacked():
            if self._transactions_in(group_id):
                self.watch(group_id)

    async def join(
        self, group_id: str, producer_id: int, epoch: int, user: str
    ) -> tuple[int, Callable[[], bool]]:
        """Join a producer's transaction, and return its number. See `Joins.join`."""
        request = JoinTransactionRequest(producer_id, epoch, user, [Participant(group_id)])
        status, is_valid = await self._joins.join(request)
        return status.number, is_valid

    def accept_sender(self, producer_id: int, serial: int) -> bool:
        """Note a Kafka producer's connection. Return False if it has sent offsets on a newer one.

        Its request does not name the transaction. One that was delayed, and repeated on a new
        connection, could otherwise put the offsets of an aborted transaction into the next one.
        """
        newest = max(serial, self._senders.pop(producer_id, 0))
        self._senders[producer_id] = newest
        if len(self._senders) > MAX_SENDERS:
            del self._senders[next(iter(self._senders))]
        return serial == newest

    async def hold(self, request: HoldAcksRequest, user: str) -> None:
        """Hold a native member's acks, and return once that has committed."""
        context, group_id = self._context, request.group_id
        number, _ = await self.join(group_id, request.producer_id, request.producer_epoch, user)
        try:
            if (group := context.groups.get(group_id)) is None:
                raise UnknownMember(f"group {group_id!r} does not exist", hint="join again")
            context.check_writable(group_id, group)
            if not context.is_dropped:  # otherwise the wait below fails
                self._coordinator.handlers_of(group_id).acks.hold(request, number)
                self.watch(group_id)
        finally:
            await self._calls.until(context.log.confirm)

    async def write_marker(self, request: WriteMarkerRequest) -> None:
        """Return once the transaction has ended in the group for good."""
        self._joins.on_marker(request.producer_id)
        group_id = request.participant.name
        self._end(group_id, request.producer_id, request.number, commits=request.commit)
        await self._calls.until(self._context.log.confirm)

    def _end(self, group_id: str, producer_id: int, number: int, *, commits: bool) -> None:
        if (producer_id, number) in self._transactions_in(group_id):
            acks = self._coordinator.handlers_of(group_id).acks
            acks.end_holds(producer_id, number, commits=commits)

    def _transactions_in(self, group_id: str) -> set[tuple[int, int]]:
        """Return the producer id and the number of each transaction that has a hold."""
        group = None if self._context.is_dropped else self._context.groups.get(group_id)
        ledgers = group.held.values() if group else ()
        return {(one.producer_id, one.number) for each in ledgers for one in each.holds.values()}

    def watch(self, group_id: str) -> None:
        """Ask about a group's overdue holds, for as long as it has any."""
        if group_id not in self._watched:
            self._watched.add(group_id)
            spawn(self._watch(group_id))

    async def _watch(self, group_id: str) -> None:
        while True:
            before = self._transactions_in(group_id)
            await self._calls.sleep(OVERDUE_MS)
            if not (now := self._transactions_in(group_id)):
                break
            for producer_id, number in sorted(before & now):
                with suppress(BrokerError):
                    request = CheckTransactionRequest(producer_id, Participant(group_id))
                    status = await self._calls.to_coordinator(request)
                    state = status.state if status.number == number else None
                    # A commit waits for its marker, which follows those of the partitions.
                    if state not in {OPEN, COMMITTING}:
                        self._end(group_id, producer_id, number, commits=False)
        self._watched.discard(group_id)
