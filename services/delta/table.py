"""A Delta table in a folder or on S3, to which rows are appended together with a position.

Each commit must directly follow the version whose position was read. deltalake is told not to
retry on a later one, so of two exporters only one can append the same records.
"""

import json
import os
import re
import secrets
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.compute as pc
from deltalake import CommitProperties, DeltaTable, Transaction, WriterProperties, write_deltalake
from deltalake.exceptions import CommitFailedError, DeltaError, TableNotFoundError

from ringlog.client.errors import ClientError, InvalidArgument
from ringlog.copying.store_errors import CA_VARIABLE, without_secrets
from ringlog.copying.stores import checked_url
from ringlog.services.delta.columns import is_widened

FILE_BYTES = 8 << 20
"""The size up to which small files are merged. Each merge leaves about that much to vacuum."""
SMALL_FILES = 50
_COMMIT = "ringlog:commit"
"""A transaction with a new random number in each commit, which tells whose the last one was."""
_WRITING = WriterProperties(compression="ZSTD", compression_level=1)
_COLORED_ARROW = re.compile(r" ?\x1b\[\d+m↳\x1b\[0m")
"""What deltalake puts between an error and its cause."""
_OUTAGE = re.compile(
    r"HTTP error|error sending request|response body|timed out|status code: (408|429|5\d\d)"
    r"|<Code>(RequestTimeout|SlowDown|InternalError)<|No space left|quota exceeded"
    r"|Input/output error|Stale file handle|is not connected|Host is down",
    re.IGNORECASE,
)
"""deltalake has no classes for the failures that pass, so only their text tells them apart."""


class Overtaken(Exception):
    """Another writer has committed. The table has to be read again."""


class TableFailed(ClientError):
    """The table cannot be read or written. A commit may have succeeded all the same."""


class TableUnavailable(TableFailed):
    """The store is unreachable, overloaded or full, which can pass."""


class Table:
    """Methods block, and raise TableFailed."""

    def __init__(self, place: str, schema: pa.Schema, partition_by: list[str]) -> None:
        """Open the table, or create it with this schema."""
        self._place = place
        self._token: int | None = None
        self._position: dict[str, int | None] = {}
        """The transactions that have been looked up since the commit with `_token`."""
        uri, options = _location(place)
        with self._failing():
            try:
                self._table = DeltaTable(uri, storage_options=options)
            except TableNotFoundError:
                self._table = _create(uri, options, schema, partition_by)
            metadata = self._table.metadata()
        self._folder = None if "://" in uri else Path(uri)
        self._unflushed = self._table.version()
        """The first version to flush. The last exporter may have been killed before its flush."""
        self.id = str(metadata.id)
        self.partition_by = metadata.partition_columns

    @property
    def schema(self) -> pa.Schema:
        """The columns as of the last refresh or commit."""
        return pa.schema(self._table.schema().to_arrow())

    def refresh(self) -> None:
        """Move to the table's newest version."""
        with self._failing():
            self._table.update_incremental()
            if (token := self._table.transaction_version(_COMMIT)) != self._token:
                self._token = token
                self._position = {}

    def stored(self, name: str) -> int | None:
        """Return the number of an application transaction."""
        if name not in self._position:
            with self._failing():
                self._position[name] = self._table.transaction_version(name)
        return self._position[name]

    def append(self, rows: pa.Table, position: Mapping[str, int]) -> None:
        """Commit rows and their position. If a column is widened, all rows are written again.

        Raises:
            Overtaken: The next rows must be chosen after a `refresh`.
        """
        token = secrets.randbits(62)
        changed = {name: one for name, one in position.items() if self._position.get(name) != one}
        transactions = [Transaction(*one) for one in {**changed, _COMMIT: token}.items()]
        commit = CommitProperties(max_commit_retries=0, app_transactions=transactions)
        write = partial(write_deltalake, writer_properties=_WRITING, commit_properties=commit)
        with self._failing():
            if is_widened(pa.struct(self.schema), pa.struct(rows.schema)):
                stored = (_with_schema(batch, rows.schema) for batch in self._batches())
                both = pa.RecordBatchReader.from_batches(
                    rows.schema, chain(stored, rows.to_batches())
                )
                write(self._table, both, mode="overwrite", schema_mode="overwrite")
            else:
                write(self._table, rows, mode="append", schema_mode="merge")
            self._flush()
            # deltalake may have moved on past this commit, to one with a rival's position.
            if self._table.transaction_version(_COMMIT) != token:
                raise Overtaken
        self._token = token
        self._position |= position

    def fits_floats(self, path: tuple[str, ...]) -> bool:
        """Return True if floats hold every integer that the table has in a nested field."""
        with self._failing():
            for batch in self._batches() if _has_field(self.schema, path) else ():
                array = batch.to_struct_array()
                for name in path:
                    array = pc.struct_field(array, [name])
                    while hasattr(array.type, "value_type"):
                        array = pc.list_flatten(array)
                if any(abs(one or 0) > 2**53 for one in pc.min_max(array).as_py().values()):
                    return False
        return True

    def compact(self) -> None:
        """Merge small files if there are many, and delete files that were replaced a week ago."""
        with self._failing():
            files = pa.table(self._table.get_add_actions()).select(["path", "size_bytes"])
            small = files.filter(pc.field("size_bytes") < FILE_BYTES // 2)["path"].to_pylist()
            by_folder = Counter(path.rpartition("/")[0] for path in small)
            if len(small) - len(by_folder) >= SMALL_FILES:
                self._table.optimize.compact(
                    target_size=FILE_BYTES,
                    max_concurrent_tasks=1,
                    writer_properties=_WRITING,
                    commit_properties=CommitProperties(max_commit_retries=0),
                )
                self._flush()
                self._table.vacuum(dry_run=False)
            self._flush()

    def _flush(self) -> None:
        """Make the new versions in a folder survive a power cut, which deltalake does not do."""
        while self._folder and self._unflushed <= self._table.version():
            for path in _paths_of_version(self._folder, self._unflushed):
                # Most versions have no checkpoint, and not every system can open a folder.
                with suppress(FileNotFoundError, PermissionError):
                    descriptor = os.open(path, os.O_RDONLY)
                    try:
                        os.fsync(descriptor)
                    finally:
                        os.close(descriptor)
            self._unflushed += 1

    def _batches(self) -> Iterator[pa.RecordBatch]:
        reader = pa.RecordBatchReader.from_stream(self._table.scan())

        def read() -> Iterator[pa.RecordBatch]:
            # A write asks for its batches on a thread of deltalake's, where a scan cannot wait.
            with ThreadPoolExecutor(1) as pool:
                while (batch := pool.submit(lambda: next(reader, None)).result()) is not None:
                    yield batch

        return read()

    @contextmanager
    def _failing(self) -> Iterator[None]:
        try:
            yield
        except (DeltaError, OSError, pa.ArrowInvalid) as error:
            if isinstance(error, CommitFailedError) and self._has_newer_version():
                raise Overtaken from None
            text = _COLORED_ARROW.sub(":", " ".join(str(error).split()))
            cause = without_secrets(text)[:600]
            kind = TableUnavailable if _OUTAGE.search(text) else TableFailed
            raise kind(
                f"cannot use the table at {self._place}: {cause}",
                hint="check the place, its rights and its free space, and run this again",
            ) from None

    def _has_newer_version(self) -> bool:
        with suppress(DeltaError, OSError):
            before = self._table.version()
            self._table.update_incremental()
            return self._table.version() > before
        return False


def _paths_of_version(folder: Path, version: int) -> list[Path]:
    """Return the files and folders that a commit may have written, with the data before the log."""
    log = folder / "_delta_log"
    commit = log / f"{version:020}.json"
    try:
        actions = [json.loads(line) for line in commit.read_bytes().splitlines() if line]
    except FileNotFoundError:
        return []  # it is so old that a checkpoint has replaced it
    data = [folder / unquote(one["add"]["path"]) for one in actions if "add" in one]
    folders = {folder.parent, folder, *(path.parent for path in data)}
    checkpoint = [commit.with_suffix(".checkpoint.parquet"), log / "_last_checkpoint"]
    return [*data, *folders, commit, *checkpoint, log]


def _location(place: str) -> tuple[str, dict[str, str]]:
    """Return deltalake's URI and storage options for a folder, or for a URL as the backup's."""
    if "://" not in place:
        return str(Path(place).absolute()), {}
    url = checked_url(place)
    if not url.bucket:
        return url.path, {}
    options = {"allow_http": "true", "conditional_put": "etag"}
    # Without a region, deltalake would ask the cloud's metadata service for one.
    default = os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or "us-east-1"
    options["aws_region"] = url.options.get("region", default)
    if "endpoint" in url.options:
        options["aws_endpoint_url"] = url.options["endpoint"]
        options["aws_endpoint_url_s3"] = url.options["endpoint"]  # or the environment's would win
    if authorities := os.environ.get(CA_VARIABLE):
        options["certificate_path"] = authorities
    return f"s3://{url.bucket}/{url.path}", options


def _create(
    uri: str, options: dict[str, str], schema: pa.Schema, partition_by: list[str]
) -> DeltaTable:
    folder = Path(uri)
    if folder.is_dir() and any(folder.iterdir()) and not (folder / "_delta_log").exists():
        raise InvalidArgument(f"{uri} has other files", hint="choose a new or empty folder")
    try:
        return DeltaTable.create(
            uri,
            schema,
            partition_by=partition_by,
            storage_options=options,
            commit_properties=CommitProperties(max_commit_retries=0),
        )
    except DeltaError as error:
        if not DeltaTable.is_deltatable(uri, options):
            raise OSError(str(error)) from None
    return DeltaTable(uri, storage_options=options)  # another exporter was faster


def _has_field(schema: pa.Schema, path: tuple[str, ...]) -> bool:
    kind = pa.struct(schema)
    for name in path:
        while pa.types.is_list(kind):
            kind = kind.value_type
        if kind.get_field_index(name) < 0:
            return False
        kind = kind.field(name).type
    return True


def _with_schema(batch: pa.RecordBatch, schema: pa.Schema) -> pa.RecordBatch:
    """Cast a batch, which fails rather than rounds. New fields are null."""
    names = set(batch.schema.names)
    columns = [
        batch[one.name].cast(one.type) if one.name in names else pa.nulls(len(batch), one.type)
        for one in schema
    ]
    return pa.RecordBatch.from_arrays(columns, schema=schema)
