"""An in-memory implementation of the file interface that can crash, fill up and fail.

The disk numbers every mutating call, so a test can crash it at any one of them. After a
`SimulatedCrash`, every call except `close` raises the exception again. The module `crash_images`
decides what survives. The same calls and the same seed always produce the same disk.

A failed flush discards the dirty pages, although reads still return them. The pages stay visible
after a process kill but are gone after a power cut. See "Can applications recover from fsync
failures?" (Rebello et al., ATC 2020). As on ext4, those that extended the file are lost even if
they are written and flushed again, unless they were dropped from the cache first.
"""

import contextlib
import enum
import errno
import random
from collections.abc import Iterator, Sequence
from typing import NoReturn

from ringlog.storage.errors import DiskFull, LogDirFailed, ReadFailed, StorageError
from ringlog.storage.fs.memory import (
    DEFAULT_CAPACITY_BYTES,
    FileNode,
    MemoryDirectory,
    MemoryFile,
    MemoryLock,
    MemoryTree,
    Node,
)
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.disk.crash_images import (
    PAGE_BYTES,
    CrashMode,
    SimulatedDirectoryNode,
    SimulatedFileNode,
    Write,
    after_kill,
    after_power_cut,
)


class SimulatedCrash(BaseException):
    """The machine crashed during a call. Not an `Exception`, so error handlers miss it."""


class Call(enum.Enum):
    """The file operations that can fail. All except READ are numbered and can crash."""

    CREATE = "creating"
    WRITE = "writing"
    TRUNCATE = "truncating"
    SYNC = "flushing"
    RENAME = "renaming"
    UNLINK = "removing"
    MAKE_DIRECTORY = "creating directory"
    REMOVE_DIRECTORY = "removing directory"
    SYNC_DIRECTORY = "flushing directory"
    READ = "reading"


class _Fault:
    """An injected fault that is waiting for a matching call."""

    __slots__ = ("amount", "call", "code", "name", "skip")

    def __init__(self, call: Call, name: str, skip: int, code: int, amount: int) -> None:
        self.call = call
        self.name = name
        self.skip = skip
        self.code = code
        self.amount = amount
        """The bytes that a failing write still writes, or the bit that a bad read flips."""

    def error(self, path: str) -> StorageError:
        """Return the exception that the real file interface would raise for this fault."""
        text = f"{self.call.value} {path} failed: simulated {errno.errorcode[self.code]}"
        if self.call is Call.READ:
            return ReadFailed(text)
        syncs = self.call in {Call.SYNC, Call.SYNC_DIRECTORY, Call.TRUNCATE}
        if self.code in {errno.ENOSPC, errno.EDQUOT} and not syncs:
            return DiskFull(text)
        return LogDirFailed(text)


class SimulatedDisk(MemoryTree):
    """The disk of one machine. Call `directory().create()` to create the data directory.

    Attributes:
        call_count: The number of mutating calls so far. The first call has number 1.
        flush_count: The number of those calls that were flushes.
        cold: If true, `pread_cached` returns None, as if the page cache were empty.
    """

    def __init__(self, *, capacity_bytes: int = DEFAULT_CAPACITY_BYTES) -> None:
        super().__init__(capacity_bytes)
        self.call_count = self.flush_count = 0
        self.cold = False
        self.inode = 0
        """The inode number of every file. Change it in an image to make that a file copy."""
        self.has_failed_flush = False
        """Whether the page cache may hold data that no flush will write."""
        self._faults: list[_Fault] = []
        self._crash_number = 0
        self._crash_after = False
        self._dead = ""

    def directory(self) -> SimulatedDirectory:
        """Return the root directory."""
        return SimulatedDirectory(self)

    def crash_at(self, call_number: int, *, after: bool) -> None:
        """Raise `SimulatedCrash` at that mutating call, before or after it takes effect."""
        self._crash_number = call_number
        self._crash_after = after

    def fail(
        self, call: Call, *, name: str = "", skip: int = 0, code: int = errno.EIO, short: int = 0
    ) -> None:
        """Make one future call fail.

        Args:
            call: The kind of call.
            name: Only calls whose path contains this text match.
            skip: The number of matching calls that succeed first.
            code: The errno. ENOSPC and EDQUOT raise `DiskFull`, except in reads, flushes and
                truncations.
            short: The number of bytes that a failing write still writes.
        """
        self._faults.append(_Fault(call, name, skip, code, short))

    def cancel_faults(self) -> None:
        """Cancel the injected faults that have not happened yet, but not a pending crash."""
        self._faults.clear()

    def flip_read(self, bit: int, *, name: str = "", skip: int = 0) -> None:
        """Flip one bit in the result of a future read. `bit` wraps around the data's length."""
        self._faults.append(_Fault(Call.READ, name, skip, 0, bit))

    def heal(self) -> None:
        """Cancel the injected faults and the crash that have not happened yet."""
        self._faults.clear()
        self._crash_number = 0

    def damage(self, path: str, position: int, data: bytes) -> None:
        """Overwrite bytes in both the cache and the durable image, without changing the size."""
        node = self._file(path)
        for image in (node.content, node.durable):
            kept = data[: max(0, len(image) - position)]
            image[position : position + len(kept)] = kept

    def lose_page(self, path: str, position: int) -> None:
        """Make the page at `position` unreadable until it is completely overwritten."""
        self._file(path).bad_pages.add(position // PAGE_BYTES)

    def durable_bytes(self, path: str) -> bytes | None:
        """Return the flushed content of a file, or None if its name is not durable."""
        node: Node | None = self.root
        for step in path.split("/"):
            if not isinstance(node, SimulatedDirectoryNode):
                return None
            node = node.durable.get(step)
        return bytes(node.durable) if isinstance(node, SimulatedFileNode) else None

    def crash(self, rng: random.Random, mode: CrashMode) -> SimulatedDisk:
        """Crash this disk and return a new disk with the surviving state.

        Call the method again on the same disk to draw another outcome of the same crash.
        """
        self._dead = self._dead or f"crash ({mode.value})"
        return self.image(rng, mode)

    def image(self, rng: random.Random, mode: CrashMode) -> SimulatedDisk:
        """Return the disk that a crash would leave now, without crashing this one."""
        survivor = SimulatedDisk(capacity_bytes=self.capacity_bytes)
        if self.root is not None:
            kill = mode is CrashMode.KILL
            root = after_kill(self.root, {}) if kill else after_power_cut(self.root, "", rng, mode)
            assert isinstance(root, SimulatedDirectoryNode)
            survivor.root = root
            survivor.inode = self.inode
            survivor.has_failed_flush = kill and self.has_failed_flush
            survivor.reserve(_content_bytes(root))
        return survivor

    def new_file(self, path: str) -> SimulatedFileNode:
        """Return a new file node that is not yet linked into a directory."""
        return SimulatedFileNode(path)

    def new_directory(self) -> SimulatedDirectoryNode:
        """Return a new directory node that is not yet linked into its parent."""
        return SimulatedDirectoryNode()

    def check_alive(self) -> None:
        """Raise `SimulatedCrash` if the disk has crashed."""
        if self._dead:
            raise SimulatedCrash(self._dead)

    @contextlib.contextmanager
    def counted(self, call: Call, path: str) -> Iterator[_Fault | None]:
        """Count a mutating call, crash if its number is due, and yield its fault, if any."""
        self.check_alive()
        self.call_count += 1
        self.flush_count += call in {Call.SYNC, Call.SYNC_DIRECTORY}
        crash = self.call_count == self._crash_number
        if crash and not self._crash_after:
            self._stop("before", call, path)
        try:
            yield self.due(call, path)
        finally:
            if crash and self._crash_after:
                self._stop("after", call, path)

    @contextlib.contextmanager
    def all_or_nothing(self, call: Call, path: str) -> Iterator[None]:
        """Like `counted`, for a call that has no effect when it fails."""
        with self.counted(call, path) as fault:
            if fault is not None:
                raise fault.error(path)
            yield

    def due(self, call: Call, path: str) -> _Fault | None:
        """Remove and return the injected fault that applies to this call, if any."""
        due = None
        for fault in [f for f in self._faults if f.call is call and f.name in path]:
            if fault.skip:
                fault.skip -= 1
            elif due is None:
                due = fault
        if due is not None:
            self._faults.remove(due)
        return due

    def _stop(self, when: str, call: Call, path: str) -> NoReturn:
        self._dead = f"crash {when} call {self.call_count}: {call.value} {path}"
        raise SimulatedCrash(self._dead)

    def _file(self, path: str) -> SimulatedFileNode:
        node: Node | None = self.root
        for step in path.split("/"):
            assert isinstance(node, SimulatedDirectoryNode), path
            node = node.entries.get(step)
        assert isinstance(node, SimulatedFileNode), path
        return node


def _flush_tree(node: Node) -> None:
    assert isinstance(node, SimulatedFileNode | SimulatedDirectoryNode)
    node.flush()
    if isinstance(node, SimulatedDirectoryNode):
        for child in node.entries.values():
            _flush_tree(child)


def _content_bytes(node: Node) -> int:
    if isinstance(node, FileNode):
        return len(node.content)
    return sum(map(_content_bytes, node.entries.values()))


class SimulatedFile(MemoryFile):
    """An open file on a simulated disk. Implements `storage.fs.interface.File`."""

    __slots__ = ("_disk", "_file")

    def __init__(self, disk: SimulatedDisk, node: SimulatedFileNode) -> None:
        super().__init__(disk, node)
        self._disk = disk
        self._file = node

    def pread(self, size_bytes: int, position: int) -> bytes:
        """Read bytes at a position, subject to bad pages and injected read faults."""
        self._disk.check_alive()
        data = super().pread(size_bytes, position)
        if not self._file.is_readable(position, len(data)):
            raise ReadFailed(f"reading {self.name} at byte {position} failed: bad page")
        fault = self._disk.due(Call.READ, self.name)
        if fault is None:
            return data
        if fault.code:
            raise fault.error(self.name)
        flipped = bytearray(data)
        if flipped:
            flipped[fault.amount // 8 % len(flipped)] ^= 1 << fault.amount % 8
        return bytes(flipped)

    def pread_cached(self, size_bytes: int, position: int) -> bytes | None:
        """Read like `pread`, or return None if the disk is `cold`."""
        self._disk.check_alive()
        return None if self._disk.cold else self.pread(size_bytes, position)

    def drop_cached(self, position: int) -> None:
        """Drop the pages that a failed flush has left in the cache."""
        self._disk.check_alive()
        self._file.drop_cached(position // PAGE_BYTES)

    def pwrite(self, buffers: Sequence[Buffer], position: int) -> None:
        """Write to the page cache. An injected fault may cause a short write."""
        data = b"".join(buffers)
        with self._disk.counted(Call.WRITE, self.name) as fault:
            self._check_not_failed()
            self._file.note_written(position, len(data))
            if not self._file.is_readable(position, len(data)):
                raise LogDirFailed(f"writing {self.name} at byte {position} failed: bad page")
            if fault is None:
                self._write(data, position)
                return
            self._write(data[: fault.amount], position)
            raise fault.error(self.name)

    def sync(self) -> None:
        """Make the pending writes durable. If the flush fails, they never reach the disk."""
        with self._disk.counted(Call.SYNC, self.name) as fault:
            self._live()
            self._check_not_failed()
            if fault is not None:
                self._file.lose_pages()
                self._disk.has_failed_flush = True
                raise fault.error(self.name)
            self._file.flush()

    def truncate(self, size_bytes: int) -> None:
        """Set the file's size. The change is not durable until the next `sync`."""
        with self._disk.all_or_nothing(Call.TRUNCATE, self.name):
            self._check_not_failed()
            super().truncate(size_bytes)
            self._file.note_truncated(size_bytes)

    def inode(self) -> int:
        """Return the disk's `inode`."""
        return self._disk.inode

    def size_bytes(self) -> int:
        """Return the file's size, including unflushed writes."""
        self._disk.check_alive()
        return super().size_bytes()

    def _write(self, data: bytes, position: int) -> None:
        try:
            super().pwrite([data], position)
        except DiskFull:
            data = data[: max(0, len(self._file.content) - position)]
            raise
        finally:
            if data and not self._file.removed:
                self._file.pending.append(Write(position, data))

    def _check_not_failed(self) -> None:
        if self._file.failed:
            raise LogDirFailed(f"{self.name} is no longer writable because a flush failed")


class SimulatedDirectory(MemoryDirectory):
    """A directory on a simulated disk. Implements `storage.fs.interface.Directory`."""

    def __init__(self, disk: SimulatedDisk, steps: tuple[str, ...] = ()) -> None:
        super().__init__(disk, steps)
        self._disk = disk

    @property
    def path(self) -> str:
        """A fictitious path for use in messages."""
        return "/".join(("/simulated", *self._parts))

    def subdirectory(self, name: str) -> SimulatedDirectory:
        """Return a handle for a subdirectory, which need not exist yet."""
        return SimulatedDirectory(self._disk, self._child_parts(name))

    def make_directory(self, name: str) -> None:
        """Create a subdirectory."""
        with self._disk.all_or_nothing(Call.MAKE_DIRECTORY, f"{self.path}/{name}"):
            super().make_directory(name)

    def rename(self, old: str, new: str) -> None:
        """Rename an entry, replacing `new` if it exists."""
        with self._disk.all_or_nothing(Call.RENAME, f"{self.path}/{old}"):
            super().rename(old, new)

    def unlink(self, name: str) -> None:
        """Remove a file."""
        with self._disk.all_or_nothing(Call.UNLINK, f"{self.path}/{name}"):
            super().unlink(name)

    def sync(self) -> None:
        """Make the changes to the entries durable. If the flush fails, they are lost."""
        with self._disk.counted(Call.SYNC_DIRECTORY, self.path) as fault:
            node = self._node()
            assert isinstance(node, SimulatedDirectoryNode)
            if node.failed:
                raise LogDirFailed(f"cannot flush directory {self.path}: an earlier flush failed")
            if fault is not None:
                node.lose_pages()
                self._disk.has_failed_flush = True
                raise fault.error(self.path)
            node.flush()

    def sync_all(self) -> bool:
        """Flush all files and directories, unless a flush has failed since the last power cut."""
        if self._disk.has_failed_flush:
            return False
        _flush_tree(self._node())
        return True

    def lock(self) -> MemoryLock:
        """Take the directory's exclusive lock."""
        self._disk.check_alive()
        return super().lock()

    def _opened(self, node: FileNode) -> SimulatedFile:
        assert isinstance(node, SimulatedFileNode)
        return SimulatedFile(self._disk, node)

    def _create_file(self, name: str) -> FileNode:
        with self._disk.all_or_nothing(Call.CREATE, f"{self.path}/{name}"):
            return super()._create_file(name)

    def _remove_empty(self, name: str) -> None:
        with self._disk.all_or_nothing(Call.REMOVE_DIRECTORY, f"{self.path}/{name}"):
            super()._remove_empty(name)

    def _find(self) -> SimulatedDirectoryNode | None:
        self._disk.check_alive()
        node = super()._find()
        assert node is None or isinstance(node, SimulatedDirectoryNode)
        return node
