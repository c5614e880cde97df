"""Tracks the unflushed state of simulated files, and computes what survives a crash.

The model follows ALICE (Pillai et al., OSDI 2014). In a power cut:

- Flushed data always survives.
- A prefix or an arbitrary subset of a file's unflushed operations survives. The last of them may be
  torn at 512-byte sector boundaries. Each sector is then entirely old or entirely new. Beyond the
  old end of the file, it may also hold zeros or garbage.
- A prefix of a directory's unflushed changes survives. A rename is a single change.
- The outcomes of different files and directories are independent.
"""

import enum
import itertools
import random
from typing import Final, NamedTuple

from ringlog.storage.fs.memory import DirectoryNode, FileNode, Node, write_into

SECTOR_BYTES: Final = 512
PAGE_BYTES: Final = 4096


class CrashMode(enum.Enum):
    """The kind of crash, which decides the fate of unflushed changes."""

    KILL = "kill"
    """Only the process dies. The page cache survives, including its unflushed writes."""
    POWER_CUT = "power cut"
    """A power cut in which each unflushed operation may or may not survive."""
    LOSE_ALL = "lose all"
    """A power cut that loses every unflushed operation."""
    SURVIVE_ALL = "survive all"
    """A power cut that happens just after all unflushed operations have reached the disk."""


class Write(NamedTuple):
    """An unflushed write."""

    position: int
    data: bytes


class Truncate(NamedTuple):
    """An unflushed change of a file's size."""

    size_bytes: int


class Link(NamedTuple):
    """An unflushed creation of a directory entry."""

    name: str
    node: Node


class Unlink(NamedTuple):
    """An unflushed removal of a directory entry."""

    name: str


class Move(NamedTuple):
    """An unflushed rename within a directory."""

    old: str
    new: str
    node: Node


class SimulatedFileNode(FileNode):
    """A file. `content` is the page cache, and `durable` is the data that has been flushed."""

    __slots__ = ("bad_pages", "durable", "failed", "pending", "stale_pages", "unwritten_pages")

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.durable = bytearray()
        self.pending: list[Write | Truncate] = []
        self.failed = False
        self.bad_pages: set[int] = set()
        """The numbers of the unreadable pages. Overwriting a whole page repairs it."""
        self.stale_pages: set[int] = set()
        """The cached pages whose flush has failed."""
        self.unwritten_pages: set[int] = set()
        """Those of them that were new. As on ext4, no flush stores them while they are cached."""

    def is_readable(self, position: int, size_bytes: int) -> bool:
        """Return True if the byte range touches no unreadable page."""
        end = position + size_bytes
        return not any(
            page * PAGE_BYTES < end and position < (page + 1) * PAGE_BYTES
            for page in self.bad_pages
        )

    def note_written(self, position: int, size_bytes: int) -> None:
        """Repair the unreadable pages that a write of this range covers completely."""
        end = position + size_bytes
        self.bad_pages = {
            page
            for page in self.bad_pages
            if not (position <= page * PAGE_BYTES and (page + 1) * PAGE_BYTES <= end)
        }

    def flush(self) -> None:
        """Make all pending operations durable."""
        for operation in self.pending:
            _apply(self.durable, operation)
        self.pending.clear()
        self.blank_unwritten(self.durable)

    def blank_unwritten(self, image: bytearray) -> None:
        """Zero the unwritten pages in an image of this file."""
        for page in map(_page_slice, self.unwritten_pages):
            image[page] = bytes(len(image[page]))

    def drop_cached(self, first_page: int) -> None:
        """Replace the stale pages from `first_page` on with the disk's, unless they are dirty."""
        dropped = {page for page in self.stale_pages if page >= first_page} - self._dirty_pages()
        for page in map(_page_slice, dropped):
            size_bytes = len(self.content[page])
            self.content[page] = self.durable[page][:size_bytes].ljust(size_bytes, b"\0")
        self.stale_pages -= dropped
        self.unwritten_pages -= dropped

    def note_truncated(self, size_bytes: int) -> None:
        """Add a pending truncation, which removes the pages beyond it from the cache."""
        self.pending.append(Truncate(size_bytes))
        self.stale_pages = {page for page in self.stale_pages if page * PAGE_BYTES < size_bytes}
        self.unwritten_pages &= self.stale_pages
        self.bad_pages = {page for page in self.bad_pages if page * PAGE_BYTES < size_bytes}

    def _dirty_pages(self) -> set[int]:
        writes = (operation for operation in self.pending if isinstance(operation, Write))
        return {sector.position // PAGE_BYTES for write in writes for sector in _sectors(write)}

    def lose_pages(self) -> None:
        """Simulate a failed flush: drop the pending operations but keep them in `content`."""
        lost = {page for page in self._dirty_pages() if page * PAGE_BYTES < len(self.content)}
        self.stale_pages |= lost
        self.unwritten_pages |= {page for page in lost if page * PAGE_BYTES >= len(self.durable)}
        self.pending.clear()
        self.failed = True


class SimulatedDirectoryNode(DirectoryNode):
    """A directory. `entries` is the visible state, and `durable` is the flushed state."""

    __slots__ = ("durable", "failed", "pending")

    def __init__(self) -> None:
        super().__init__()
        self.durable: dict[str, Node] = {}
        self.pending: list[Link | Unlink | Move] = []
        self.failed = False

    def link(self, name: str, node: Node) -> None:
        """Add an entry, which is not durable until the next flush."""
        super().link(name, node)
        self.pending.append(Link(name, node))

    def unlink(self, name: str) -> None:
        """Remove an entry. The removal is not durable until the next flush."""
        super().unlink(name)
        self.pending.append(Unlink(name))

    def move(self, old: str, new: str) -> None:
        """Rename an entry, replacing `new`. The rename is not durable until the next flush."""
        super().move(old, new)
        self.pending.append(Move(old, new, self.entries[new]))

    def flush(self) -> None:
        """Make all pending changes to the entries durable."""
        self.durable = dict(self.entries)
        self.pending.clear()

    def lose_pages(self) -> None:
        """Simulate a failed flush: drop the pending changes but keep them in `entries`."""
        self.pending.clear()
        self.failed = True


def after_kill(node: Node, copies: dict[int, Node]) -> Node:
    """Copy a tree as it is after a process kill: nothing is lost and nothing is flushed.

    Args:
        node: The root of the tree.
        copies: The nodes copied so far, by `id` of the original. Pass an empty dict.
    """
    known = copies.get(id(node))
    if known is not None:
        return known
    if isinstance(node, SimulatedFileNode):
        file = SimulatedFileNode(node.path)
        file.content = bytearray(node.content)
        file.durable = bytearray(node.durable)
        file.pending = list(node.pending)
        file.bad_pages = set(node.bad_pages)
        file.stale_pages = set(node.stale_pages)
        file.unwritten_pages = set(node.unwritten_pages)
        copies[id(node)] = file
        return file
    assert isinstance(node, SimulatedDirectoryNode)
    directory = SimulatedDirectoryNode()
    copies[id(node)] = directory
    directory.entries = {name: after_kill(n, copies) for name, n in node.entries.items()}
    directory.durable = {name: after_kill(n, copies) for name, n in node.durable.items()}
    directory.pending = [
        change
        if isinstance(change, Unlink)
        else change._replace(node=after_kill(change.node, copies))
        for change in node.pending
    ]
    return directory


def after_power_cut(node: Node, path: str, rng: random.Random, mode: CrashMode) -> Node:
    """Copy the tree at `path` as it is after a power cut, using `rng` to choose what survives."""
    if isinstance(node, SimulatedFileNode):
        file = SimulatedFileNode(path)
        file.durable = _surviving_bytes(node, rng, mode)
        node.blank_unwritten(file.durable)
        file.content = bytearray(file.durable)
        file.bad_pages = set(node.bad_pages)
        return file
    assert isinstance(node, SimulatedDirectoryNode)
    entries = dict(node.durable)
    # A failed flush drops the creation of an entry, which stays visible. The next process may then
    # remove or rename a name that the disk has never had.
    for change in node.pending[: _surviving_count(len(node.pending), rng, mode)]:
        if isinstance(change, Link):
            entries[change.name] = change.node
        elif isinstance(change, Unlink):
            entries.pop(change.name, None)
        else:
            entries.pop(change.old, None)
            entries[change.new] = change.node
    directory = SimulatedDirectoryNode()
    for name in sorted(entries):
        below = f"{path}/{name}" if path else name
        directory.durable[name] = after_power_cut(entries[name], below, rng, mode)
    directory.entries = dict(directory.durable)
    return directory


def _page_slice(page: int) -> slice:
    return slice(page * PAGE_BYTES, (page + 1) * PAGE_BYTES)


def _surviving_count(pending: int, rng: random.Random, mode: CrashMode) -> int:
    if mode is CrashMode.POWER_CUT:
        return rng.randint(0, pending)
    return pending if mode is CrashMode.SURVIVE_ALL else 0


def _surviving_bytes(node: SimulatedFileNode, rng: random.Random, mode: CrashMode) -> bytearray:
    image = bytearray(node.durable)
    if mode is CrashMode.POWER_CUT and rng.getrandbits(1):
        kept = [operation for operation in node.pending if rng.getrandbits(1)]
        torn = kept.pop() if kept else None
        ordered = False
    else:
        count = _surviving_count(len(node.pending), rng, mode)
        kept = node.pending[:count]
        torn = (
            node.pending[count]
            if mode is CrashMode.POWER_CUT and count < len(node.pending)
            else None
        )
        ordered = True
    for operation in kept:
        _apply(image, operation)
    if isinstance(torn, Write):
        _apply_torn(image, torn, rng, ordered=ordered)
    return image


def _apply(image: bytearray, operation: Write | Truncate) -> None:
    if isinstance(operation, Write):
        write_into(image, [operation.data], operation.position)
    elif operation.size_bytes <= len(image):
        del image[operation.size_bytes :]
    else:
        image.extend(bytes(operation.size_bytes - len(image)))


def _apply_torn(image: bytearray, write: Write, rng: random.Random, *, ordered: bool) -> None:
    """Apply some sectors of a write: a prefix if `ordered`, otherwise any subset.

    The new file size may have reached the disk without the data. Lost sectors beyond the old end of
    the file then contain zeros or garbage.
    """
    sectors = _sectors(write)
    if ordered:
        kept = sectors[: rng.randint(0, len(sectors))]
    else:
        kept = [sector for sector in sectors if rng.getrandbits(1)]
    old_end = len(image)
    if rng.getrandbits(1):  # the new size reached the disk, for some or all sectors
        end = rng.choice(sectors)
        new_end = max(old_end, end.position + len(end.data))
        fill = rng.randbytes if rng.getrandbits(1) else bytes
        image.extend(fill(new_end - old_end))
    for sector in kept:
        write_into(image, [sector.data], sector.position)


def _sectors(write: Write) -> list[Write]:
    end = write.position + len(write.data)
    first_edge = (write.position // SECTOR_BYTES + 1) * SECTOR_BYTES
    edges = [write.position, *range(first_edge, end, SECTOR_BYTES), end]
    return [
        Write(start, write.data[start - write.position : stop - write.position])
        for start, stop in itertools.pairwise(edges)
    ]
