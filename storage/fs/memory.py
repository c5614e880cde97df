"""The file system interface implemented in memory, for `storage=memory`.

Nothing is durable, so `sync` has no effect. An append does not copy the existing contents, and the
total size of all files never exceeds the tree's capacity. `tools.simulator.disk.files` extends
these classes with a simulated disk.
"""

import contextlib
import copy
import threading
from collections.abc import Callable, Sequence
from typing import Final

from ringlog.storage.errors import (
    AccessRefused,
    DirectoryInUse,
    DiskFull,
    FileMissing,
    LogDirFailed,
)
from ringlog.storage.fs.interface import Directory, Inodes, check_name
from ringlog.storage.fs.synced import FlushingFile
from ringlog.storage.types import Buffer

DEFAULT_CAPACITY_BYTES: Final = 1 << 40

_FULL_HINT: Final = "free up space, raise the capacity, or lower retention.bytes"


class FileNode:
    """A file's contents, shared by all of its open handles. `path` is relative to the root."""

    __slots__ = ("content", "lock", "path", "removed")

    def __init__(self, path: str) -> None:
        self.path = path
        self.content = bytearray()
        self.removed = False
        self.lock = threading.Lock()


class DirectoryNode:
    """A directory's entries and lock state."""

    __slots__ = ("entries", "locked")

    def __init__(self) -> None:
        self.entries: dict[str, Node] = {}
        self.locked = False

    def link(self, name: str, node: Node) -> None:
        """Add an entry."""
        self.entries[name] = node

    def unlink(self, name: str) -> None:
        """Remove an entry."""
        del self.entries[name]

    def move(self, old: str, new: str) -> None:
        """Rename an entry, replacing `new` if it exists."""
        self.entries[new] = self.entries.pop(old)


Node = FileNode | DirectoryNode


class MemoryTree:
    """An in-memory file system's root directory and its thread-safe space accounting."""

    def __init__(self, capacity_bytes: int = DEFAULT_CAPACITY_BYTES) -> None:
        self.capacity_bytes = capacity_bytes
        self.root: DirectoryNode | None = None
        self._used_bytes = 0
        self._lock = threading.Lock()

    def free_bytes(self) -> int:
        """Return the unused capacity."""
        return self.capacity_bytes - self._used_bytes

    def reserve(self, size_bytes: int) -> int:
        """Reserve up to `size_bytes` of capacity and return the amount reserved."""
        with self._lock:
            taken = min(size_bytes, self.capacity_bytes - self._used_bytes)
            self._used_bytes += taken
        return taken

    def release(self, size_bytes: int) -> None:
        """Release reserved capacity."""
        with self._lock:
            self._used_bytes -= size_bytes

    def new_file(self, path: str) -> FileNode:
        """Return a new file node that is not yet in a directory."""
        return FileNode(path)

    def new_directory(self) -> DirectoryNode:
        """Return a new directory node that is not yet in a directory."""
        return DirectoryNode()


class MemoryFile:
    """A thread-safe `File` in memory."""

    __slots__ = ("_closed", "_node", "_tree")

    def __init__(self, tree: MemoryTree, node: FileNode) -> None:
        self._tree = tree
        self._node = node
        self._closed = False

    @property
    def name(self) -> str:
        """The path relative to the root."""
        return self._node.path

    def pread(self, size_bytes: int, position: int) -> bytes:
        """Read `size_bytes` at `position`, or fewer at the end of the file."""
        node = self._live()
        with node.lock, memoryview(node.content) as view:  # a live view would make appends fail
            return bytes(view[position : position + size_bytes])

    def pread_cached(self, size_bytes: int, position: int) -> bytes | None:
        """Read like `pread`, which never blocks here."""
        return self.pread(size_bytes, position)

    def drop_cached(self, position: int) -> None:
        """Do nothing, since there is no page cache."""

    def pread_once(self, size_bytes: int, position: int) -> bytes:
        """Read like `pread`, since there is no page cache."""
        return self.pread(size_bytes, position)

    def pwrite(self, buffers: Sequence[Buffer], position: int) -> None:
        """Write the buffers at `position`.

        If capacity runs out, write the part that fits and raise DiskFull, as a real disk would.
        """
        node = self._live()
        with node.lock:
            size_bytes = sum(map(len, buffers))
            if not size_bytes:
                return
            growth = max(0, position + size_bytes - len(node.content))
            taken = self._tree.reserve(growth)
            if taken == growth:
                write_into(node.content, buffers, position)
                return
            capacity_left = len(node.content) + taken - position
            if capacity_left > 0:
                write_into(node.content, [b"".join(buffers)[:capacity_left]], position)
            else:
                self._tree.release(taken)
        raise DiskFull(f"writing {node.path}: no space is left", hint=_FULL_HINT)

    def sync(self) -> None:
        """Check that the file is still usable. There is nothing to flush."""
        self._live()

    def truncate(self, size_bytes: int) -> None:
        """Set the file size, padding with zeros if it grows."""
        node = self._live()
        with node.lock:
            grown = size_bytes - len(node.content)
            if grown <= 0:
                del node.content[size_bytes:]
                self._tree.release(-grown)
            elif (taken := self._tree.reserve(grown)) == grown:
                node.content.extend(bytes(grown))
            else:
                self._tree.release(taken)
                raise LogDirFailed(f"truncating {node.path}: no space is left", hint=_FULL_HINT)

    def inode(self) -> int:
        """Return 0, since these files have no numbers."""
        return 0

    def size_bytes(self) -> int:
        """Return the current file size."""
        return len(self._live().content)

    def has_name(self) -> bool:
        """Return True unless the file was removed or replaced."""
        return not self._node.removed

    def restore_name(self) -> None:
        """Check that the file is still usable. It cannot be deleted externally."""
        self._live()

    def close(self) -> None:
        """Mark the file as closed."""
        self._closed = True

    def _live(self) -> FileNode:
        assert not self._closed, f"{self._node.path} is used after close"
        if self._node.removed:
            raise FileMissing(f"{self._node.path} was removed while it was open")
        return self._node


def write_into(content: bytearray, buffers: Sequence[Buffer], position: int) -> None:
    """Write the buffers consecutively at `position`, filling any gap before it with zeros."""
    if position > len(content):
        content.extend(bytes(position - len(content)))
    for buffer in buffers:
        if position == len(content):
            content += buffer
        else:
            content[position : position + len(buffer)] = buffer
        position += len(buffer)


class MemoryDirectory:
    """A `Directory` in memory.

    As with `RealDirectory`, the caller must serialize calls that open, rename or remove the same
    name.
    """

    def __init__(self, tree: MemoryTree | None = None, steps: tuple[str, ...] = ()) -> None:
        self._tree = tree or MemoryTree()
        self._parts = steps

    @property
    def path(self) -> str:
        """A fictitious path under `/memory`."""
        return "/".join(("/memory", *self._parts))

    def names(self) -> list[str]:
        """Return the sorted entry names."""
        return sorted(self._node().entries)

    def exists(self, name: str) -> bool:
        """Return True if the entry exists."""
        node = self._find()
        return node is not None and check_name(name) in node.entries

    def open(self, name: str, *, create: bool = False) -> MemoryFile:
        """Open a file, optionally creating it."""
        entries = self._node().entries
        node = entries.get(check_name(name))
        if node is None:
            if not create:
                raise FileMissing(f"{self.path}/{name} does not exist")
            node = self._create_file(name)
        if isinstance(node, DirectoryNode):
            raise AccessRefused(f"{self.path}/{name} is not a regular file")
        return self._opened(node)

    def read_file(self, name: str) -> bytes:
        """Return a file's contents."""
        with contextlib.closing(self.open(name)) as file:
            return file.pread(file.size_bytes(), 0)

    def open_synced(self, name: str) -> FlushingFile:
        """Create a file that is flushed after each write."""
        return FlushingFile(self.open(name, create=True))

    def subdirectory(self, name: str) -> MemoryDirectory:
        """Return the named subdirectory, without checking that it exists."""
        return MemoryDirectory(self._tree, self._child_parts(name))

    def make_directory(self, name: str) -> None:
        """Create a subdirectory unless it exists."""
        node = self._node()
        present = node.entries.get(check_name(name))
        if present is None:
            node.link(name, self._tree.new_directory())
        elif isinstance(present, FileNode):
            raise LogDirFailed(f"{self.path}/{name} is a file, not a directory")

    def create(self) -> None:
        """Create this directory and any missing parents."""
        if self._parts:
            parent = copy.copy(self)
            parent._parts = self._parts[:-1]  # noqa: SLF001 - the same class
            parent.create()
            if self._find() is None:
                parent.make_directory(self._parts[-1])
                parent.sync()
        elif self._find() is None:
            self._tree.root = self._tree.new_directory()

    def rename(self, old: str, new: str) -> None:
        """Rename an entry, replacing `new` if both are files."""
        node = self._node()
        moved = node.entries.get(check_name(old))
        replaced = node.entries.get(check_name(new))
        if moved is None:
            raise FileMissing(f"{self.path}/{old} does not exist")
        if moved is replaced:
            return
        if isinstance(replaced, DirectoryNode):
            raise LogDirFailed(f"renaming {self.path}/{old}: {new} is a directory")
        if isinstance(moved, DirectoryNode) and replaced is not None:
            raise LogDirFailed(f"renaming {self.path}/{old}: {new} is a file")
        node.move(old, new)
        if replaced is not None:
            self._drop(replaced)
        _set_paths(moved, "/".join((*self._parts, new)))

    def unlink(self, name: str) -> None:
        """Remove a file if it exists."""
        node = self._node()
        removed = node.entries.get(check_name(name))
        if isinstance(removed, DirectoryNode):
            raise LogDirFailed(f"removing {self.path}/{name}: it is a directory")
        if removed is not None:
            node.unlink(name)
            self._drop(removed)

    def remove_tree(self, name: str) -> None:
        """Remove a subdirectory recursively if it exists."""
        node = self._node()
        removed = node.entries.get(check_name(name))
        if removed is None:
            return
        if isinstance(removed, FileNode):
            raise LogDirFailed(f"removing {self.path}/{name}: it is not a directory")
        below = self.subdirectory(name)
        for entry in below.names():
            if isinstance(removed.entries[entry], DirectoryNode):
                below.remove_tree(entry)
            else:
                below.unlink(entry)
        self._remove_empty(name)

    def sync(self) -> None:
        """Check that the directory exists. There is nothing to flush."""
        self._node()

    def sync_all(self) -> bool:
        """Return False, because nothing in memory is durable."""
        return False

    def sync_after(self, change: Callable[[], None], below: Sequence[Directory]) -> bool:
        """Call `change` and then `sync_all`."""
        del below
        change()
        return self.sync_all()

    def free_bytes(self) -> int:
        """Return the tree's unused capacity."""
        return self._tree.free_bytes()

    def inodes(self) -> Inodes | None:
        """Return None, since there is no inode limit."""
        return None

    def lock(self) -> MemoryLock:
        """Lock this directory. Raises DirectoryInUse if it is already locked."""
        node = self._node()
        if node.locked:
            raise DirectoryInUse(f"{self.path} is in use by this process")
        return MemoryLock(node)

    def _child_parts(self, name: str) -> tuple[str, ...]:
        return (*self._parts, check_name(name))

    def _opened(self, node: FileNode) -> MemoryFile:
        return MemoryFile(self._tree, node)

    def _create_file(self, name: str) -> FileNode:
        node = self._tree.new_file("/".join((*self._parts, name)))
        self._node().link(name, node)
        return node

    def _remove_empty(self, name: str) -> None:
        self._node().unlink(name)

    def _drop(self, node: FileNode) -> None:
        with node.lock:
            node.removed = True
            self._tree.release(len(node.content))

    def _find(self) -> DirectoryNode | None:
        node: Node | None = self._tree.root
        for step in self._parts:
            if not isinstance(node, DirectoryNode):
                return None
            node = node.entries.get(step)
        return node if isinstance(node, DirectoryNode) else None

    def _node(self) -> DirectoryNode:
        node = self._find()
        if node is None:
            raise FileMissing(f"directory {self.path} does not exist")
        return node


def _set_paths(node: Node, path: str) -> None:
    if isinstance(node, FileNode):
        node.path = path
    else:
        for name, below in node.entries.items():
            _set_paths(below, f"{path}/{name}")


class MemoryLock:
    """A `DirectoryLock` on an in-memory directory."""

    def __init__(self, node: DirectoryNode) -> None:
        self._node: DirectoryNode | None = node
        node.locked = True

    def release(self) -> None:
        """Release the lock. Idempotent."""
        node, self._node = self._node, None
        if node is not None:
            node.locked = False
