"""What a run does with each file, and in which order. This module does no I/O."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import NamedTuple

from ringlog.client.errors import RinglogError, some_of
from ringlog.client.jobs.positions import Position
from ringlog.services.files.folders import CsvHeader
from ringlog.services.files.jobs.snapshots import Snapshot


class Rules(NamedTuple):
    """What the command says about its files."""

    files_are: str
    reuses_names: bool
    options: int
    """A checksum of how files are read."""
    min_age_s: float = 0
    """How long a delivery must be unchanged before it is sent."""

    @property
    def replaces(self) -> bool:
        """Whether an unrelated file may take the name of an earlier one."""
        return self.reuses_names or self.files_are == "deliveries"


@dataclasses.dataclass(eq=False, slots=True)
class Task:
    """What a run does with one file."""

    file: Snapshot
    part: str = ""
    """The key of its position."""
    start: Position = dataclasses.field(default_factory=Position)
    header: CsvHeader | None = None
    needs_reading: bool = True
    is_rotated: bool = False
    is_rewritten: bool = False
    has_cut_row: bool = False
    """Whether it counts as rewritten because the last stored row has grown."""
    is_guessed: bool = False
    """Whether a continued delivery could be a new one that repeats the rows before `start`."""
    damage: RinglogError | None = None
    original: Task | None = None
    """The file that this one is a copy of. `start` is then after the rows that they share."""


@dataclasses.dataclass(slots=True)
class Plan:
    """The tasks for one listing of the files, in the order of the command."""

    tasks: list[Task] = dataclasses.field(default_factory=list)
    logs: Mapping[str, list[Task]] = dataclasses.field(default_factory=dict)
    """The files of each log, the oldest first."""
    notes: list[str] = dataclasses.field(default_factory=list)
    warnings: list[str] = dataclasses.field(default_factory=list)
    replaced: list[str] = dataclasses.field(default_factory=list)
    """The parts whose files are gone, and whose names other files have taken."""
    edited: list[Task] = dataclasses.field(default_factory=list)
    """The rewritten files that have been rotated too. Their positions must follow them."""

    def to_send(self, report: Callable[[str], object]) -> list[Task]:
        """Return the tasks in the order of sending. A log's files only swap their places."""
        tasks = [one for one in self.tasks if not (one.original or one.is_rewritten or one.damage)]
        places = {task: place for place, task in enumerate(tasks) if task.needs_reading}
        for base, log in self.logs.items():
            by_age = [task for task in log if task in places and task.file.status.st_size]
            by_age.sort(key=lambda task: task.file.name == base)
            given = sorted(by_age, key=places.__getitem__)
            if given != by_age:
                report(f"{paths_of(by_age)} are sent in this order, as the files of one log")
                for old, new in zip(given, by_age, strict=True):
                    tasks[places[old]] = new
        # Renames are stored first, so that a kill leaves no two positions with the same name.
        return sorted(tasks, key=lambda task: task.needs_reading)


def paths_of(tasks: list[Task]) -> str:
    """Name the first few files."""
    return some_of([task.file.file.path for task in tasks])
