"""Create a benchmark's working directory and check that its disk has enough free space.

A run is rejected in advance only if its record values alone would not fit next to the broker's disk
reserve. If the disk fills up anyway, the run fails at once (see `watch`). Otherwise producers would
retry for minutes and then report errors about a broker that the user never started.
"""

import shutil
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ringlog.broker.config.broker import BrokerConfig
from ringlog.client.errors import RinglogError
from ringlog.tools.bench.watch import GRACE_S, watching
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.signals import temporary_directory

RESERVED_BYTES = BrokerConfig().disk_reserve_bytes + (4 << 20)
"""Free bytes below which the disk counts as full.

A broker rejects a batch that would reach into its reserve, so free space stays slightly above it.
"""

CHECK_INTERVAL_S = GRACE_S / 2
"""Seconds between free-space checks. Shorter than `GRACE_S`, so a check explains a write error."""

_HINT = "choose another directory with --data-dir, or a smaller run (see --help)"


def check_free_space(parent: Path | None, data_bytes: int) -> None:
    """Raise RinglogError unless `data_bytes` fit on the disk next to the broker's reserve."""
    directory = parent or Path(tempfile.gettempdir())
    free_bytes = shutil.disk_usage(directory).free
    if free_bytes < data_bytes + RESERVED_BYTES:
        raise RinglogError(
            f"{directory} has {_size(free_bytes)} free, and the run needs at least "
            f"{_size(data_bytes + RESERVED_BYTES)}, including the broker's reserve of "
            f"{_size(RESERVED_BYTES)}",
            hint=_HINT,
        )


@contextmanager
def working_directory(parent: Path | None, data_bytes: int = 0) -> Iterator[Path]:
    """Yield a temporary directory for a run that writes at least `data_bytes` in total.

    Raises:
        RinglogError: The disk has too little free space. Nothing was written.
        ProcessFailed: The disk filled up during the run.
    """
    check_free_space(parent, data_bytes)
    with temporary_directory(parent) as directory:

        def until_full(block_done: threading.Event) -> ProcessFailed | None:
            while not block_done.wait(CHECK_INTERVAL_S):
                if (free_bytes := shutil.disk_usage(directory.parent).free) < RESERVED_BYTES:
                    return ProcessFailed(
                        f"the disk of {directory.parent} has filled up during the run: "
                        f"{_size(free_bytes)} are free, and the broker reserves "
                        f"{_size(RESERVED_BYTES)}",
                        hint=_HINT,
                    )
            return None

        with watching("the disk", until_full):
            yield directory


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.0f} MB"
