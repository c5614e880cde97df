"""`ringlog` as a person runs it: commands and brokers in processes of their own."""

import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Self

from ringlog.broker.config.sources import PREFIX
from ringlog.tools.launch.broker_process import PROGRAM, BrokerProcess

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 60

Result = subprocess.CompletedProcess[bytes]


def command(*arguments: str | Path) -> list[str]:
    """The words that run `ringlog` with `arguments`."""
    return [*PROGRAM, *map(str, arguments)]


def environment(**variables: str) -> dict[str, str]:
    """This process's environment without any of ringlog's variables, and with `variables`.

    Nor does it say that output is not to be buffered, as that of some test runners does.
    """
    kept = {
        name: value
        for name, value in os.environ.items()
        if name != "PYTHONUNBUFFERED" and not name.startswith(PREFIX)
    }
    return {**kept, **variables}


def ringlog(
    *arguments: str | Path, stdin: bytes = b"", shell: Mapping[str, str] | None = None
) -> Result:
    """Run a command to its end."""
    return subprocess.run(
        command(*arguments),
        input=stdin,
        capture_output=True,
        cwd=ROOT,
        env=shell if shell is not None else environment(),
        timeout=PATIENCE_S,
        check=False,
    )


class CliBroker(BrokerProcess):
    """A broker alone, in a `with` or started by hand, and commands against it."""

    def __init__(self, folder: Path, *options: str, **settings: str) -> None:
        """`options` of the command line; `settings` by environment variable."""
        super().__init__(folder, options, settings=settings)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()

    def run(self, *arguments: str | Path, stdin: bytes = b"") -> Result:
        """Run a command against this broker to its end."""
        return ringlog(*arguments, "-b", self.address, stdin=stdin)

    def output_of(self, *arguments: str | Path, stdin: bytes = b"") -> bytes:
        """Standard output of a command that must succeed."""
        result = self.run(*arguments, stdin=stdin)
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout

    def everything_in(self, topic: str, *options: str) -> bytes:
        """What `ringlog consume` writes of a topic."""
        return self.output_of("consume", topic, "--from-beginning", "--until-end", *options)


@contextmanager
def running(
    *arguments: str | Path, stdin: int | None = None, shell: Mapping[str, str] | None = None
) -> Iterator["subprocess.Popen[bytes]"]:
    """A command that is still running; it is killed if the block leaves it so."""
    process = subprocess.Popen(
        command(*arguments),
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        cwd=ROOT,
        env=shell if shell is not None else environment(),
    )
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate()
