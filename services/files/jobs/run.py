"""One run of a job: send the rows of each file that are not stored yet."""

import dataclasses
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain

from msgspec.structs import replace

from ringlog.client.errors import ClientError, InvalidArgument, RinglogError, reworded, some_of
from ringlog.client.jobs.positions import FileState, JobFormat, file_state
from ringlog.client.jobs.writer import STEP_BYTES, JobWriter, Step
from ringlog.services.files import first_pass
from ringlog.services.files.bad_rows import InputRow, JobBadRows
from ringlog.services.files.blocks import Block, ready_to_send
from ringlog.services.files.folders import InputFile
from ringlog.services.files.formats.archives import DamagedArchive
from ringlog.services.files.formats.input_formats import InputFormat
from ringlog.services.files.input_files import InputFiles, ignore
from ringlog.services.files.jobs.contents import UNREADABLE, Contents, Resumed, advanced, resume
from ringlog.services.files.jobs.field_types import earlier_types, type_warnings
from ringlog.services.files.jobs.matching import match
from ringlog.services.files.jobs.snapshots import FileChanged, snapshot_of
from ringlog.services.files.jobs.tasks import Rules, Task, paths_of
from ringlog.services.files.jobs.uploads import Uploads, age_s
from ringlog.services.files.topic_limits import TopicLimits

IDLE_S = 3600
"""After this long without a change, a whole CSV row needs no line ending."""
ATTEMPTS = 5
RETRY_S = 0.2


@dataclasses.dataclass(kw_only=True, slots=True)
class FileJob:
    """One run over the inputs. The writer has been started."""

    writer: JobWriter
    inputs: InputFiles
    bad_rows: JobBadRows | None
    headers: tuple[tuple[str, bytes], ...]
    partition: int | None
    rules: Rules
    format: JobFormat
    are_files_complete: bool
    limits: TopicLimits
    report: Callable[[str], object]
    say: Callable[[str], object]
    """Unlike `report`, it also prints with `--quiet`."""
    on_first_tombstone: Callable[[], object]
    waiting: int = 0
    """The number of last rows that were held back."""
    _uploads: Uploads = dataclasses.field(default_factory=Uploads)
    _has_sent_tombstone: bool = False
    _cut_off: list[str] = dataclasses.field(default_factory=list)
    """The deliveries whose last rows were held back."""
    _lost: list[str] = dataclasses.field(default_factory=list)

    def run(self, on_read: Callable[[int], object]) -> None:
        """Send and commit everything that is new. Raises RinglogError or OSError."""
        for _ in range(ATTEMPTS - 1):
            with suppress(FileChanged, FileNotFoundError):  # the logs are being rotated
                self._run_once(on_read)
                return
            time.sleep(RETRY_S)
        self._run_once(on_read)

    def _run_once(self, on_read: Callable[[int], object]) -> None:
        self.waiting = 0
        self._cut_off = []
        files = self.inputs.find_files(earlier_types(self.writer.positions))
        contents = Contents(self.inputs)
        snapshots = list(map(snapshot_of, files))
        plan = match(snapshots, dict(self.writer.positions), contents, self.rules)
        self._uploads = Uploads()
        plan.tasks = self._without_young(plan.tasks)
        copies = [task for task in plan.tasks if task.original and not task.is_rewritten]
        others = plan.to_send(self.report)
        pending = [one.file.file._replace(header=one.header) for one in others if one.needs_reading]
        self.inputs.check_starts(pending, allows_damage=True)
        for warning in [*type_warnings(pending), *plan.warnings]:
            self.say(f"warning: {warning}")
        for note in plan.notes:
            self.report(note)
        self._warn_of_skips([one for one in others if one.is_guessed and one.start.rows])
        try:
            # These go first. After a kill, the rotation that explains them would no longer show.
            for part in plan.replaced:
                self._mark_replaced(part)
            for task in plan.edited:
                position = replace(task.start, stamp="", file=self._state(task))
                self.writer.add(Step(task.part, position))
            for task in others:
                for step in self._steps(task, contents, on_read):
                    self.writer.add(step)
        except RinglogError, OSError:
            self.writer.commit()  # the rows before a bad one; a failed commit has left no steps
            raise
        self.writer.commit()
        for task in copies:  # only now are their rows stored
            self._add_copy(task)
            on_read(task.file.status.st_size)
        self.writer.commit()
        self._raise_problems(plan.tasks)

    def _without_young(self, tasks: list[Task]) -> list[Task]:
        """Leave out the files that `--min-age` holds back, and their copies."""
        min_age_s = self.rules.min_age_s
        if not min_age_s:
            return tasks
        young = [
            task
            for task in tasks
            if task.needs_reading
            and (age_s(task.file) < min_age_s or self._uploads.is_running(task.file))
        ]
        if young:
            self.say(f"warning: left for a later run because of --min-age: {paths_of(young)}")
        left = set(young)
        return [task for task in tasks if task not in left and task.original not in left]

    def _warn_of_skips(self, tasks: list[Task]) -> None:
        if tasks:
            rows = _rows(sum(task.start.rows for task in tasks))
            self.say(
                f"warning: skipping {rows} at the start of {paths_of(tasks)} as already sent: an "
                "unfinished delivery has changed, and counts as corrected"
            )

    def _mark_replaced(self, part: str) -> None:
        positions = self.writer.positions
        stored = positions[part]
        state = replace(file_state(part, stored), is_replaced=True)
        has_rest = state.is_waiting or (stored.records and not stored.is_done)
        if has_rest and not any(
            one.file and one.file.copy_of == part for one in positions.values()
        ):
            # No later run reports this, and this one may not reach its end.
            self.say(f"{state.name} was replaced before all its rows were sent")
            self._lost.append(f"{state.name} after row {stored.rows}")
        self.writer.add(Step(part, replace(stored, file=state)))

    def _state(self, task: Task) -> FileState:
        file = task.file
        return replace(
            task.start.file or FileState(name=file.name),
            name=file.name,
            inode=file.status.st_ino,
            born_ns=file.born_ns,
            modified_ns=file.status.st_mtime_ns,
            format=self.format,
            header=task.header,
            was_open=self._is_uploading(task),
            is_replaced=False,
        )

    def _is_uploading(self, task: Task) -> bool:
        return self.rules.files_are == "deliveries" and self._uploads.is_running(task.file)

    def _add_copy(self, task: Task) -> None:
        original = task.original
        assert original is not None
        while original.original is not None:
            original = original.original
        if original.is_rewritten or original.damage:
            return
        text = f"{task.file.file.path} is a copy of {original.file.file.path}"
        is_doubtful = self.rules.files_are not in {"truncated-logs", "deliveries"}
        if is_doubtful and original.file.is_newer_than(task.file):
            self.say(
                f"warning: {text}; if that log was truncated and has repeated these rows, they "
                "are skipped, which --files-are truncated-logs prevents"
            )
        else:
            self.report(text)
        state = replace(
            self._state(task),
            copy_of=original.part,
            copied=task.start.rows,
            options=self.rules.options,
        )
        # If the original is deleted while its last row waits, that row is sent from the copy.
        is_done = self.writer.positions[original.part].is_done
        stamp = task.file.stamp if is_done else ""
        position = replace(task.start, is_done=is_done, stamp=stamp, file=state)
        self.writer.add(Step(task.part, position))

    def _steps(
        self, task: Task, contents: Contents, on_read: Callable[[int], object]
    ) -> Iterator[Step]:
        file = task.file
        earlier = file_state(task.part, task.start).name
        if task.start.rows and earlier != file.name:
            rows = _rows(task.start.rows)
            self.report(f"{file.file.path} was {earlier!r}, and continues after its {rows}")
        if not task.needs_reading:
            on_read(file.status.st_size)
            was_open = task.start.file is not None and task.start.file.was_open
            if task.start.stamp != file.stamp or earlier != file.name or was_open:
                yield Step(task.part, replace(task.start, stamp=file.stamp, file=self._state(task)))
            return
        reader = self.inputs.reader(file.file._replace(header=task.header))
        if self.rules.files_are == "deliveries":
            # If the listed size is in the middle of a row, the file is still open, or has grown.
            may_grow = self._is_uploading(task) or self._uploads.may_have_unseen_writer(file)
        else:
            may_grow = not task.is_rotated
            reader.is_idle = time.time() - file.status.st_mtime >= IDLE_S
        reader.may_grow = may_grow and not self.are_files_complete
        state = replace(
            self._state(task),
            options=self.rules.options,
            types={name: field.kind for name, field in file.file.fields.items()},
            is_waiting=False,
        )
        with file.open() as stream:
            try:
                on_read = self._check_delivery(task, reader, on_read)
                if resumed := resume(reader, stream, task.start, on_read):
                    if reader.lacks_header and not task.start.rows:
                        self.report(f"{file.file.path} has no header row, and gets its log's")
                    head = contents.head(file, task.header)
                    state = replace(state, head=head, header=reader.csv_header or task.header)
                    yield from self._rest(task, resumed, state)
                elif contents.head(file, task.header) != Contents(self.inputs).head(
                    file, task.header
                ):
                    raise FileChanged(file.file.path)  # it was truncated after it was matched
                else:
                    task.is_rewritten = True
            except DamagedArchive as error:
                task.damage = reworded(error, about=file.file.path)
            except UNREADABLE as error:
                raise reworded(error, about=file.file.path) from None

    def _check_delivery(
        self, task: Task, reader: InputFormat, on_read: Callable[[int], object]
    ) -> Callable[[int], object]:
        """Raise the error that would stop a delivery halfway. Return `on_read` for the sending.

        A log is not checked, since its rows before a bad one stay as they are.
        """
        is_small = task.file.status.st_size <= first_pass.MAX_CHECKED_BYTES
        if self.rules.files_are != "deliveries" or not is_small:
            return on_read

        def on_half(size_bytes: int) -> None:
            on_read(size_bytes // 2)

        with task.file.open() as stream:
            silent = dataclasses.replace(reader, warn=ignore)
            if resumed := resume(silent, stream, task.start, on_half):
                for one in first_pass.parsed_rows([(reader.path, resumed.rows)], self.limits):
                    if isinstance(one.records, RinglogError) and self.bad_rows is None:
                        error = first_pass.with_bad_rows_hint(one.records)
                        # The caller names the file only in the errors of reading.
                        is_named = isinstance(error, UNREADABLE)
                        raise reworded(error, about="" if is_named else reader.path)
        return on_half

    def _rest(self, task: Task, resumed: Resumed, state: FileState) -> Iterator[Step]:
        file = task.file.file
        position = replace(resumed.position, file=state)
        if position.rows < task.start.rows:
            self.say(
                f"warning: {file.path}: row {task.start.rows} was sent without a line ending and "
                "has grown since, so it is sent again"
            )
            state = replace(state, repeated=state.repeated + 1)
        for step in self._new_steps(task.part, file, resumed, replace(state, copy_of="")):
            position = step.position or position
            yield step
        if not resumed.reader.has_held_back:
            state = self._judge_end(task, position.file or state)
            yield Step(
                task.part, replace(position, is_done=True, stamp=task.file.stamp, file=state)
            )
            return
        state = replace(position.file or state, is_waiting=True)
        if self.rules.files_are == "deliveries":
            self._cut_off.append(file.path)
            state = replace(state, was_open=True)  # so the next run continues it
        else:
            self.say(
                f"warning: {file.path}: the last line has no line ending, and waits for one or for "
                "the file's rotation; if nothing is writing to the files, add --complete-files"
            )
            self.waiting += 1
        yield Step(task.part, replace(position, file=state))

    def _judge_end(self, task: Task, state: FileState) -> FileState:
        """Note whether a delivery that has been read to its end is still being written."""
        if is_open := self._is_uploading(task):
            self.report(f"{task.file.file.path} is still being written; a later run sends the rest")
        return replace(state, was_open=is_open)

    def _new_steps(
        self, part: str, file: InputFile, resumed: Resumed, state: FileState
    ) -> Iterator[Step]:
        reader, rows, position, is_parquet = resumed
        small_blocks = chain.from_iterable(map(_halved, rows.blocks))
        for block, parsed in chain.from_iterable(map(rows.parse, small_blocks)):
            first = position.rows
            position = advanced(position, block, is_parquet=is_parquet)
            open_bytes = len(block.rows[-1]) if reader.has_open_end else 0
            position = replace(position, file=replace(state, open_bytes=open_bytes))
            refuse = partial(self._refuse, part, file, Block(block.numbers, block.rows), first)
            if isinstance(parsed, RinglogError):
                if self.bad_rows is None:
                    raise first_pass.with_bad_rows_hint(parsed)
                refuse(0, parsed)
                yield Step(part, position)
                continue
            if not (self._has_sent_tombstone or all(parsed.values)) and None in parsed.values:
                self._has_sent_tombstone = True
                self.on_first_tombstone()
            size_bytes = sum(map(len, block.rows))
            if parsed.values is not block.rows:  # both are held until the commit
                size_bytes += sum(map(len, filter(None, parsed.values)))
            records = ready_to_send(parsed, self.headers)
            yield Step(part, position, records, size_bytes, self.partition, refuse)

    def _refuse(
        self, part: str, file: InputFile, block: Block, first: int, index: int, error: RinglogError
    ) -> None:
        row = InputRow(file.path, block.numbers[index], block.rows[index])
        if self.bad_rows is None:
            raise reworded(first_pass.with_bad_rows_hint(error), about=f"{row.path}:{row.number}")
        self.bad_rows.add_once(row, error, part, first + index)

    def _raise_problems(self, tasks: list[Task]) -> None:
        errors = [task.damage for task in tasks if task.damage]
        if self._lost:
            hint = (
                "send those rows from a copy; if the files end without a line ending, add "
                "--complete-files"
            )
            errors.append(InvalidArgument(f"the rest of {some_of(self._lost)} is lost", hint=hint))
        if self._cut_off:
            problem = (
                f"{some_of(self._cut_off)} may still be being written, and the last row has no "
                "line ending, so that row was not sent"
            )
            hint = "run this again after the upload; if the files are whole, add --complete-files"
            errors.append(ClientError(problem, hint=hint))
        errors += [self._rewritten(task) for task in tasks if task.is_rewritten]
        for error in errors[:-1]:
            self.say(error.cause)
        if errors:
            raise errors[-1]

    def _rewritten(self, task: Task) -> InvalidArgument:
        stored = self.writer.positions[task.part]
        name = file_state(task.part, stored).name
        send_all = (
            "to send all of this one, even rows that are stored, run: "
            + self.writer.delete_command(part=name)
        )
        if task.has_cut_row:
            return InvalidArgument(
                f"{task.file.file.path} was not sent: row {stored.rows} was stored without a line "
                "ending and has grown since. If that was during an upload, the stored row is cut "
                "off, and the rows before it would be stored twice",
                hint="move the rows from that one on to a new file, delete this file, and add "
                f"--min-age for later uploads; {send_all}",
            )
        return InvalidArgument(
            f"{task.file.file.path}: the file was rewritten, or is read with other options: job "
            f"{self.writer.name!r} has sent {_rows(stored.rows)} of another {name!r}",
            hint="if it was rotated, name the rotated files too; if each new file has this name, "
            f"add --files-are deliveries, or --reused-names for a log; {send_all}",
        )


def _rows(count: int) -> str:
    return "1 row" if count == 1 else f"{count} rows"


def _halved(block: Block) -> Iterator[Block]:
    if (middle := len(block.rows) // 2) and sum(map(len, block.rows)) > STEP_BYTES:
        yield from _halved(block.cut(0, middle))
        yield from _halved(block.cut(middle))
    else:
        yield block
