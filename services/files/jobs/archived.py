"""Which earlier deliveries a new file may be an archive of, judged by its name and time.

Archiving moves, renames, copies, compresses or unpacks a delivery, and leaves only its time of
modification. bzip2 and older versions of zstd round that down to a whole second. The caller must
also compare the rows. This module does no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath
from typing import NamedTuple

from ringlog.services.files.folders import uncompressed
from ringlog.services.files.jobs import names
from ringlog.services.files.jobs.signs import has_copied_time
from ringlog.services.files.jobs.snapshots import Snapshot

_SECOND_NS = 10**9


class Delivery(NamedTuple):
    """A file that has been sent, or that this run sends."""

    name: str
    modified_ns: int
    is_gone: bool
    """Whether no file of this run continues it."""


class Deliveries[T]:
    """An index of deliveries, each with a value of the caller's.

    Thousands of files can share a second or a name, so each lookup has a key of its own.
    """

    def __init__(self) -> None:
        self._index = defaultdict[tuple[object, ...], list[tuple[Delivery, T]]](list)
        self._compressions: dict[str, None] = {}

    def add(self, delivery: Delivery, value: T) -> None:
        """Add a delivery."""
        name = delivery.name
        second = delivery.modified_ns // _SECOND_NS
        compression = _compression(name)
        self._compressions[compression] = None
        keys: list[tuple[object, ...]] = [("time and name", second, compression, _plain_name(name))]
        if delivery.is_gone:
            keys += [("time", second, compression), ("name", compression, _plain_name(name))]
        else:
            keys.append(("path", name))
        for key in keys:
            self._index[key].append((delivery, value))

    def with_time_of(self, file: Snapshot) -> Iterator[T]:
        """Yield the deliveries whose time of modification `file` has kept, the likeliest first."""
        modified_ns = file.status.st_mtime_ns
        second = modified_ns // _SECOND_NS
        name = _plain_name(file.name)
        own = _compression(file.name)
        others = [one for one in self._compressions if one != own]
        sources = [*others, own] if has_copied_time(file) else others
        keys: list[tuple[object, ...]] = [("time and name", second, one, name) for one in sources]
        keys += [
            ("time and name", second, one, base) for base in names.bases(name) for one in others
        ]
        # Files that are written together share a time. So with any other name, the original must
        # be gone.
        keys += [("time", second, one) for one in sources]
        for delivery, value in self._find(keys, file):
            # Two plain copies, such as `north/sales` and `south/sales`, are two deliveries.
            is_archived = delivery.is_gone or _compression(delivery.name) != own
            if is_archived and modified_ns in {delivery.modified_ns, second * _SECOND_NS}:
                yield value

    def with_name_of(self, file: Snapshot) -> Iterator[T]:
        """Yield the deliveries that a pipe or a library, which keep no time, may have compressed.

        The original must be gone, or beside `file`. Anywhere else, it may be another day's.
        """
        if _compression(file.name):
            keys = [("path", uncompressed(file.name)), ("name", "", _plain_name(file.name))]
            yield from (value for _, value in self._find(keys, file))

    def _find(
        self, keys: Iterable[tuple[object, ...]], file: Snapshot
    ) -> Iterator[tuple[Delivery, T]]:
        fields = names.fields_of(file.name)
        for key in keys:
            for delivery, value in self._index.get(key, ()):
                if names.fields_of(delivery.name) == fields:
                    yield delivery, value


def _compression(name: str) -> str:
    return name.removeprefix(uncompressed(name))


def _plain_name(name: str) -> str:
    return PurePosixPath(uncompressed(name)).name
