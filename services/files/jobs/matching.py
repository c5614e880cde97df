"""Decide which position each file continues, and which files are new, copies or rewritten.

A file continues a position if it begins with that position's rows, and a second sign says that it
is the same file. A position stays under its first key however often the file is renamed, so a run
that is killed never leaves one half moved.

These rules are frozen (see "The rules for matching files are frozen" in docs/internals/decisions).
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path

from ringlog.client.jobs.positions import FileState, Position, file_state
from ringlog.services.files.folders import uncompressed
from ringlog.services.files.formats.archives import DamagedArchive
from ringlog.services.files.jobs import names
from ringlog.services.files.jobs.archived import Deliveries, Delivery
from ringlog.services.files.jobs.contents import UNREADABLE, Contents
from ringlog.services.files.jobs.signs import Sign, Signs, has_copied_time
from ringlog.services.files.jobs.snapshots import Snapshot
from ringlog.services.files.jobs.tasks import Plan, Rules, Task

_HOUR_NS = 3600 * 10**9


def match(
    files: list[Snapshot], positions: Mapping[str, Position], contents: Contents, rules: Rules
) -> Plan:
    """Return what to do with one listing of the files. Raises RinglogError or OSError."""
    matching = _Matching(files, positions, contents, rules)
    changed = matching.match_unchanged()
    if changed:
        signs = matching.match_by_signs(changed)
        if rules.files_are == "deliveries":
            matching.find_archives(changed)
        else:
            matching.match_by_rows(changed)
            matching.group_logs()
            matching.find_copies(changed)
            matching.find_edited_logs(changed, signs)
    matching.judge_taken_names(changed)
    matching.add_parts(changed)
    return matching.plan


class _Matching:
    """The passes of `match`. Each takes the files and positions that the earlier ones have left."""

    def __init__(
        self,
        files: list[Snapshot],
        positions: Mapping[str, Position],
        contents: Contents,
        rules: Rules,
    ) -> None:
        self.plan = Plan()
        self._positions = positions
        self._contents = contents
        self._rules = rules
        self._states = {part: file_state(part, one) for part, one in positions.items()}
        self._unmatched = dict(self._states)
        self._reserved: set[str] = set()
        """The parts that a damaged archive may continue once it is repaired."""
        self._present = {file.name for file in files}
        by_name = {file.name: Task(file) for file in self._without_links(files)}
        self.plan.tasks = list(by_name.values())
        known = {*by_name, *positions, *(state.name for state in self._states.values())}
        self._logs = {} if rules.files_are == "deliveries" else names.logs_of(list(by_name), known)
        times = {name: task.file.status.st_mtime_ns for name, task in by_name.items()}
        self._tasks = {name: by_name[name] for name in names.oldest_first(times, self._logs)}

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
                        self.plan.notes.append(
                            f"{file.file.path} is the same file as {first.file.path}"
                        )
                        links.add(file)
        return [file for file in files if file not in links]

    def match_unchanged(self) -> list[Task]:
        """Match the files that need not be opened, and return the others."""
        for part, state in self._states.items():
            task = self._tasks.get(state.name)
            if task and not task.part and self._positions[part].stamp == task.file.stamp:
                self._assign(task, part, is_whole=True)
        return [task for task in self._tasks.values() if task.needs_reading]

    def match_by_signs(self, changed: list[Task]) -> Signs:
        """Match the longest positions first, since many logs begin with the same few lines."""
        logs = {name: log for name, log in self._logs.items() if self._tasks[name].needs_reading}
        signs = Signs(dict(self._unmatched), self._present, logs)
        rotated = set(logs.values())
        refilled = self._refilled_names(logs)
        candidates = []
        for order, task in enumerate(changed):
            name = task.file.name
            for part, sign in signs.of(task.file).items():
                is_stale = name in refilled and name == self._states[part].name
                is_stale &= task.file.status.st_mtime_ns != self._states[part].modified_ns
                rows = self._positions[part].rows
                candidates.append((-rows, is_stale, sign, _is_compressed(task), order, part))
        for _, _, sign, _, order, part in sorted(candidates):
            task = changed[order]
            if not task.part and part in self._unmatched:
                self._try(task, part, sign, was_rotated=task.file.name in rotated)
        return signs

    def _refilled_names(self, logs: Mapping[str, str]) -> set[str]:
        """Return the files of the logs that were truncated. Their positions have moved on."""
        bases = set(logs.values()) & set(self._tasks)
        for name, base in logs.items():
            if base in bases and not self._was_truncated(self._tasks[base], self._tasks[name].file):
                bases.remove(base)
        return bases | {name for name, base in logs.items() if base in bases}

    def _try(self, task: Task, part: str, sign: Sign, *, was_rotated: bool) -> None:
        """Give a position to a file if it continues it. The first case that applies decides.

        Case                                   The file continues the position
        -------------------------------------  ----------------------------------------------
        It was only renamed                    always, and is not read
        No row is stored                       if it has the inode, and is no delivery
        Deliveries                             if it has the rows, and is unmodified or unfinished
        Reused names, finished and modified    if it has the rows, and has grown in place
        It has the inode, name and first row   always; its rows are compared as it is sent
        Any other                              if it has the rows
        """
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
            # An empty delivery may have been an archive that its compressor had just created.
            if sign is Sign.INODE and self._rules.files_are != "deliveries":
                self._assign(task, part)
        elif self._rules.files_are == "deliveries":
            is_same = sign is Sign.INODE or state.name in {file.name, uncompressed(file.name)}
            was_compressed = _is_compressed(task) and not has_name
            is_unmodified = (
                is_same and has_time and (has_size or was_compressed or not stored.is_done)
            )
            was_uploading = state.was_open and _is_in_place(file, state) and not has_size
            is_unfinished = was_uploading or (has_name and not was_read_to_end)
            if (is_unmodified or is_unfinished) and self._begins_with(task, part):
                self._assign(task, part, is_whole=has_size)
                task.is_guessed = not has_time
        elif self._rules.reuses_names and has_name and was_read_to_end and not has_time:
            if _is_in_place(file, state) and not has_size and self._begins_with(task, part):
                self._assign(task, part)
        elif sign is Sign.INODE and has_name and not was_rotated and self._has_head(task, part):
            self._assign(task, part)
        elif self._begins_with(task, part):
            self._assign(task, part, is_whole=has_size and has_name)

    def find_archives(self, changed: list[Task]) -> None:
        """Find the new files that were made from a delivery, and have exactly its rows."""
        new = [task for task in changed if not (task.part or task.damage)]
        if not new:
            return
        deliveries = Deliveries[str | Task]()
        for part, state in self._unmatched.items():
            if self._positions[part].rows:
                deliveries.add(Delivery(state.name, state.modified_ns, is_gone=True), part)
        for task in self._tasks.values():
            if task.part:
                deliveries.add(_delivery_of(task), task)
        # A file and its archive can both be new. The archive is then the copy.
        for task in sorted(new, key=_is_compressed):
            self._find_original(task, deliveries)
            if not (task.original or task.damage):
                deliveries.add(_delivery_of(task), task)

    def _find_original(self, task: Task, deliveries: Deliveries[str | Task]) -> None:
        for earlier in deliveries.with_time_of(task.file):
            if self._take_as_archive(task, earlier, may_continue=True):
                return
        for earlier in deliveries.with_name_of(task.file):
            if self._take_as_archive(task, earlier, may_continue=False):
                self.plan.warnings.append(
                    f"{task.file.file.path} has a new time, but the name and the rows of an "
                    "earlier delivery, so it counts as its archive and is not sent; if it is a "
                    "new delivery, send it without --job"
                )
                return

    def _take_as_archive(self, task: Task, earlier: str | Task, *, may_continue: bool) -> bool:
        """Match a file to a part or to another file, and return True, if it has the same rows.

        With `may_continue`, it may also have the rest of an unfinished part.
        """
        if task.damage:
            return False
        try:
            end = self._contents.end(task.file)
        except UNREADABLE as error:
            if isinstance(error, DamagedArchive):
                task.damage = error  # the rows before the cut may be stored already
            return False
        if isinstance(earlier, Task):
            with suppress(*UNREADABLE):  # it is reported when that file is sent
                if end.rows and end.has_rows_of(self._contents.end(earlier.file)):
                    task.original = earlier
                    task.start = end
            return task.original is not None
        if earlier not in self._unmatched:
            return False
        stored = self._positions[earlier]
        is_whole = stored.is_done and end.has_rows_of(stored)
        is_unfinished = not stored.is_done or self._states[earlier].was_open
        if is_whole or (may_continue and is_unfinished and self._begins_with(task, earlier)):
            self._assign(task, earlier, is_whole=is_whole)
        return bool(task.part)

    def match_by_rows(self, changed: list[Task]) -> None:
        """Find rotations with any names: a file has lost its rows, and another begins with them."""
        live = set(self._logs.values())
        new = [task for task in changed if not task.part and task.file.name not in live]
        new.sort(key=_is_compressed)
        lost = self._lost_parts(changed, new) if new else []
        for part in sorted(lost, key=lambda part: -self._positions[part].rows):
            if heir := next((task for task in new if self._is_heir(task, part)), None):
                self._assign(heir, part)

    def _is_heir(self, task: Task, part: str) -> bool:
        """Return True if a new file with another name begins with the rows of a position."""
        name = task.file.name
        state = self._states[part]
        if task.part or name == state.name or names.fields_of(name) != names.fields_of(state.name):
            return False
        # A log's oldest file is deleted, and never becomes one of its newer files.
        own_log = {part.rpartition("#")[0] or part, *names.bases(state.name)}
        if self._logs.get(name, name) in own_log - {state.name}:
            return False
        has_head = self._contents.head(task.file, state.header) is not None
        return has_head and self._begins_with(task, part)

    def _has_lost_rows(self, task: Task, new: list[Task]) -> bool:
        part = task.part
        if self._states[part].name == task.file.name and self._positions[part].records:
            copies = (one for one in new if self._was_truncated(task, one.file))
            if any(self._is_heir(one, part) for one in copies):
                return True
        # `_try` trusts a first row, which is not enough if a new file has it too.
        return any(self._has_head(one, part) for one in new) and not self._begins_with(task, part)

    def _was_truncated(self, log: Task, copy: Snapshot) -> bool:
        return self._rules.files_are == "truncated-logs" and log.file.is_newer_than(copy)

    def _lost_parts(self, changed: list[Task], new: list[Task]) -> Iterator[str]:
        for task in changed:
            if task.part and task.needs_reading and self._has_lost_rows(task, new):
                self._unmatched[task.part] = self._states[task.part]
                task.part = ""
                task.start = Position()
        for part, state in self._unmatched.items():
            # A file that is gone may have been a delivery, which the next one can repeat.
            is_lost = state.name in self._present
            if is_lost and self._positions[part].records and not state.is_replaced:
                yield part

    def group_logs(self) -> None:
        """Sort the files into logs, and hand each CSV header on to the log's next file."""
        origins = {}
        for name, task in self._tasks.items():
            task.is_rotated = task.needs_reading and self._is_rotated(task)
            earlier = self._states[task.part].name if task.part else name
            base = self._logs.get(name, name)
            if earlier in self._tasks and (origin := self._logs.get(earlier, earlier)) != base:
                origins[base] = origin
        logs = self.plan.logs = defaultdict[str, list[Task]](list)
        for name in sorted(self._tasks, key=lambda one: self._logs.get(one, one) not in origins):
            base = self._logs.get(name, name)
            logs[origins.get(base, base)].append(self._tasks[name])
        headers = {one.name: one.header for one in self._states.values() if not one.is_replaced}
        for base, log in logs.items():
            if any(task.needs_reading and not task.start.rows for task in log):
                header = headers.get(base)
                for task in log:
                    header = task.header or self._contents.header(task.file, header)
                    if not task.start.rows:
                        task.header = header

    def _has_head(self, task: Task, part: str) -> bool:
        state = self._states[part]
        if state.head is None or not self._positions[part].records or self._rules.reuses_names:
            return False
        return state.head == self._contents.head(task.file, state.header)

    def _begins_with(self, task: Task, part: str) -> bool:
        state = self._states[part]
        heads = {state.head, self._contents.head(task.file, state.header)}
        is_other = len(heads) > 1 and None not in heads
        if is_other and state.head != self._contents.head(
            task.file, state.header, has_old_rows=True
        ):
            return False
        try:
            return self._contents.begins_with(task.file, self._positions[part])
        except UNREADABLE as error:
            if self._uncompressed_twin(task) is None:
                if not isinstance(error, DamagedArchive):
                    raise
                task.damage = error
                self._reserved.add(part)
            return False

    def _assign(self, task: Task, part: str, *, is_whole: bool = False) -> None:
        state = self._unmatched.pop(part)
        task.part = part
        # Reading a file again repeats no record if none of its rows was stored.
        if self._has_records(part) or state.options == self._rules.options:
            task.start = self._positions[part]
            task.header = state.header if task.start.rows or not self._rules.replaces else None
            task.needs_reading = not is_whole

    def _has_records(self, part: str) -> bool:
        return bool(self._positions[part].records or self._states[part].copied)

    def _uncompressed_twin(self, task: Task) -> Task | None:
        return self._tasks.get(uncompressed(task.file.name)) if _is_compressed(task) else None

    def find_copies(self, changed: list[Task]) -> None:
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
                is_twin = uncompressed(original.file.name) == uncompressed(task.file.name)
                if not is_twin and self._was_refilled(original, task.file):
                    continue
                try:
                    shared = self._contents.as_copy(task.file, original.file, original.header)
                except UNREADABLE:
                    # It is still being compressed, or else its error is reported when it is sent.
                    shared = task.start if original is self._uncompressed_twin(task) else None
                if shared is not None:
                    task.original = original
                    task.start = shared
                    task.header = original.header
                    break

    def _originals(self, task: Task, known: Mapping[object, list[Task]]) -> Iterator[Task]:
        file = task.file
        modified_ns = file.status.st_mtime_ns
        if twin := self._uncompressed_twin(task):
            yield twin
        yield from known.get(uncompressed(file.name), ())
        log = self._tasks.get(self._logs.get(file.name, ""))
        # A rotated log is older than the file that has its name now, and a copy is not.
        is_younger = log and log.file.born_ns <= min(modified_ns, file.born_ns)
        if log and is_younger and Path(log.file.name).name in file.name:
            yield log
        if has_copied_time(file):
            for other in known.get(modified_ns, ()):
                if names.fields_of(file.name) == names.fields_of(other.file.name):
                    yield other

    def _was_refilled(self, log: Task, copy: Snapshot) -> bool:
        """Return True if a log was truncated after it was copied, so that equal rows are new ones.

        Unless the user says so, that shows only if it was written to and yet has no more rows.
        """
        if self._was_truncated(log, copy):
            return True
        if log.file.status.st_mtime_ns <= copy.status.st_ctime_ns:
            return False
        try:
            shared = self._contents.as_copy(log.file, copy, log.header)
            return shared is not None and shared.rows > 0
        except UNREADABLE:
            return False  # it is reported when the file is sent

    def find_edited_logs(self, changed: list[Task], signs: Signs) -> None:
        """Find the rotated logs that have the first row of a position, but not all its rows.

        They would pass for new ones. A first row that other files have too proves nothing.
        """
        new = [task for task in changed if not (task.part or task.original or task.damage)]
        stored_heads = Counter(state.head for state in self._states.values())
        new_heads = Counter(self._contents.head(task.file, task.header) for task in new)
        for task in new:
            name = task.file.name
            head = self._contents.head(task.file, task.header)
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
                    self.plan.edited.append(task)

    def _arrivals(self, changed: list[Task]) -> defaultdict[str, set[str]]:
        """Return the names of the new and renamed files of each log."""
        arrivals = defaultdict(set)
        for task in changed:
            name = task.file.name
            if not task.part or self._states[task.part].name != name:
                arrivals[self._logs.get(name, name)].add(name)
        return arrivals

    def judge_taken_names(self, changed: list[Task]) -> None:
        """Decide on each position that no file continues, although a file has its name."""
        arrivals = self._arrivals(changed)
        for part, state in list(self._unmatched.items()):
            holder = self._tasks.get(state.name)
            if state.is_replaced or holder is None or part in self._reserved:
                continue
            base = self._logs.get(state.name, state.name)
            arrived = arrivals[base]
            if state.options == self._rules.options:
                arrived = {name for name in arrived if names.shows_rotation(name, base)}
                arrived.add(state.name)
            if holder.part or holder.original:
                self.plan.replaced.append(part)
            elif not self._has_records(part):
                holder.part = part
            elif self._is_new(holder, part, was_rotated=len(arrived) > 1):
                self._replace(holder, part)
            elif state.name in self._logs and self._contents.has_no_rows(holder.file):
                # A quiet log was rotated, or the file is still being copied. The position stays
                # as it is until the next run, in case the file then has its rows.
                continue
            else:
                # Any new file of this log may hold the stored rows, in a form that does not match.
                for task in (self._tasks[name] for name in arrived):
                    if not task.part:
                        task.part = part
                        task.is_rewritten = True

    def _replace(self, task: Task, part: str) -> None:
        """Take a file as new, unless it may have been sent during an upload that no run saw."""
        is_suspect = self._rules.files_are == "deliveries" and self._states[part].open_bytes
        if is_suspect and self._contents.has_grown_last_row(task.file, self._positions[part]):
            task.part = part
            task.is_rewritten = True
            task.has_cut_row = True
        else:
            self.plan.replaced.append(part)
            self.plan.notes.append(f"{task.file.file.path} is new; the earlier file is gone")

    def add_parts(self, changed: list[Task]) -> None:
        """Give each new file a key of its own."""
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
        has_other_options = state.options not in (None, self._rules.options)
        if self._rules.replaces:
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


def _is_in_place(file: Snapshot, state: FileState) -> bool:
    return state.inode == file.status.st_ino and state.born_ns in {0, file.born_ns}


def _is_compressed(task: Task) -> bool:
    return uncompressed(task.file.name) != task.file.name


def _delivery_of(task: Task) -> Delivery:
    return Delivery(task.file.name, task.file.status.st_mtime_ns, is_gone=False)


def _preferred_name(file: Snapshot) -> tuple[bool, bool]:
    return not names.fields_of(file.name), Path(file.file.path).is_symlink()
