"""Why a transaction was aborted. A producer imports this without the rest of the consumer."""

import enum
from typing import NamedTuple

from ringlog.client.errors import RinglogError


class Fault(enum.Enum):
    """What the cause of an abort says about the transaction's records."""

    NONE = enum.auto()
    """An outage, a rebalance, an operator or another producer."""
    INTERRUPTED = enum.auto()
    """Ctrl-C or a cancellation. Like NONE, but `run` has its own rules for it."""
    SLOW = enum.auto()
    """The block took too long. A record is blamed only if that happens to it twice."""
    RECORD = enum.auto()
    """The block raised an exception, or the broker refused a send."""


class Abort(NamedTuple):
    """Why a transaction did not commit, or is not known to have."""

    reason: str
    fault: Fault = Fault.NONE
    is_in_doubt: bool = False
    """Whether the group may have finished the records or given them to another member."""
    has_acks: bool = False
    fatal: RinglogError | None = None
    """The error that every later transaction of the producer would get too."""
