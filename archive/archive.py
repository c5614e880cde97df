"""One cluster's backup in an object store: reading, writing and deleting its objects.

Checkpoints are numbered, and a number can be created only once. Of two brokers that both act as
controller, one therefore fails to write its checkpoint, and its packs are never referred to.

The winner then writes a spare copy of the checkpoint. It is read if the first is damaged, and it
shows that the checkpoint existed if the first is missing.

An object is *damaged* if it is missing, corrupt or unreadable. Servers with checksums of their own
never send corrupt bytes, but fail the read. So an object is unreadable if its reads keep failing
for no known reason while other objects can be read. Any other failure is one of the store.
"""

import errno
import heapq
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import groupby, islice
from typing import NamedTuple

from ringlog.archive import formats
from ringlog.archive.formats import Checkpoint, Span
from ringlog.archive.packs import Extent, Pack, PackIndex, Part, decode_pack, read_index, read_parts
from ringlog.archive.store_errors import BucketError
from ringlog.archive.stores import PAGE_KEYS, ObjectStore
from ringlog.client.errors import RinglogError
from ringlog.storage.errors import DamagedState
from ringlog.storage.types import Buffer

CREATE_ATTEMPTS = 3
READ_ATTEMPTS = 3
RETRY_S = 1
WITNESSES = 4
"""The most objects of each kind that are tried to see whether the store works."""
MAX_CAUSE = 300


_PACK = re.compile(
    r"(?P<span>(?P<number>\d+)-(?:page)?[0-9a-f]+)-(?P<index>\d+)(?P<unfinished>\..*)?"
)


class StoreFailed(RinglogError):
    """The object store is unreachable, or has refused a request."""


class UnexplainedFailure(StoreFailed):
    """A server has failed a request for no known reason, as some do if the object is corrupt."""


class Unreadable(DamagedState):
    """The store has this object and works, but cannot read all of it."""


class PackName(NamedTuple):
    """What the key of a pack says."""

    key: str
    span: str
    number: int
    """The first checkpoint that could list its span."""
    position: int
    is_finished: bool
    """False for a temporary file in a directory."""

    @property
    def folder(self) -> str:
        """The folder of its topic or history."""
        return self.key.rpartition("/")[0]

    @property
    def prefix(self) -> str:
        """The start of the keys of its span."""
        return f"{self.folder}/{self.span}"


@contextmanager
def _trying_to(what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        hint = "check its URL, its keys and permissions, and its free space"
        if isinstance(error, BucketError):
            hint = error.hint
        kind = StoreFailed if isinstance(error, BucketError) or error.errno else UnexplainedFailure
        raise kind(f"cannot {what} in the object store: {error}", hint=hint) from None


@contextmanager
def _reading(key: str) -> Iterator[None]:
    """Raise DamagedState for a fault of this one object, and StoreFailed for any other."""
    with _trying_to(f"read {key}"):
        try:
            yield
        except FileNotFoundError:
            raise formats.missing(key) from None
        except OSError as error:
            if error.errno not in {errno.EIO, errno.EBADMSG}:  # how a disk reports a bad sector
                raise
            cause = f"the object cannot be read: {error.strerror}"
            raise Unreadable(cause, path=key, hint=formats.SKIP_HINT) from None


def _disappeared(number: int) -> StoreFailed:
    return StoreFailed(
        f"checkpoint {number} has disappeared from the store",
        hint="check that the store is mounted, and try again",
    )


class Archive:
    """The objects of one cluster. Methods block, and raise StoreFailed."""

    def __init__(self, store: ObjectStore, cluster_id: str) -> None:
        self.cluster_id = cluster_id
        self.shared_key = f"{cluster_id}/shared"
        """The key of the note that stops all expiry. See `broker/backup/clones.py`."""
        self._store = store

    @classmethod
    def all_in(cls, store: ObjectStore) -> list[Archive]:
        """Return the backups in a store, including any without a checkpoint."""
        with _trying_to("list the backups"):
            found = [cls(store, name) for name in sorted(store.folders()) if name != "lost+found"]
        return [one for one in found if one.exists()]

    def exists(self) -> bool:
        """Return True if a cluster has written here. The probe is its first and last object."""
        return self.has(f"{self.cluster_id}/probe") or any(self.ascending())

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
        both = heapq.merge(self._numbers_in("checkpoints"), self._numbers_in("spares"))
        return (number for number, _ in groupby(both))

    def _numbers_in(self, folder: str) -> Iterator[int]:
        with _trying_to("list the checkpoints"):
            for key in self._store.under(f"{self.cluster_id}/{folder}"):
                if re.fullmatch(r"/[0-9]{12}", key[-13:]):
                    yield int(key[-12:])

    def has_checkpoint(self, number: int) -> bool:
        """Return True if a checkpoint exists, even if it is corrupt."""
        return self.has(self.checkpoint_key(number)) or self.has(self.spare_key(number))

    def checkpoint(self, number: int) -> Checkpoint:
        """Read a checkpoint. Raises DamagedState if both copies are damaged."""
        keys = (self.checkpoint_key(number), self.spare_key(number))
        errors: dict[str, Exception] = {}
        for key in keys:
            try:
                return formats.decode_checkpoint(key, self._read_once(key))
            except (DamagedState, StoreFailed) as error:
                errors[key] = error
        for key in keys:
            if isinstance(errors[key], UnexplainedFailure):
                try:
                    return formats.decode_checkpoint(key, self.read(key))
                except DamagedState as error:
                    errors[key] = error
        # A copy that the store has failed to deliver may still be intact.
        failures = (one for one in errors.values() if isinstance(one, StoreFailed))
        raise next(failures, errors[keys[0]])

    def check_mounted(self, checkpoint: Checkpoint) -> None:
        """Raise StoreFailed unless the store still has a checkpoint that was read from it.

        Every object is missing from a share that has been unmounted, which is not damage.
        """
        with suppress(DamagedState):
            # The mount point may have an attempt at that number from an earlier unmount.
            found = self.checkpoint(checkpoint.number)
            if (found.writer, found.time_ms) == (checkpoint.writer, checkpoint.time_ms):
                return
        raise _disappeared(checkpoint.number)

    def check_exists(self, number: int) -> None:
        """Raise StoreFailed unless the store still has a checkpoint, which may be corrupt."""
        if not self.has_checkpoint(number):
            raise _disappeared(number)

    def check(self, key: str) -> None:
        """Read an object in little memory. Raises DamagedState if it is missing or corrupt."""
        self._with_retries(key, self._check_once)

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
        self,
        numbers: Sequence[int],
        is_too_late: Callable[[Checkpoint], bool],
        on_damage: Callable[[DamagedState], None],
    ) -> Checkpoint | None:
        """Return the last intact checkpoint that is not too late, by binary search."""
        best = None
        while numbers:
            middle = len(numbers) // 2
            found = self.last_intact(numbers[: middle + 1], on_damage)
            if found is not None and is_too_late(found):
                numbers = numbers[: numbers.index(found.number)]
            else:
                best = found or best
                numbers = numbers[middle + 1 :]
        return best

    def add_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Write a checkpoint, unless its number is taken."""
        for key in self._keys_of(checkpoint):
            self.create(key, formats.encode_checkpoint(key, checkpoint))

    def read_back(self, checkpoint: Checkpoint) -> None:
        """Raise StoreFailed unless the store has every copy of a new checkpoint."""
        for key in self._keys_of(checkpoint):
            with suppress(DamagedState):
                if bytes(self.read(key)) == formats.encode_checkpoint(key, checkpoint):
                    continue
            raise _disappeared(checkpoint.number)

    def _keys_of(self, checkpoint: Checkpoint) -> Iterator[str]:
        yield self.checkpoint_key(checkpoint.number)
        if checkpoint.has_spare:
            yield self.spare_key(checkpoint.number)

    def pack(self, topic_uuid: bytes, span: Span, index: int) -> Pack:
        """Read a pack, or what is left of it. A page in place of a span is a damaged one."""
        key = self.pack_key(topic_uuid, span, index)
        if span.page is not None:
            return Pack([], formats.damaged_page(key))
        try:
            return decode_pack(key, self.read(key))
        except Unreadable as error:
            left = decode_pack(key, self._readable_start(key))
            return left._replace(damage=error) if left.damage else left
        except DamagedState as error:
            return Pack([], error)

    def pack_index(self, key: str) -> PackIndex:
        """Read the index of a history's pack. Raises DamagedState."""
        return read_index(key, partial(self._read_range, key))

    def pack_parts(self, key: str, index: PackIndex, extents: Sequence[Extent]) -> list[Part]:
        """Read some extents of such a pack. Raises DamagedState."""
        return read_parts(key, partial(self._read_range, key), index, extents)

    def keys(self, folder: str, after: str = "") -> Iterator[str]:
        """Yield the keys in a folder, in order. Pages are listed on demand."""
        with _trying_to(f"list {folder}"):
            yield from self._store.under(folder, after)

    def history_packs(self, topic_uuid: bytes, history: int) -> Iterator[PackName]:
        """Yield the packs of a history, in any order. `packs` never has these."""
        return self._packs_in(
            self._store.unordered(f"{self.history_folder(topic_uuid, history)}/packs")
        )

    def packs(self, after: str = "", topic_uuid: bytes = b"") -> Iterator[PackName]:
        """Yield the packs of all topics or one, by their keys. Pages are listed on demand."""
        folder = f"{self.cluster_id}/topics/{topic_uuid.hex()}".rstrip("/")
        return self._packs_in(self._store.under(folder, after))

    def _packs_in(self, keys: Iterator[str]) -> Iterator[PackName]:
        with _trying_to("list the packs"):
            for key in keys:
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

    def delete_all(self, *, with_histories: bool = False) -> int:
        """Delete the backup, and return the number of objects. It can be repeated."""
        count = self.delete(self._store.under(f"{self.cluster_id}/checkpoints"))
        count += self.delete(self._store.under(f"{self.cluster_id}/spares"))
        count += self.delete(pack.key for pack in self.packs())
        if with_histories:
            count += self.delete(self.keys(f"{self.cluster_id}/history"))
        if self.has_histories():
            return count  # the probe stays, so that they can still be found
        if self.has(self.shared_key):
            count += self.delete([self.shared_key])
        return count + self.delete([f"{self.cluster_id}/probe"])

    def has_histories(self) -> bool:
        """Return True if the store has objects of the cluster's tiered topics."""
        return any(self.keys(f"{self.cluster_id}/history"))

    def checkpoint_key(self, number: int) -> str:
        """Return the key of a checkpoint."""
        return f"{self.cluster_id}/checkpoints/{number:012}"

    def spare_key(self, number: int) -> str:
        """Return the key of a checkpoint's second copy."""
        return f"{self.cluster_id}/spares/{number:012}"

    def history_folder(self, topic_uuid: bytes, history: int) -> str:
        """Return the folder with the packs and catalogues of a history."""
        return f"{self.cluster_id}/history/{topic_uuid.hex()}-{history}"

    def span_prefix(self, topic_uuid: bytes, span: Span) -> str:
        """Return the start of the keys of a span's packs."""
        if span.history:
            return f"{self.history_folder(topic_uuid, span.history)}/packs/{span.name}"
        return f"{self.cluster_id}/topics/{topic_uuid.hex()}/{span.name}"

    def pack_key(self, topic_uuid: bytes, span: Span, index: int) -> str:
        """Return the key of a pack."""
        return f"{self.span_prefix(topic_uuid, span)}-{index:03}"

    def pack_keys(self, topic_uuid: bytes, span: Span) -> list[str]:
        """Return the keys of a span's packs, or of a page's copies."""
        return [self.pack_key(topic_uuid, span, index) for index in range(span.packs)]

    def has(self, key: str) -> bool:
        """Return True if an object exists, even if it is corrupt or unreadable."""
        try:
            self.read(key)
        except DamagedState as error:
            return isinstance(error, Unreadable)
        return True

    def read(self, key: str) -> Buffer:
        """Return an object without checking it. Raises DamagedState if it cannot be had."""
        return self._with_retries(key, self._read_once)

    def _read_range(self, key: str, position: int, size_bytes: int) -> Buffer:
        def read_once(_key: str) -> Buffer:
            with _reading(key):
                return self._store.read_range(key, position, size_bytes)

        return self._with_retries(key, read_once)

    def _read_once(self, key: str) -> Buffer:
        with _reading(key):
            return self._store.read(key)

    def _check_once(self, key: str) -> None:
        with _reading(key):
            formats.check_object(key, self._store.chunks(key))

    def _readable_start(self, key: str) -> bytes:
        data = bytearray()
        with suppress(DamagedState, UnexplainedFailure), _reading(key):
            for piece in self._store.chunks(key):
                data += piece
        return bytes(data)

    def _with_retries[T](self, key: str, read: Callable[[str], T]) -> T:
        """Call `read`. Raises Unreadable if it keeps failing between reads that succeed."""
        failures = 0
        while True:
            try:
                return read(key)
            except UnexplainedFailure as error:
                if not self._can_read_other_than(key):
                    raise
                failures += 1
                if failures == READ_ATTEMPTS:
                    reason = error.cause.partition(": ")[2][-MAX_CAUSE:]
                    cause = f"the object cannot be read, although others can: {reason}"
                    raise Unreadable(cause, path=key, hint=formats.SKIP_HINT) from None
            time.sleep(failures * RETRY_S)  # noqa: TID251 the store's methods block anyway

    def _can_read_other_than(self, key: str) -> bool:
        # The probe proves nothing: a server can deliver an empty object without its disks.
        for folder in ("checkpoints", "spares", "topics"):
            with _trying_to("list the objects"):
                others = list(islice(self._store.under(f"{self.cluster_id}/{folder}"), WITNESSES))
            for other in others:
                if other != key:
                    with suppress(DamagedState, UnexplainedFailure):
                        self._check_once(other)
                        return True
        return False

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
