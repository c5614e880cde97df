"""The error for a child process that failed.

This module uses only the standard library, because `tools/zookeeper` imports it without installing
ringlog's dependencies.
"""


class ProcessFailed(Exception):
    """A child process failed. The error message includes the last lines of its log."""

    def __init__(self, cause: str, *, hint: str, log: str = "") -> None:
        """Store what happened, the suggested next step, and the last log lines (if any)."""
        super().__init__(f"{cause}; last log lines:\n{log}" if log else cause)
        self.cause = cause
        self.hint = hint
        self.log = log
