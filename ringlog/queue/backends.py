"""Choose a queue's backend, and create its topic or check it against the caller's arguments."""

import asyncio
import logging
import os
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ringlog._extras import install_command
from ringlog._logs import contain_errors
from ringlog.client import InvalidArgument
from ringlog.client.topic_info import TopicInfo
from ringlog.queue.connection import Connection
from ringlog.queue.custom_store import CustomStore
from ringlog.queue.log_store import LogStore
from ringlog.queue.memory_backend import MemoryBackend
from ringlog.queue.session import Session
from ringlog.queue.store import Store, check_int

if TYPE_CHECKING:
    from ringlog.queue.lance_store import LanceStore

_log = contain_errors(logging.getLogger("ringlog.queue"))

Location = str | os.PathLike[str]

DEFAULT_BUCKETS = 4
DEFAULT_BATCH_SIZE = 100
DEFAULT_STORAGE_PATH = "./queue_storage"
KEEP_RECORDS = {"retention.ms": -1}
"""The topic setting that keeps a queue's records until the user deletes them."""

_BUILT_IN = ("persisting", "memory", "lance")
_registered: dict[str, type] = {}


def register_backend(name: str, backend_class: type) -> None:
    """Make a `StorageBackend` class available as `backend=name` in this process.

    It takes the place of a built-in backend of the same name.
    """
    _registered[name] = _check_class(backend_class)
    if name in _BUILT_IN and "_built_in_name" not in vars(backend_class):
        _log.warning(
            "%s replaces ringlog's own backend %r, so the broker will not store those queues; in a "
            "program from Pulsing, delete this call of register_backend",
            backend_class.__name__,
            name,
        )


def list_backends() -> list[str]:
    """Return the names of the built-in and the registered backends."""
    return list(dict.fromkeys([*_BUILT_IN, *_registered]))


def get_backend_class(backend: str | type) -> type:
    """Return the class that a backend name stands for. A class is returned as it is.

    The classes of `persisting` and `lance` serve only as a `backend` argument.

    Raises:
        InvalidArgument: No backend has this name.
    """
    if isinstance(backend, type):
        return backend
    if backend in _registered:
        return _registered[backend]
    if backend not in _BUILT_IN:
        raise InvalidArgument(
            f"Unknown backend {backend!r}. Valid values: {', '.join(list_backends())}",
            hint="add your own with ringlog.queue.register_backend",
        )
    if backend == "lance":
        return _import_lance()
    return MemoryBackend if backend == "memory" else LogStore


def _import_lance() -> type[LanceStore]:
    try:
        from ringlog.queue.lance_store import LanceStore
    except ModuleNotFoundError as error:
        raise ImportError(
            f"the lance backend needs the package {error.name}: {install_command('lance')}"
        ) from error
    return LanceStore


def _check_class(backend: object) -> type:
    if not isinstance(backend, type):
        raise TypeError(f"a backend must be a class, not {backend!r}")
    missing = [name for name in ("put", "get", "flush") if not hasattr(backend, name)]
    if missing and "_built_in_name" not in vars(backend):
        raise TypeError(f"backend {backend.__name__} lacks the async methods {', '.join(missing)}")
    return backend


async def open_store(
    session: Session,
    name: str,
    num_buckets: int | None,
    batch_size: int,
    storage_path: Location | None,
    backend: str | type | None,
    backend_options: Mapping[str, Any] | None,
) -> Store:
    """Return the store of a queue. The arguments are those of `ringlog.queue.write`."""
    batch_size = check_int("batch_size", batch_size, 1)
    connection, options = session.connection, dict(backend_options or {})
    backend, backend_class = _resolve(backend)
    if backend_class is not None:
        topic = await _open_topic(connection, name, num_buckets, None, {})
        folder = storage_path or f"{DEFAULT_STORAGE_PATH}/{name}"
        options["batch_size"] = batch_size
        _open_custom(session, topic, str(backend), backend_class, folder, options)
    if (custom := session.custom_stores.get(name)) is not None:
        if backend_class is None:
            if backend is not None:
                raise _other_backend(name, custom.backend)
            await _open_topic(connection, name, num_buckets, None, {})
        if storage_path and Path(storage_path).absolute() != custom.folder:
            _warn(f"storage_path is not used: queue {name!r} is already open in {custom.folder}")
        return custom
    if backend == "lance":
        folder = storage_path or DEFAULT_STORAGE_PATH
        return await _open_lance(session, name, num_buckets, batch_size, folder, options)
    topic = await _open_topic(connection, name, num_buckets, backend, options)
    session.built_in_backends[topic.topic_uuid] = _backend_of(topic)
    if backend == "memory" != _backend_of(topic):
        _log.warning(
            "queue %r already exists on disk, so its records are durable; to keep a new queue in "
            "memory, pass backend='memory' to its first reader too",
            name,
        )
    if storage_path:
        _warn(
            f"storage_path is not used: the broker stores queue {name!r}. Pass backend='lance' to "
            "get a dataset there, or ringlog.init(data_dir=...) to move a private broker's data"
        )
    return LogStore(connection, topic, _backend_of(topic))


def _resolve(backend: str | type | None) -> tuple[str | None, type | None]:
    """Return the backend's name, and its class unless it is built in."""
    if backend is None or (backend in _BUILT_IN and backend not in _registered):
        return backend, None
    found = _check_class(get_backend_class(backend) if isinstance(backend, str) else backend)
    if built_in := vars(found).get("_built_in_name"):  # a subclass does not inherit this
        return built_in, None
    return backend if isinstance(backend, str) else found.__name__, found


def _warn(message: str) -> None:
    warnings.warn(message, stacklevel=4)  # the caller of `write` or `read`


def _open_custom(
    session: Session,
    topic: TopicInfo,
    label: str,
    backend_class: type,
    folder: Location,
    options: dict[str, Any],
) -> None:
    """Add the queue to the session's custom stores, or check the one that is there."""
    if built_in := session.built_in_backends.get(topic.topic_uuid):
        raise _other_backend(topic.name, built_in)  # its readers would never see these records
    if (store := session.custom_stores.get(topic.name)) is not None:
        if type(store.buckets[0]) is not backend_class:
            raise _other_backend(topic.name, store.backend)
        return
    if any(row.high_watermark + row.held_back > 0 for row in topic.partitions):
        raise _other_backend(topic.name, _backend_of(topic))
    buckets = [
        backend_class(
            bucket_id=bucket, storage_path=f"{os.fspath(folder)}/bucket_{bucket}", **options
        )
        for bucket in range(len(topic.partitions))
    ]
    store = CustomStore(session.connection, topic, label, buckets, Path(folder).absolute())
    session.custom_stores[topic.name] = session.keep(store)
    if session.broker is None:  # a private broker refuses a second process
        _log.warning(
            "queue %r uses the backend %r, which runs in this process. Unlike in Pulsing, every "
            "other process gets its own instances, and may see none of these records; omit backend "
            "to have the broker store them",
            topic.name,
            label,
        )


async def _open_lance(
    session: Session,
    name: str,
    num_buckets: int | None,
    batch_size: int,
    folder: Location,
    options: dict[str, Any],
) -> Store:
    if "://" in os.fspath(folder):
        raise InvalidArgument(f"storage_path is {folder!r}, but must be a local directory")
    store_class = _import_lance()
    topic = await _open_topic(session.connection, name, num_buckets, "persisting", options)
    session.built_in_backends[topic.topic_uuid] = "lance"
    path = Path(folder).absolute() / f"{name}.lance"
    store = store_class(session.connection, topic, path, batch_size)
    await asyncio.to_thread(store.dataset.offsets)  # report an unusable path before the first put
    return session.keep(store)


async def _open_topic(
    connection: Connection,
    name: str,
    num_buckets: int | None,
    backend: object,
    options: dict[str, Any],
) -> TopicInfo:
    """Create the topic or check the existing one. None accepts any bucket count or backend."""
    count = DEFAULT_BUCKETS if num_buckets is None else check_int("num_buckets", num_buckets, 1)
    replication_factor = options.pop("replication_factor", None)
    options.pop("enable_metrics", None)  # `stats` always has the figures
    if options.pop("enable_wal", backend != "memory") != (backend != "memory"):
        raise InvalidArgument(
            "enable_wal contradicts the backend",
            hint='backend="memory" has no write-ahead log, and the others always have one',
        )
    if unknown := [key for key in options if "." not in key]:
        raise InvalidArgument(
            f"Unknown backend option {unknown[0]!r}. Valid options: replication_factor, "
            "enable_wal, enable_metrics, and topic settings such as retention.ms"
        )
    config = {**KEEP_RECORDS, **options, "storage": "memory" if backend == "memory" else "wal"}
    topic = await connection.ensure_topic(name, count, config, replication_factor)
    if num_buckets not in {None, len(topic.partitions)}:
        raise InvalidArgument(
            f"queue {name!r} has {len(topic.partitions)} buckets, not {num_buckets}",
            hint="omit num_buckets; the first reader or writer of a queue fixes the number",
        )
    # A reader that came first could not know the writer's backend, and the log can do all that
    # memory can. The reverse would lose records.
    if backend not in {None, "memory", _backend_of(topic)}:
        raise _other_backend(name, _backend_of(topic))
    return topic


def _backend_of(topic: TopicInfo) -> str:
    return "memory" if topic.config["storage"] == "memory" else "persisting"


def _other_backend(name: str, backend: str) -> InvalidArgument:
    return InvalidArgument(
        f"queue {name!r} already uses the backend {backend!r}",
        hint="omit backend, or use another queue name; the first reader or writer chooses it",
    )
