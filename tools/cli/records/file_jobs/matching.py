"""Decide which position each file continues, and which files are new, copies or rewritten.

A file continues a position if it begins with that position's rows, and a second sign says that it
is the same file. A position stays under its first key however often the file is renamed, so a run
that is killed never leaves one half moved.
"""

import dataclasses
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import count
from pathlib import Path

from ringlog.client.jobs.positions import Position, file_state
from ringlog.tools.cli.records.file_jobs import names
from ringlog.tools.cli.records.file_jobs.contents import UNREADABLE, Contents
from ringlog.tools.cli.records.file_jobs.signs import Sign, Signs, has_copied_time
from ringlog.tools.cli.records.file_jobs.snapshots import Snapshot
from ringlog.tools.cli.records.folders import uncompressed

_HOUR_NS = 3600 * 10**9


@dataclasses.dataclass(slots=True)
class Task:
    """What a run does with one file."""

    file: Snapshot
    part: str = ""
    """The key of its position."""
    start: Position = dataclasses.field(default_factory=Position)
    needs_reading: bool = True
    is_rotated: bool = False
    is_rewritten: bool = False
    original: "Task | None" = None
    """The file that this one is a copy of. `start` is then after the rows that they share."""


class Matching:
    """The tasks for one listing of the files, in the order of sending."""

    def __init__(
        self,
        files: list[Snapshot],
        positions: Mapping[str, Position],
        contents: Contents,
        *,
        options: int,
        reuses_names: bool,
    ) -> None:
        """`options` is a checksum of how files are read. Raises RinglogError or OSError."""
        self.notes: list[str] = []
        self.replaced: list[str] = []
        """The parts whose files are gone, and whose names other files have taken."""
        self.edited: list[Task] = []
        """The rewritten files that have been rotated too. Their positions must follow them."""
        self._positions = positions
        self._contents = contents
        self._options = options
        self._reuses_names = reuses_names
        self._states = {part: file_state(part, one) for part, one in positions.items()}
        self._unmatched = dict(self._states)
        self._present = {file.name for file in files}
        by_name = {file.name: file for file in self._without_links(files)}
        known = {*by_name, *positions, *(state.name for state in self._states.values())}
        self._logs = names.logs_of(list(by_name), known)
        times = {name: file.status.st_mtime_ns for name, file in by_name.items()}
        self._tasks = {name: Task(by_name[name]) for name in names.oldest_first(times, self._logs)}
        changed = self._match_unchanged()
        if changed:
            logs = {
                name: log for name, log in self._logs.items() if self._tasks[name].needs_reading
            }
            signs = Signs(dict(self._unmatched), self._present, logs)
            self._match_changed(changed, signs, rotated=set(logs.values()))
            self._find_copies(changed)
            self._find_edited_logs(changed, signs)
        self._judge_taken_names(changed)
        self._add_parts(changed)
        for task in changed:
            task.is_rotated = self._is_rotated(task)

    def tasks(self) -> list[Task]:
        """Return the tasks. A file goes before the one that has taken its name."""
        moved = {}
        for name, task in self._tasks.items():
            if task.part in self._states and name not in self._logs:
                moved[self._states[task.part].name] = task
        ordered = {}
        for name, task in self._tasks.items():
            for one in (moved.get(name, task), task):
                ordered[one.file.name] = one
        return list(ordered.values())

    def _without_links(self, files: list[Snapshot]) -> list[Snapshot]:
        """Keep one name of each file, unless its folders give the rows different fields."""
        by_inode = defaultdict(list)
        for file in files:
            by_inode[file.status.st_dev, file.status.st_ino].append(file)
        links = set()
        for (_, inode), group in by_inode.items():
            if inode and len(group) > 1:
                first, *others = sorted(group, key=_preferred_name)
                for file in others:
                    if names.fields_of(file.name) in ([], names.fields_of(first.name)):
                        self.notes.append(f"{file.file.path} is the same file as {first.file.path}")
                        links.add(file)
        return [file for file in files if file not in links]

    def _match_unchanged(self) -> list[Task]:
        """Match the files that need not be opened, and return the others."""
        for part, state in self._states.items():
            task = self._tasks.get(state.name)
            if task and not task.part and self._positions[part].stamp == task.file.stamp:
                self._assign(task, part, is_whole=True)
        return [task for task in self._tasks.values() if task.needs_reading]

    def _match_changed(self, changed: list[Task], signs: Signs, rotated: set[str]) -> None:
        """Match the longest positions first, since many logs begin with the same few lines."""
        candidates = [
            (-self._positions[part].rows, sign, _is_compressed(task), order, part)
            for order, task in enumerate(changed)
            for part, sign in signs.of(task.file).items()
        ]
        for _, sign, _, order, part in sorted(candidates):
            task = changed[order]
            if not task.part and part in self._unmatched:
                self._try(task, part, sign, was_rotated=task.file.name in rotated)

    def _try(self, task: Task, part: str, sign: Sign, *, was_rotated: bool) -> None:
        file = task.file
        stored = self._positions[part]
        state = self._states[part]
        has_name = state.name == file.name
        has_size = stored.stamp.startswith(f"{file.status.st_size}:")
        has_time = state.modified_ns == file.status.st_mtime_ns
        was_read_to_end = stored.is_done or state.is_waiting
        if sign is Sign.INODE and has_size and has_time and not has_name:
            self._assign(task, part, is_whole=True)  # it was only renamed
        elif not stored.rows:
            if sign is Sign.INODE:
                self._assign(task, part)
        elif self._reuses_names and has_name and was_read_to_end and not has_time:
            is_in_place = state.inode == file.status.st_ino and state.born_ns in {0, file.born_ns}
            if is_in_place and not has_size and self._begins_with(task, part):
                self._assign(task, part)
        elif sign is Sign.INODE and has_name and not was_rotated and self._has_head(task, part):
            # Nothing else can be this file, so its rows are compared only once, as it is sent.
            self._assign(task, part)
        elif self._begins_with(task, part):
            self._assign(task, part, is_whole=has_size and has_name)

    def _has_head(self, task: Task, part: str) -> bool:
        head = self._states[part].head
        is_sent = self._positions[part].records > 0 and not self._reuses_names
        return is_sent and head is not None and head == self._contents.head(task.file)

    def _begins_with(self, task: Task, part: str) -> bool:
        heads = {self._states[part].head, self._contents.head(task.file)}
        if len(heads) > 1 and None not in heads:
            return False
        try:
            return self._contents.begins_with(task.file, self._positions[part])
        except UNREADABLE:
            if self._uncompressed_twin(task) is None:
                raise
            return False

    def _assign(self, task: Task, part: str, *, is_whole: bool = False) -> None:
        state = self._unmatched.pop(part)
        task.part = part
        # Reading a file again repeats no record if none of its rows was stored.
        if self._has_records(part) or state.options == self._options:
            task.start = self._positions[part]
            task.needs_reading = not is_whole

    def _has_records(self, part: str) -> bool:
        return bool(self._positions[part].records or self._states[part].copied)

    def _uncompressed_twin(self, task: Task) -> Task | None:
        return self._tasks.get(uncompressed(task.file.name)) if _is_compressed(task) else None

    def _find_copies(self, changed: list[Task]) -> None:
        """Find the files whose rows are sent from another file that is still there."""
        known = defaultdict[object, list[Task]](list)
        for name, task in self._tasks.items():
            if task.part and not self._states[task.part].copy_of:
                known[uncompressed(name)].append(task)
                known[self._states[task.part].modified_ns].append(task)
        for task in changed:
            if task.part and not (task.needs_reading and self._states[task.part].copy_of):
                continue
            for original in self._originals(task, known):
                try:
                    shared = self._contents.as_copy(task.file, original.file)
                except UNREADABLE:
                    # It is still being compressed, or else its error is reported when it is sent.
                    shared = task.start if original is self._uncompressed_twin(task) else None
                if shared is not None:
                    task.original = original
                    task.start = shared
                    break

    def _originals(self, task: Task, known: Mapping[object, list[Task]]) -> Iterator[Task]:
        file = task.file
        modified_ns = file.status.st_mtime_ns
        if twin := self._uncompressed_twin(task):
            yield twin
        yield from known.get(uncompressed(file.name), ())
        log = self._tasks.get(self._logs.get(file.name, ""))
        if log and Path(log.file.name).name in file.name:
            # A rotated log is older than the file that has its name now, and a copy is not.
            is_younger = log.file.born_ns <= min(modified_ns, file.born_ns)
            if is_younger and not self._was_refilled(log.file, file):
                yield log
        if has_copied_time(file):
            for other in known.get(modified_ns, ()):
                if names.fields_of(file.name) == names.fields_of(other.file.name):
                    yield other

    def _was_refilled(self, log: Snapshot, copy: Snapshot) -> bool:
        """Return True if a log was written to after it was copied, and yet has no more rows.

        It was truncated then, and any equal rows are new ones.
        """
        if log.status.st_mtime_ns <= copy.status.st_ctime_ns:
            return False
        try:
            shared = self._contents.as_copy(log, copy)
            return shared is not None and shared.rows > 0
        except UNREADABLE:
            return False  # it is reported when the file is sent

    def _find_edited_logs(self, changed: list[Task], signs: Signs) -> None:
        """Find the rotated logs that have the first row of a position, but not all its rows.

        They would pass for new ones. A first row that other files have too proves nothing.
        """
        new = [task for task in changed if not (task.part or task.original)]
        stored_heads = Counter(state.head for state in self._states.values())
        new_heads = Counter(self._contents.head(task.file) for task in new)
        for task in new:
            name = task.file.name
            head = self._contents.head(task.file)
            if name not in self._logs or stored_heads[head] != 1 or new_heads[head] != 1:
                continue
            for part, sign in signs.of(task.file).items():
                state = self._unmatched.get(part)
                if state is None or state.is_replaced or state.name not in self._present:
                    continue
                # Each rotation gives a name such as `app.log.1` to another file.
                is_reused = sign is Sign.NAME and names.counter(name, self._logs[name]) is not None
                if not is_reused and self._has_head(task, part):
                    self._assign(task, part)
                    task.is_rewritten = True
                    self.edited.append(task)

    def _arrivals(self, changed: list[Task]) -> defaultdict[str, set[str]]:
        """Return the names of the new and renamed files of each log."""
        arrivals = defaultdict(set)
        for task in changed:
            name = task.file.name
            if not task.part or self._states[task.part].name != name:
                arrivals[self._logs.get(name, name)].add(name)
        return arrivals

    def _judge_taken_names(self, changed: list[Task]) -> None:
        """Decide on each position that no file continues, although a file has its name."""
        arrivals = self._arrivals(changed)
        for part, state in list(self._unmatched.items()):
            if state.is_replaced or (holder := self._tasks.get(state.name)) is None:
                continue
            base = self._logs.get(state.name, state.name)
            arrived = arrivals[base]
            if state.options == self._options:
                arrived = {name for name in arrived if names.shows_rotation(name, base)}
                arrived.add(state.name)
            if holder.part or holder.original:
                self.replaced.append(part)
            elif not self._has_records(part):
                holder.part = part
            elif self._is_new(holder, part, was_rotated=len(arrived) > 1):
                self.replaced.append(part)
                self.notes.append(f"{holder.file.file.path} is new; the earlier file is gone")
            else:
                # Any new file of this log may hold the stored rows, in a form that does not match.
                for task in (self._tasks[name] for name in arrived):
                    if not task.part:
                        task.part = part
                        task.is_rewritten = True

    def _add_parts(self, changed: list[Task]) -> None:
        taken = set(self._positions)
        for task in changed:
            if not task.part:
                name = task.file.name
                keys = (f"{name}#{number}" if number > 1 else name for number in count(1))
                task.part = next(key for key in keys if key not in taken)
                taken.add(task.part)

    def _is_new(self, task: Task, part: str, *, was_rotated: bool) -> bool:
        """Decide on a file that has the name of a position, but not its rows."""
        state = self._states[part]
        has_other_options = state.options not in (None, self._options)
        if self._reuses_names:
            return not (has_other_options and state.modified_ns == task.file.status.st_mtime_ns)
        if has_other_options or (task.file.name not in self._logs and self._has_head(task, part)):
            return False
        return was_rotated or any(one.copy_of == part for one in self._states.values())

    def _is_rotated(self, task: Task) -> bool:
        """Return True if the file's writer has gone on to another file."""
        name = task.file.name
        earlier = self._states[task.part].name if task.part in self._states else name
        if earlier != name and (name in self._logs or earlier in self._tasks):
            return True
        log = self._tasks.get(self._logs.get(name, ""))
        if log is None:
            return False
        modified_ns = task.file.status.st_mtime_ns
        if Path(log.file.name).name in name or log.file.born_ns >= modified_ns:
            return log.file.status.st_mtime_ns >= modified_ns
        # A file such as `app-2.log` may have a writer of its own.
        return log.file.status.st_mtime_ns >= modified_ns + _HOUR_NS


def _is_compressed(task: Task) -> bool:
    return uncompressed(task.file.name) != task.file.name


def _preferred_name(file: Snapshot) -> tuple[bool, bool]:
    return not names.fields_of(file.name), Path(file.file.path).is_symlink()
