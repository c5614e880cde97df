"""The catalogues of a history: numbered objects that each list all its spans at one time.

A number can be created only once, and each has a spare copy. A copy of the cluster may have written
some of them, so only the one that the registry names is served (`lineage.py`).
"""

import re
from collections.abc import Iterator
from contextlib import suppress

from ringlog.archive import formats
from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.formats import Copy
from ringlog.archive.lineage import is_named
from ringlog.storage.errors import DamagedState

_NAME = re.compile(r"([0-9]{12})(-spare)?")


class Catalogues:
    """Those of one history. Methods block, and raise StoreFailed."""

    def __init__(self, archive: Archive, topic_uuid: bytes, history: int) -> None:
        self._archive = archive
        self._folder = f"{archive.history_folder(topic_uuid, history)}/catalogues"

    def numbers(self, at_least: int = 0) -> set[int]:
        """Return the numbers in the store, leaving out those below `at_least`."""
        keys = self._archive.keys(self._folder, after=self.key(at_least))
        names = (_NAME.fullmatch(key.rpartition("/")[2]) for key in keys)
        return {int(name[1]) for name in names if name}

    def newest_number(self, at_least: int) -> int:
        """Return the highest number in the store, or `at_least` if that is higher."""
        return max(self.numbers(at_least), default=at_least)

    def intact_copies(self, number: int) -> Iterator[Copy]:
        """Yield a catalogue once for each of its two objects that is intact."""
        for key in self._keys(number):
            with suppress(DamagedState):
                yield formats.decode_catalogue(key, self._archive.read(key))

    def find(self, number: int, checksum: str) -> Copy | None:
        """Return the catalogue with this number and checksum, if the store has it."""
        copies = self.intact_copies(number)
        return next((one for one in copies if is_named(one, number, checksum)), None)

    def absent(self, number: int) -> StoreFailed:
        """Return the error for a store without a catalogue, which is most likely another store."""
        return StoreFailed(
            f"the object store has no intact catalogue {self.key(number)}",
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
        return (key for key in self._archive.keys(self._folder) if key < self.key(number))

    def key(self, number: int) -> str:
        """Return the key of a catalogue's first copy."""
        return f"{self._folder}/{number:012}"

    def _keys(self, number: int) -> tuple[str, str]:
        return self.key(number), f"{self.key(number)}-spare"
