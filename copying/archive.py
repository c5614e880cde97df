"""One cluster's backup in an object store: reading, writing and deleting its objects.

Checkpoints are numbered, and a number can be created only once. Of two brokers that both act as
controller, one therefore fails to write its checkpoint, and its packs are never referred to.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.copying import formats
from ringlog.copying.formats import Checkpoint, Extent, Span
from ringlog.copying.stores import PAGE_KEYS, ObjectStore
from ringlog.storage.errors import DamagedState
from ringlog.storage.types import Buffer

CREATE_ATTEMPTS = 3

_PACK = re.compile(r"(?P<span>(?P<number>\d+)-[0-9a-f]+)-(?P<index>\d+)(?P<unfinished>\..*)?")


class StoreFailed(RinglogError):
    """The object store is unreachable, or has refused a request."""


class PackName(NamedTuple):
    """What the key of a pack says."""

    key: str
    span: str
    number: int
    """The first checkpoint that could list its span."""
    position: int
    is_finished: bool
    """False for a temporary file in a directory."""


@contextmanager
def _trying_to(what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StoreFailed(
            f"cannot {what} in the object store: {error}",
            hint="check its URL, its keys and permissions, and its free space",
        ) from None


class Archive:
    """The objects of one cluster. Methods block, and raise StoreFailed."""

    def __init__(self, store: ObjectStore, cluster_id: str) -> None:
        self.cluster_id = cluster_id
        self._store = store

    @classmethod
    def all_in(cls, store: ObjectStore) -> list["Archive"]:
        """Return the backups in a store, including any without a checkpoint."""
        with _trying_to("list the backups"):
            found = [cls(store, name) for name in sorted(store.folders()) if name != "lost+found"]
        return [one for one in found if one.exists()]

    def exists(self) -> bool:
        """Return True if a cluster has written here. The probe is its first and last object."""
        return self._has(f"{self.cluster_id}/probe") or any(self.ascending())

    def probe(self) -> None:
        """Refuse a store that lets an object be created twice."""
        with _trying_to("write"):
            if all(self._store.create(f"{self.cluster_id}/probe", b"") for _ in range(2)):
                raise StoreFailed(
                    "the object store overwrote an object that it was asked only to create",
                    hint="use one that supports conditional writes (If-None-Match)",
                )

    def ascending(self) -> Iterator[int]:
        """Yield the numbers of the checkpoints, oldest first. Pages are listed on demand."""
        with _trying_to("list the checkpoints"):
            for key in self._store.under(f"{self.cluster_id}/checkpoints"):
                if re.fullmatch(r"/[0-9]{12}", key[-13:]):
                    yield int(key[-12:])

    def has_checkpoint(self, number: int) -> bool:
        """Return True if a checkpoint exists, even if it is corrupt."""
        return self._has(self.checkpoint_key(number))

    def checkpoint(self, number: int) -> Checkpoint:
        """Read a checkpoint. Raises DamagedState if it is missing or corrupt."""
        key = self.checkpoint_key(number)
        return formats.decode_checkpoint(key, self._read(key))

    def last_intact(
        self, numbers: Sequence[int], on_damage: Callable[[DamagedState], None]
    ) -> Checkpoint | None:
        """Return the last of these checkpoints that can be read."""
        for number in reversed(numbers):
            try:
                return self.checkpoint(number)
            except DamagedState as error:
                on_damage(error)
        return None

    def last_up_to(
        self, numbers: Sequence[int], time_ms: int, on_damage: Callable[[DamagedState], None]
    ) -> Checkpoint | None:
        """Return the last intact one of these checkpoints up to a time, by binary search."""
        best = None
        while numbers:
            middle = len(numbers) // 2
            found = self.last_intact(numbers[: middle + 1], on_damage)
            if found is not None and found.time_ms > time_ms:
                numbers = numbers[: numbers.index(found.number)]
            else:
                best = found or best
                numbers = numbers[middle + 1 :]
        return best

    def add_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Write a checkpoint, unless its number is taken."""
        key = self.checkpoint_key(checkpoint.number)
        self.create(key, formats.encode_checkpoint(key, checkpoint))

    def pack(self, topic_uuid: bytes, span: Span, index: int) -> list[tuple[Extent, memoryview]]:
        """Read a pack. Raises DamagedState if it is missing or corrupt."""
        key = self.pack_key(topic_uuid, span, index)
        return list(formats.decode_pack(key, self._read(key)))

    def packs(self, after: str = "") -> Iterator[PackName]:
        """Yield the packs in the order of their keys. Pages are listed on demand."""
        with _trying_to("list the packs"):
            for key in self._store.under(f"{self.cluster_id}/topics", after):
                if name := _PACK.fullmatch(key.rpartition("/")[2]):
                    yield PackName(
                        key=key,
                        span=name["span"],
                        number=int(name["number"]),
                        position=int(name["index"]),
                        is_finished=not name["unfinished"],
                    )

    def delete(self, keys: Iterable[str], pause: Callable[[], None] = lambda: None) -> int:
        """Delete objects, and return their number. `pause` is called before each request."""
        left = iter(keys)
        count = 0
        with _trying_to("delete objects"):
            while some := list(islice(left, PAGE_KEYS)):
                pause()
                self._store.delete(some)
                count += len(some)
        return count

    def delete_all(self) -> int:
        """Delete the backup, and return the number of objects. It can be repeated."""
        count = self.delete(self._store.under(f"{self.cluster_id}/checkpoints"))
        count += self.delete(pack.key for pack in self.packs())
        return count + self.delete([f"{self.cluster_id}/probe"])

    def checkpoint_key(self, number: int) -> str:
        """Return the key of a checkpoint."""
        return f"{self.cluster_id}/checkpoints/{number:012}"

    def span_prefix(self, topic_uuid: bytes, span: Span) -> str:
        """Return the start of the keys of a span's packs."""
        return f"{self.cluster_id}/topics/{topic_uuid.hex()}/{span.name}"

    def pack_key(self, topic_uuid: bytes, span: Span, index: int) -> str:
        """Return the key of a pack."""
        return f"{self.span_prefix(topic_uuid, span)}-{index:03}"

    def _has(self, key: str) -> bool:
        try:
            self._read(key)
        except DamagedState:
            return False
        return True

    def _read(self, key: str) -> Buffer:
        with _trying_to(f"read {key}"):
            try:
                return self._store.read(key)
            except FileNotFoundError:
                cause = "the object is missing"
                raise DamagedState(cause, path=key, hint=formats.REPAIR_HINT) from None

    def create(self, key: str, data: bytes) -> None:
        """Write an object, unless its key is taken."""
        with _trying_to(f"write {key}"):
            for _ in range(CREATE_ATTEMPTS):
                # A retry after a lost response finds its own object. S3 also refuses a write
                # during a conflicting request, which may leave no object, and asks for a retry.
                if self._store.create(key, data):
                    return
                with suppress(FileNotFoundError):
                    if self._store.read(key) == data:
                        return
                    raise StoreFailed(f"another broker has written {key}", hint="try again")
            raise OSError("the store neither takes the object nor has it")
