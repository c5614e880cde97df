"""One cluster's backup in an object store: reading and writing its objects, and deleting old ones.

Checkpoints are numbered, and a number can be created only once. Of two brokers that both act as
controller, one therefore fails to write its checkpoint, and its packs are never referred to.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

from ringlog.client.errors import RinglogError
from ringlog.copying import formats
from ringlog.copying.formats import Checkpoint, Extent, Span
from ringlog.copying.stores import ObjectStore
from ringlog.storage.errors import DamagedState
from ringlog.storage.types import Buffer

_PACK = re.compile(r"(?P<span>(?P<number>\d+)-[0-9a-f]+)-(?P<index>\d+)(?P<unfinished>\..*)?")
_DELETED_AT_ONCE = 1_000


class StoreFailed(RinglogError):
    """The object store is unreachable, or has refused a request."""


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
        """Return the backups in a store that have a checkpoint."""
        with _trying_to("list the backups"):
            found = [cls(store, name) for name in sorted(store.folders()) if name != "lost+found"]
        return [one for one in found if one.numbers()]

    def probe(self) -> None:
        """Refuse a store that lets an object be created twice."""
        with _trying_to("write"):
            if all(self._store.create(f"{self.cluster_id}/probe", b"") for _ in range(2)):
                raise StoreFailed(
                    "the object store overwrote an object that it was asked only to create",
                    hint="use one that supports conditional writes (If-None-Match)",
                )

    def numbers(self) -> list[int]:
        """Return the numbers of the checkpoints, newest first."""
        with _trying_to("list the checkpoints"):
            names = [key[-13:] for key in self._store.under(f"{self.cluster_id}/checkpoints")]
        return sorted((int(one[1:]) for one in names if re.fullmatch(r"/\d+", one)), reverse=True)

    def checkpoint(self, number: int) -> Checkpoint:
        """Read a checkpoint. Raises DamagedState if it is missing or corrupt."""
        key = self._checkpoint_key(number)
        return formats.decode_checkpoint(key, self._read(key))

    def checkpoints(self, on_damage: Callable[[DamagedState], None]) -> Iterator[Checkpoint]:
        """Yield the checkpoints that are intact, newest first."""
        for number in self.numbers():
            try:
                yield self.checkpoint(number)
            except DamagedState as error:
                on_damage(error)

    def add_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Write a checkpoint, unless its number is taken."""
        key = self._checkpoint_key(checkpoint.number)
        self._create(key, formats.encode_checkpoint(key, checkpoint))

    def pack(self, topic_uuid: bytes, span: Span, index: int) -> list[tuple[Extent, memoryview]]:
        """Read a pack. Raises DamagedState if it is missing or corrupt."""
        key = self._pack_key(topic_uuid, span, index)
        return list(formats.decode_pack(key, self._read(key)))

    def add_pack(
        self, topic_uuid: bytes, span: Span, parts: Sequence[tuple[Extent, Buffer]]
    ) -> int:
        """Write the next pack of a span, and return its size."""
        key = self._pack_key(topic_uuid, span, span.packs)
        data = formats.encode_pack(key, parts)
        self._create(key, data)
        return len(data)

    def expire(self, newest: int, before_ms: int, pause: Callable[[], None]) -> set[str]:
        """Delete what is not needed to restore a time from `before_ms` on.

        Args:
            newest: The checkpoint that the caller has just written. Unless it is still the newest,
                nothing is deleted.
            before_ms: The start of the retention period.
            pause: Called between requests. It may raise to end the work.

        Returns:
            The names of the spans that a checkpoint refers to, but that lack a pack.
        """
        oldest, packs = self._in_use(newest, before_ms, pause)
        if not oldest:
            return set()
        found = dict.fromkeys(packs, 0)

        def unused() -> Iterator[str]:
            for key in self._store.under(f"{self.cluster_id}/topics"):
                name = _PACK.fullmatch(key.rpartition("/")[2])
                if name is None or int(name["number"]) > newest:  # a successor may be writing
                    continue
                if name["unfinished"] or int(name["index"]) >= packs.get(name["span"], 0):
                    yield key
                else:
                    found[name["span"]] += 1

        old = (self._checkpoint_key(n) for n in reversed(self.numbers()) if n < oldest)
        with _trying_to("delete expired objects"):
            for keys in (old, unused()):  # in this order, no checkpoint ever lacks a pack
                while some := list(islice(keys, _DELETED_AT_ONCE)):
                    self._store.delete(some)
                    pause()
        return {name for name, count in packs.items() if found[name] < count}

    def _in_use(
        self, newest: int, before_ms: int, pause: Callable[[], None]
    ) -> tuple[int, dict[str, int]]:
        """Return the oldest checkpoint to keep, or 0, and the packs to keep of each span."""
        packs, oldest = dict[str, int](), 0
        for checkpoint in self.checkpoints(lambda _error: None):
            if not oldest and checkpoint.number != newest:
                break
            oldest = checkpoint.number
            copies = (copy for one in checkpoint.topics for copy in (one.done, one.building))
            for span in (span for copy in copies if copy for span in copy.spans):
                packs[span.name] = max(span.packs, packs.get(span.name, 0))
            if checkpoint.time_ms <= before_ms:
                break
            pause()
        return oldest, packs

    def _checkpoint_key(self, number: int) -> str:
        return f"{self.cluster_id}/checkpoints/{number:012}"

    def _pack_key(self, topic_uuid: bytes, span: Span, index: int) -> str:
        return f"{self.cluster_id}/topics/{topic_uuid.hex()}/{span.name}-{index:03}"

    def _read(self, key: str) -> Buffer:
        with _trying_to(f"read {key}"):
            try:
                return self._store.read(key)
            except FileNotFoundError:
                cause = "the object is missing"
                raise DamagedState(cause, path=key, hint=formats.REPAIR_HINT) from None

    def _create(self, key: str, data: bytes) -> None:
        with _trying_to(f"write {key}"):
            # A retry after a lost response finds its own object.
            if not self._store.create(key, data) and self._store.read(key) != data:
                raise StoreFailed(f"another broker has written {key}", hint="try again")
