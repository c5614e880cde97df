"""Queues of dicts, split into buckets, with the same API as Pulsing's distributed queue.

Call `ringlog.init()` first. A queue is a topic, and each of its buckets is a partition.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from ringlog.client import InvalidArgument
from ringlog.queue.backends import (
    DEFAULT_BATCH_SIZE,
    Location,
    get_backend_class,
    list_backends,
    open_store,
    register_backend,
)
from ringlog.queue.custom_store import StorageBackend
from ringlog.queue.memory_backend import MemoryBackend
from ringlog.queue.pulsing_backend import PulsingBackend
from ringlog.queue.reader import QueueReader
from ringlog.queue.saved_offsets import SavedOffsets
from ringlog.queue.session import Session, check_system, current_session
from ringlog.queue.store import check_int
from ringlog.queue.sync import SyncQueue, SyncQueueReader
from ringlog.queue.writer import Queue

__all__ = [
    "MemoryBackend",
    "PulsingBackend",
    "Queue",
    "QueueReader",
    "QueueWriter",
    "StorageBackend",
    "SyncQueue",
    "SyncQueueReader",
    "SyncQueueWriter",
    "get_backend_class",
    "list_backends",
    "read",
    "read_queue",
    "register_backend",
    "write",
    "write_queue",
]

QueueWriter = Queue
SyncQueueWriter = SyncQueue


async def write(
    topic: str,
    *,
    bucket_column: str = "id",
    num_buckets: int | None = None,
    batch_size: int = DEFAULT_BATCH_SIZE,
    storage_path: Location | None = None,
    backend: str | type | None = None,
    backend_options: Mapping[str, Any] | None = None,
) -> Queue:
    """Open a queue for writing, and create it if it does not exist.

    Args:
        topic: The queue's name, which is also the name of its topic.
        bucket_column: The field whose value selects a record's bucket.
        num_buckets: The number of buckets. The default is that of the existing queue, or 4.
        batch_size: With `lance`, flush after this many records in one bucket. Custom backends
            receive it too. The other backends store every record before `put` returns.
        storage_path: The directory in which `lance` and custom backends keep their files.
            The other backends warn that they do not use it.
        backend: `persisting`, `memory`, `lance`, a registered name or a `StorageBackend` class. The
            default is to use the existing queue as it is, or to create a `persisting` one.
        backend_options: Keyword arguments for a custom backend. The built-in backends accept
            `replication_factor` and topic settings, which apply when the queue is created.

    Raises:
        InvalidArgument: An argument is invalid, or contradicts the existing queue.
    """
    session = current_session()
    store = await open_store(
        session, topic, num_buckets, batch_size, storage_path, backend, backend_options
    )
    return Queue(session, store, bucket_column)


async def read(  # noqa: PLR0913 Pulsing's signature
    topic: str,
    *,
    bucket_id: int | None = None,
    bucket_ids: Iterable[int] | None = None,
    rank: int | None = None,
    world_size: int | None = None,
    name: str | None = None,
    num_buckets: int | None = None,
    storage_path: Location | None = None,
    backend: str | type | None = None,
    backend_options: Mapping[str, Any] | None = None,
) -> QueueReader:
    """Open a queue for reading, and create it if it does not exist.

    Args:
        topic: The queue's name.
        bucket_id: Read only this bucket. The default is to read all buckets.
        bucket_ids: Read only these buckets.
        rank: Read the buckets whose number modulo `world_size` equals this.
        world_size: The number of readers that share the buckets by `rank`.
        name: Resume from the offsets that `commit` has saved under this name. A reader
            without a name starts at offset 0.
        num_buckets: As for `write`.
        storage_path: As for `write`.
        backend: As for `write`.
        backend_options: As for `write`.

    Raises:
        InvalidArgument: An argument is invalid, or contradicts the existing queue.
    """
    if sum(choice is not None for choice in (bucket_id, bucket_ids, rank)) > 1:
        raise InvalidArgument("pass only one of bucket_id, bucket_ids and rank")
    if (rank is None) != (world_size is None):
        raise InvalidArgument("pass rank and world_size together")
    first, step = 0, 1
    if world_size is not None:
        step = check_int("world_size", world_size, 1)
        first = check_int("rank", rank, 0, step - 1)
    session = current_session()
    store = await open_store(
        session, topic, num_buckets, DEFAULT_BATCH_SIZE, storage_path, backend, backend_options
    )
    if bucket_id is not None:
        bucket_ids = [bucket_id]
    elif bucket_ids is None:
        bucket_ids = range(first, store.num_buckets, step)
    offsets = {store.check_bucket(bucket): 0 for bucket in bucket_ids}
    saved = None if name is None else SavedOffsets(store, name)
    if saved is not None:
        offsets |= await saved.load(offsets)
    return QueueReader(session, store, offsets, saved)


async def write_queue(
    system: Session,
    topic: str,
    bucket_column: str = "id",
    num_buckets: int | None = None,
    batch_size: int = DEFAULT_BATCH_SIZE,
    storage_path: Location | None = None,
    backend: str | type | None = None,
    backend_options: Mapping[str, Any] | None = None,
) -> Queue:
    """Open a queue as `write` does. `system` is the result of `ringlog.init`."""
    store = await open_store(
        check_system(system), topic, num_buckets, batch_size, storage_path, backend, backend_options
    )
    return Queue(system, store, bucket_column)


async def read_queue(  # noqa: PLR0913, PLR0917 Pulsing's signature
    system: Session,
    topic: str,
    bucket_id: int | None = None,
    bucket_ids: Iterable[int] | None = None,
    rank: int | None = None,
    world_size: int | None = None,
    num_buckets: int | None = None,
    storage_path: Location | None = None,
    backend: str | type | None = None,
    backend_options: Mapping[str, Any] | None = None,
    *,
    name: str | None = None,
) -> QueueReader:
    """Open a queue as `read` does. `system` is the result of `ringlog.init`."""
    check_system(system)
    return await read(
        topic,
        bucket_id=bucket_id,
        bucket_ids=bucket_ids,
        rank=rank,
        world_size=world_size,
        name=name,
        num_buckets=num_buckets,
        storage_path=storage_path,
        backend=backend,
        backend_options=backend_options,
    )
