"""What the rest of a consumer asks of an `OutputQueue`, which itself depends on the member."""

from typing import Protocol

from ringlog.client.health import Health


class PendingOutputs(Protocol):
    """The calls of one run whose outputs are not stored yet."""

    error: BaseException | None
    """What has ended the writer, and so ends the run."""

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
