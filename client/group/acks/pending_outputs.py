"""What a consumer asks of the queue in `client.outputs`, which is a higher package."""

from typing import Any, Protocol

from ringlog.client.group.acks.in_flight_blocks import Block
from ringlog.client.group.redelivery.take_backs import Place
from ringlog.client.health import Health

UNSTORED_HINT = "the member keeps trying; see ringlog doctor"

Row = tuple[Any, ...]
"""The arguments of a producer's `send`."""
Call = tuple[Block, int, tuple[Row, ...], tuple[Place, ...]]
"""The record's block and offset, the outputs, and the other records of a batch that they are for.

It is a plain tuple, because there is one for each record.
"""


class PendingOutputs(Protocol):
    """The calls of one run whose outputs are not stored yet."""

    error: BaseException | None
    """What has ended the writer, and so ends the run."""
    is_refused: bool
    """Whether an output has been refused since the last commit."""

    @property
    def is_full(self) -> bool:
        """Whether the workers must wait."""

    @property
    def is_empty(self) -> bool:
        """Whether every call has been committed or dropped."""

    def stop_deadlines(self, now_ms: int) -> None:
        """Keep a call's time limit from failing its record while the output waits for a broker."""

    def report_success(self, now_ms: int) -> None:
        """Tell the failure policy of the calls that have succeeded."""

    def health(self, now_ms: int) -> Health | None:
        """Report a long wait for a commit."""
