"""Admin operations that list and abort transactions."""

from typing import Self

import msgspec

from ringlog.client.admin.calls import Calls
from ringlog.client.errors import UnknownTopic, UnknownTransaction
from ringlog.client.network.operations import SendRequests, Steps
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol import transactions as wire
from ringlog.client.protocol.groups import GROUP_PARTITIONS, GROUPS_TOPIC, coordinator_partition
from ringlog.client.runtime.config import check_number, check_text


class TransactionInfo(msgspec.Struct, frozen=True):
    """A transactional id and its latest transaction."""

    transactional_id: str
    """The id that the producer has chosen."""
    state: str
    """`open`, `committing` or `aborting` while it can hold up readers. Otherwise `committed`,
    `aborted`, or `empty` if the producer has not begun a transaction.
    """
    age_ms: int
    """The time since an unfinished transaction began, or 0."""
    timeout_ms: int
    """The age at which an open transaction is aborted."""
    partitions: tuple[tuple[str, int], ...]
    """The topic and number of each partition in an unfinished transaction."""
    groups: tuple[str, ...]
    """The groups in which an unfinished transaction acks records or commits offsets."""
    producer_id: int
    """The producer id, as `ringlog log dump` shows it."""
    producer_epoch: int
    """The producer's current epoch."""
    began_ms: int = -1
    """The Unix time in milliseconds at which an unfinished transaction began, or -1."""

    @classmethod
    def of(cls, row: wire.TransactionDescription) -> Self:
        """Convert from the wire message."""
        return cls(
            *(row.transactional_id, row.state, row.age_ms, row.timeout_ms),
            *(tuple(row.partitions), tuple(row.groups), row.producer_id, row.producer_epoch),
            row.began_ms,
        )


class TransactionCalls(Calls):
    """The transaction operations of `AdminCalls`."""

    def list_transactions(self, *, include_finished: bool = False) -> Steps[list[TransactionInfo]]:
        """Implement `Admin.list_transactions`."""
        try:
            yield from self._require_topic(GROUPS_TOPIC)
        except UnknownTopic:
            return []  # the first group or transactional producer creates it
        requests = [
            wire.ListTransactionsRequest(number, only_unfinished=not include_finished)
            for number in range(GROUP_PARTITIONS)
        ]
        responses = yield SendRequests(
            [(AtLeader(GROUPS_TOPIC, one.partition), one) for one in requests], self._timeout_ms
        )
        found = (one.expect(wire.ListTransactionsResponse).transactions for one in responses)
        rows = [TransactionInfo.of(row) for some in found for row in some]
        return sorted(rows, key=lambda row: (-row.age_ms, row.transactional_id))

    def abort_transaction(
        self, transactional_id: str, *, began_ms: int | None = None
    ) -> Steps[bool]:
        """Implement `Admin.abort_transaction`."""
        name = check_text("transactional_id", transactional_id)
        if began_ms is not None:
            began_ms = check_number("began_ms", began_ms, -1, 2**63 - 1)
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(name))
        response = yield from self._ask(route, wire.AbortTransactionRequest(name, began_ms))
        if isinstance(response.error, UnknownTopic | UnknownTransaction):
            raise UnknownTransaction(
                f"transactional id {name!r} is unknown",
                hint="list the ids with ringlog transaction list --all",
            )
        return response.expect(wire.AbortTransactionResponse).was_open
