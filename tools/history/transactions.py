"""Check a history of transactions for anomalies. Like `checker`, it sees only what clients saw.

    marker      a reader received something that no transaction wrote
    undecided   a record was read before its transaction asked to commit
    aborted     a record of an aborted transaction was read
    missing     a record of a committed transaction is absent
    torn        only some records of a transaction are present, whatever its outcome
    duplicate   one record is stored twice
    twice       two transactions have output for the same input
    unacked     a transaction has output, but its input is not finished
    no-output   an input is finished, but no transaction has output for it
    cycle       transactions have read each other's records
    fenced      a producer committed after another had taken its id

Interleaved transactions are legal, and so is seeing one partition's records before another's.
`checker` reports a last stable offset that goes back, as `stale`.
"""

import graphlib
from collections import Counter
from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass, field

OPEN, COMMITTED, ABORTED, UNKNOWN = "open", "committed", "aborted", "unknown"


@dataclass(eq=False)
class Transaction:
    """One transaction. Its client fills in the fields as it goes."""

    name: str
    outcome: str = OPEN
    """Set to `UNKNOWN` just before a commit is sent, and to the answer if one arrives."""
    was_fenced: bool = False
    """Whether a newer producer had initialized before the commit was first sent."""
    inputs: list[Hashable] = field(default_factory=list)
    """What it acks. An input may be a value that another transaction wrote."""
    outputs: list[bytes] = field(default_factory=list)


class TransactionHistory:
    """The transactions of one run, and the anomalies found in them."""

    def __init__(self) -> None:
        self.transactions: list[Transaction] = []
        self.anomalies: list[str] = []
        self._writers: dict[Hashable, Transaction] = {}
        self._read: dict[Transaction, None] = {}

    def begin(self, producer: str) -> Transaction:
        """Record the start of a transaction."""
        self.transactions.append(Transaction(f"{producer}/{len(self.transactions)}"))
        return self.transactions[-1]

    def write(self, transaction: Transaction, value: bytes, *, may_vanish: bool = False) -> None:
        """Record a unique value before it is sent. `may_vanish` if compaction may remove it."""
        self._writers[value] = transaction
        transaction.outputs += [] if may_vanish else [value]

    def writer_of(self, value: bytes) -> Transaction:
        """Return the transaction that wrote a value."""
        return self._writers[value]

    def read(self, value: bytes) -> None:
        """Record that a reader of committed records received a value."""
        writer = self._writers.get(value)
        if writer is None:
            self.anomalies.append(f"marker: {value[:32]!r} was read, but never written")
        elif writer.outcome == OPEN:
            self.anomalies.append(f"undecided: {value[:32]!r} of {writer.name} was read")
        else:
            self._read[writer] = None

    def check(self, values: Iterable[bytes], finished: Collection[Hashable]) -> list[str]:
        """Return all anomalies, given the final committed values and the finished inputs."""
        present, report = Counter(values), self.anomalies.append
        for value, count in present.items():
            self.read(value)
            if count > 1:
                report(f"duplicate: {value[:32]!r} is stored {count} times")
        done: dict[Hashable, Transaction] = {}
        for one in self.transactions:
            if one not in self._read and one.outcome != COMMITTED:
                continue
            absent = [value for value in one.outputs if value not in present]
            if one.outcome == ABORTED or one.was_fenced:
                report(f"{ABORTED if one.outcome == ABORTED else 'fenced'}: {one.name} took effect")
            elif absent:
                kind = "torn" if one in self._read else "missing"
                report(f"{kind}: {absent[0][:32]!r} of {one.name} is absent")
            for item in one.inputs:
                if done.setdefault(item, one) is not one:
                    report(f"twice: {done[item].name} and {one.name} have output for {item!r}")
                if item not in finished:
                    report(f"unacked: {one.name} has output, but {item!r} is not finished")
        self.anomalies += [f"no-output: {item!r}" for item in finished if item not in done]
        self._check_cycles()
        return self.anomalies

    def _check_cycles(self) -> None:
        graph = {
            one: [self._writers[item] for item in one.inputs if item in self._writers]
            for one in self._read
        }
        try:
            graphlib.TopologicalSorter(graph).prepare()
        except graphlib.CycleError as error:
            self.anomalies.append(f"cycle: {' reads '.join(one.name for one in error.args[1])}")
