"""Decide for all the children of `--processes` together whether nothing in a job has succeeded.

One child cannot tell, because it may get only the bad records. So each child that reaches the end
writes a line to a pipe, with its numbers of finished and of failed records.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.consumer.handlers.job import MIN_DEAD_LETTERS
from ringlog.client.errors import TooManyDeadLetters
from ringlog.storage.shell import shell_command

PIPE_VARIABLE = "_RINGLOG_OUTCOME_FD"


@contextmanager
def reporting_outcome(consumer: Consumer | AsyncConsumer, pipe: int | None) -> Iterator[None]:
    """Wrap a child's run. Without a pipe, the process is the whole job."""
    if pipe is None:
        yield
        return
    try:
        yield
    except TooManyDeadLetters as error:
        if error.dead_letters >= MIN_DEAD_LETTERS:
            raise
        os.write(pipe, b"0 %d\n" % error.dead_letters)
    else:
        totals = consumer.metrics()
        os.write(pipe, b"%d 0\n" % (totals.records_acked + totals.records_rejected))


class JobOutcome:
    """The parent's end of the pipe."""

    def __init__(self, group_id: str) -> None:
        self._group_id = group_id
        self._reader, self.writer = os.pipe()
        os.set_blocking(self._reader, False)  # a child's own children may keep the pipe open

    def check(self) -> None:
        """Once all children have ended, raise TooManyDeadLetters if they have only failed."""
        with open(self._reader, "rb", closefd=False) as pipe:
            counts = list(map(int, (pipe.read() or b"").split()))
        finished, failed = sum(counts[::2]), sum(counts[1::2])
        if failed and not finished:
            command = shell_command("ringlog group describe", self._group_id)
            raise TooManyDeadLetters(
                f"{failed} of {failed} records failed and became dead letters",
                hint=f"`{command}` shows where they are; fix the cause, and redrive them",
                dead_letters=failed,
            )

    def close(self) -> None:
        """Close the pipe."""
        os.close(self._reader)
        os.close(self.writer)
