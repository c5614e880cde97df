"""The folder of a benchmark, and whether its disk has room.

Owns the refusal before a run, the look at the disk during it, and what is told of both. Must not
know what is written.

Invariants:
    BR1 A run is refused only if its values alone do not fit beside what a broker leaves free.
    BR2 A disk that fills anyway fails the run as a process that ends does (`watch`): producers
        would try again for minutes, and then speak of a broker that the user never started.
"""

import shutil
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ringlog.broker.config.broker import BrokerConfig
from ringlog.client.errors import RinglogError
from ringlog.tools.bench.watch import SOON_S, watching
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.signals import temporary_folder

KEPT_BYTES = BrokerConfig().disk_reserve_bytes + (4 << 20)
"""A broker refuses the batch that would touch its reserve, so a full disk stays a little above."""

LOOK_S = SOON_S / 2
"""An error that comes of a full disk is held back for `SOON_S`: there is a look in that time."""

_HINT = "name another folder (--data-dir), or ask for a smaller run (--help has the sizes)"


def check_room(parent: Path | None, data_bytes: int) -> None:
    """Raise RinglogError unless so much fits beside what a broker leaves free."""
    place = parent or Path(tempfile.gettempdir())
    free_bytes = shutil.disk_usage(place).free
    if free_bytes < data_bytes + KEPT_BYTES:
        raise RinglogError(
            f"{place} has {_size(free_bytes)} free, and the run needs at least "
            f"{_size(data_bytes + KEPT_BYTES)}, of which a broker leaves {_size(KEPT_BYTES)} free",
            hint=_HINT,
        )


@contextmanager
def folder_with_room(parent: Path | None, data_bytes: int = 0) -> Iterator[Path]:
    """A temporary folder for a run that writes at least `data_bytes`, all sides together.

    Raises RinglogError: there is no room, nothing was written. ProcessFailed: the disk has filled.
    """
    check_room(parent, data_bytes)
    with temporary_folder(parent) as place:

        def until_full(left: threading.Event) -> ProcessFailed | None:
            while not left.wait(LOOK_S):
                if (free_bytes := shutil.disk_usage(place.parent).free) < KEPT_BYTES:
                    return ProcessFailed(
                        f"the disk of {place.parent} has filled during the run: "
                        f"{_size(free_bytes)} were free, and a broker leaves {_size(KEPT_BYTES)}",
                        hint=_HINT,
                    )
            return None

        with watching("the disk", until_full):
            yield place


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.0f} MB"
