"""The catalogues of a history: numbered objects that each list all its spans at one time.

Each continues the one before it, and a number can be created only once. So they form one chain,
even if two brokers act as controller or the registry goes back, and a span that one of them drops
never returns. Like a checkpoint, each has a spare copy.
"""

import re
from collections.abc import Iterator
from contextlib import suppress

from ringlog.copying import formats
from ringlog.copying.archive import Archive, StoreFailed
from ringlog.copying.formats import Copy
from ringlog.storage.errors import DamagedState

_NAME = re.compile(r"([0-9]{12})(-spare)?")


class Catalogues:
    """Those of one history. Methods block, and raise StoreFailed."""

    def __init__(self, archive: Archive, topic_uuid: bytes, history: int) -> None:
        self._archive = archive
        self._folder = f"{archive.history_folder(topic_uuid, history)}/catalogues"

    def newest_number(self, at_least: int) -> int:
        """Return the highest number in the store, or `at_least` if that is higher."""
        keys = self._archive.keys(self._folder, after=self._keys(at_least)[0])
        names = (_NAME.fullmatch(key.rpartition("/")[2]) for key in keys)
        return max((int(name[1]) for name in names if name), default=at_least)

    def intact_copies(self, number: int) -> Iterator[Copy]:
        """Yield a catalogue once for each of its two objects that is intact."""
        for key in self._keys(number):
            with suppress(DamagedState):
                yield formats.decode_catalogue(key, self._archive.read(key))

    def read(self, at_least: int) -> Copy:
        """Return a catalogue, or the newest if that one has expired or is damaged."""
        found = next(self.intact_copies(at_least), None)
        if found is None and (newest := self.newest_number(at_least)) > at_least:
            found = next(self.intact_copies(newest), None)
        if found is None:
            raise self.absent(at_least)
        return found

    def absent(self, number: int) -> StoreFailed:
        """Return the error for a store without a catalogue, which is most likely another store."""
        return StoreFailed(
            f"the object store has no intact catalogue {self._keys(number)[0]}",
            hint="mount the store that holds this topic's history, or correct object_store",
        )

    def add(self, copy: Copy) -> None:
        """Write a catalogue, unless its number is taken."""
        for key in self._keys(copy.catalogue):
            self._archive.create(key, formats.encode_catalogue(key, copy))

    def read_back(self, copy: Copy) -> None:
        """Raise StoreFailed unless readers will find this catalogue under its number."""
        if next(self.intact_copies(copy.catalogue), None) != copy:
            raise self.absent(copy.catalogue)

    def keys_below(self, number: int) -> Iterator[str]:
        """Yield the keys of the earlier catalogues."""
        return (key for key in self._archive.keys(self._folder) if key < self._keys(number)[0])

    def _keys(self, number: int) -> tuple[str, str]:
        key = f"{self._folder}/{number:012}"
        return key, f"{key}-spare"
