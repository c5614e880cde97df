"""Which positions a file may continue, judged by its name and status. This module does no I/O.

Equal rows alone prove nothing, because a new file can repeat those of an earlier one.
"""

import enum
from collections import defaultdict
from collections.abc import Iterator, Mapping

from ringlog.client.jobs.positions import FileState
from ringlog.services.files.folders import uncompressed
from ringlog.services.files.jobs import names
from ringlog.services.files.jobs.snapshots import Snapshot


class Sign(enum.IntEnum):
    """Why a file may be an earlier one, the strongest reason first."""

    INODE = enum.auto()
    NAME_AND_TIME = enum.auto()
    NAME = enum.auto()
    TIME = enum.auto()
    RELATED_NAME = enum.auto()
    NAME_OF_A_ROTATED_LOG = enum.auto()


def has_copied_time(file: Snapshot) -> bool:
    """Return True if a file's time of modification can show what it was made from.

    Unpacked files share whole seconds, and files that are written together can share any time.
    Only a copy has a time from before its creation.
    """
    modified_ns = file.status.st_mtime_ns
    return modified_ns % 10**9 != 0 and modified_ns < (file.born_ns or file.status.st_ctime_ns)


class Signs:
    """An index of the files that earlier runs have read, and that have changed or are gone."""

    def __init__(
        self, states: Mapping[str, FileState], present: set[str], logs: Mapping[str, str]
    ) -> None:
        """`present` has the names of all files, and `logs` the bases of those that have changed."""
        self._states = states
        self._present = present
        self._logs = logs
        self._rotated = set(logs.values())
        self._parts = defaultdict[tuple[str, object], list[str]](list)
        for part, state in states.items():
            plain = uncompressed(state.name)
            keys = [("inode", state.inode), ("time", state.modified_ns), ("name", plain)]
            keys += [("shortened", name) for name in names.shortened(plain)]
            keys += [("base", base) for base in names.bases(plain)]
            for key in keys:
                self._parts[key].append(part)

    def of(self, file: Snapshot) -> dict[str, Sign]:
        """Return the strongest sign for each part that has one."""
        found: dict[str, Sign] = {}
        for part, sign in self._all(file):
            found[part] = min(sign, found.get(part, sign))
        return found

    def _all(self, file: Snapshot) -> Iterator[tuple[str, Sign]]:
        for part, state in self._find("inode", file.status.st_ino):
            if self._is_same_inode(file, state):
                yield part, Sign.INODE
        if has_copied_time(file):
            for part, state in self._find("time", file.status.st_mtime_ns):
                if names.fields_of(file.name) == names.fields_of(state.name):
                    yield part, Sign.TIME
        for part, state in self._with_related_names(file.name):
            if state.name != file.name:
                yield part, Sign.RELATED_NAME
            elif state.modified_ns == file.status.st_mtime_ns:
                yield part, Sign.NAME_AND_TIME
            elif not state.is_replaced:
                yield part, Sign.NAME_OF_A_ROTATED_LOG if file.name in self._rotated else Sign.NAME

    def _is_same_inode(self, file: Snapshot, state: FileState) -> bool:
        if file.born_ns and state.born_ns:
            return file.born_ns == state.born_ns
        # This may be a new file with a deleted one's inode, unless it is unmodified or has made
        # room for another.
        is_displaced = state.name != file.name and state.name in self._present
        return state.modified_ns == file.status.st_mtime_ns or is_displaced

    def _with_related_names(self, name: str) -> Iterator[tuple[str, FileState]]:
        for earlier in (uncompressed(name), *names.bases(name)):
            # The command may now name a folder further up or down.
            yield from self._find("shortened", earlier)
            for shorter in (earlier, *names.shortened(earlier)):
                yield from self._find("name", shorter)
        for base in names.bases(name) if name in self._logs else ():
            if number := names.counter(name, base):
                for part, state in self._find("base", base):
                    if names.counter(state.name, base) in range(number):
                        yield part, state

    def _find(self, kind: str, value: object) -> list[tuple[str, FileState]]:
        return [(part, self._states[part]) for part in self._parts.get((kind, value), ())]
