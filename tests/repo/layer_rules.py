"""Architecture rules: allowed imports, and where libraries and system calls may be used.

Each rule takes one `Source` and returns a message for each violation. `test_layers.py` runs the
rules on the repository and on deliberately wrong examples. The layers are:

    tools, tests -> services -> broker -> archive -> { client, registry, replication } -> storage
"""

import ast
from collections.abc import Iterator

from tests.repo.source_tree import LAYERS, Source

CLIENT_APIS = ("queue", "pubsub", "schemas", "celery")
"""The packages in `ringlog/` that are built on the client. Each is a layer of its own."""

MAY_IMPORT = {
    "storage": {"storage"},
    "client": {"client", "storage"},
    "registry": {"registry", "storage"},
    "replication": {"replication", "storage"},
    "archive": {"archive", "client", "registry", "storage"},
    "broker": {*LAYERS},
    "schemas": {"schemas", "client"},
    "pubsub": {"pubsub", "schemas", "client"},
    "celery": {"celery", "client"},
    "services": {*LAYERS, "schemas", "services"},
    "tools": {*LAYERS, "schemas", "pubsub", "celery", "services", "tools"},
    "queue": {"queue", "tools", "client", "storage"},
    "ringlog": {*LAYERS, *CLIENT_APIS, "services", "tools"},
    "examples": {"client", *CLIENT_APIS},
    "tests": {*LAYERS, *CLIENT_APIS, "services", "tools", "tests"},
}

PACKAGE_ORDER = {
    "storage": ("fs", "records", "state", "segments", "journal", "log", "compaction", "integrity"),
    "registry": ("placement", "zookeeper"),
    "client": (
        *("protocol", "runtime", "frameworks", "values", "tables", "network", "hooks", "fetch"),
        *("group", "consumer", "producer", "outputs", "admin", "jobs", "aio"),
    ),
    "broker": (
        *("config", "runtime", "security", "network", "peers", "replicas"),
        *(
            "cluster",
            "groups.state",
            "groups",
            "transactions",
            "scheduled",
            "backup",
            "tiering",
            "health",
            "handlers",
            "kafka",
            "metrics",
        ),
    ),
    "services": ("files", "mirror", "kafka_import", "delta", "schema_registry", "console"),
    "tools": ("launch", "history", "simulator", "soak", "bench", "cli", "pages"),
}
"""The packages of each layer, lowest first. A package may import only those before it."""
UPWARD_IMPORT = ("client/consumer/sync.py", "ringlog.client.outputs.stage")
"""The only exception: `Consumer.run` takes `output`. `client.outputs` does not import it back."""

LIBRARY_HOMES = {
    "kazoo": (
        "registry/zookeeper/connection.py",
        "registry/zookeeper/kazoo_handler.py",
        "tools/stubs/",
        "tests/",
    ),
    "zmq": (
        "client/network/io_thread.py",
        "client/network/poller.py",
        "client/network/connections/zmq_transport.py",
        "client/runtime/credentials.py",
        "client/network/connections/direct_connection.py",
        "broker/network/authenticator.py",
        "broker/network/reactor.py",
        "broker/peers/link.py",
        "broker/peers/transport.py",
        "tools/",
        "tests/",
    ),
    "lz4": ("storage/", "tools/stubs/", "tests/"),
    "cramjam": ("storage/", "tests/"),
    "webencodings": ("services/files/", "tools/cli/"),
    "crc32c": (
        "storage/",
        "client/protocol/framing.py",
        "replication/messages.py",
        "archive/formats.py",
        "archive/packs.py",
        "tests/",
    ),
    "sqlite3": ("broker/scheduled/", "ringlog/", "tools/", "tests/", "examples/"),
    "obstore": ("archive/stores.py", "archive/store_errors.py", "tests/"),
    "re2": ("broker/kafka/groups/", "tools/stubs/"),
    "prometheus_client": (
        "broker/metrics/",
        "tools/cli/worker/metrics.py",
        "tools/cli/outbox/metrics.py",
        "tests/",
    ),
    "opentelemetry": ("client/tracing.py", "tests/"),
    "starlette": (
        "services/console/",
        "services/schema_registry/app.py",
        "services/http_server.py",
    ),
    "uvicorn": ("services/http_server.py",),
    "jinja2": ("services/console/",),
    "rich": ("tools/", "tests/"),
    "click": ("tools/", "tests/"),
}
"""Path prefixes under which a library may be imported."""

FILE_HOMES = (
    *("storage/fs/interface.py", "storage/fs/local.py", "storage/fs/descriptors.py"),
    *("storage/fs/object_folder.py", "storage/fs/synced.py", "storage/portable.py"),
    "storage/fs/cross_platform.py",
)
STREAM_HOME = "broker/runtime/stdio.py"
"""The module that writes to stdout and stderr. It uses file calls but opens no files."""
MEMORY_MAP_HOME = "client/runtime/forks.py"
"""The module that maps anonymous memory, which is not a file."""
EXIT_REPORT_HOMES = ("client/network/lost_records.py", "client/network/parent_reports.py")
"""The modules that report lost records on stderr and to the parent, as the process ends."""
FILE_MODULES = {"pathlib", "shutil", "tempfile", "mmap", "fcntl", "glob", "io", "fileinput"}
FILE_CALLS = {
    *("open", "read", "write", "pread", "preadv", "pwrite", "pwritev", "lseek"),
    *("fsync", "fdatasync", "sync", "truncate", "ftruncate", "posix_fallocate", "posix_fadvise"),
    *("rename", "renames", "replace", "unlink", "remove", "removedirs", "rmdir", "mkdir"),
    *("makedirs", "listdir", "scandir", "walk", "fwalk", "stat", "lstat", "fstat", "statvfs"),
    *("fstatvfs", "access", "link", "symlink", "readlink", "chmod", "chown", "utime", "path"),
    *("sendfile", "copy_file_range", "mkfifo", "mknod"),
}
"""Names in `os` that access the file system. Environment, pid and eventfd calls are not listed."""

IO_LIBRARIES = {
    *("time", "threading", "_thread", "socket", "select", "selectors", "asyncio", "signal"),
    *("subprocess", "multiprocessing", "concurrent", "logging", "secrets", "queue", "ctypes"),
}
"""Modules for clocks, waiting, threads and logging. Only the files in `IO_MODULES` may use them."""

LOGGING_LAYERS = {"broker", "client"}
"""Layers in which every module may log, since logging does not affect behaviour."""

RANDOM_TYPE = {"random.Random"}
RANDOM_CALLS = {"os.urandom", "os.getrandom", "uuid.uuid1", "uuid.uuid4"}
CLOCKS = {"datetime.now", "datetime.utcnow", "date.today"}

IO_MODULES: dict[str, tuple[str, str]] = {
    "client/clock.py": ("time", "the clock of all timeouts"),
    "client/aio/timers.py": ("asyncio threading", "timers that work while a test freezes time"),
    "storage/fs/local.py": ("*", "implements the file interface on the local disk"),
    "storage/fs/descriptors.py": ("*", "cache of open files, shared between threads"),
    "storage/portable.py": ("socket subprocess", "Linux-only calls and their fallbacks"),
    "storage/fs/cross_platform.py": ("ctypes", "a Windows call that Python lacks"),
    "storage/fs/synced.py": ("threading", "each thread has its own aligned buffer"),
    "storage/journal/file.py": ("threading", "concurrent workers write the journal's mark"),
    "storage/journal/replay.py": ("threading", "concurrent workers replay a partition only once"),
    "storage/fs/libc.py": ("ctypes", "system calls that some Python builds lack"),
    "storage/fs/memory.py": ("threading", "thread-safe in-memory file interface"),
    "storage/state/durable_marks.py": (
        "threading",
        "flush threads write the marks and the reactor reads them",
    ),
    "storage/segments/segment.py": (
        "threading",
        "concurrent workers open a file only once",
    ),
    "storage/segments/checksum.py": (
        "threading",
        "concurrent workers verify a file only once",
    ),
    "broker/runtime/store_threads.py": ("queue threading", "threads that wait for the store"),
    "archive/target.py": ("time", "a restore waits for consumers to release its topics"),
    "archive/tiered_target.py": ("time", "a restore waits for the target's disks"),
    "registry/standalone.py": ("threading", "workers write the file while the reactor reads"),
    "registry/zookeeper/connection.py": ("*", "the ZooKeeper connection and its threads"),
    "registry/zookeeper/kazoo_handler.py": ("*", "creates kazoo's threads and sockets"),
    "registry/zookeeper/cache_writer.py": ("threading", "a hung disk must not hold the registry"),
    "registry/zookeeper/thread.py": ("*", "the thread that makes all ZooKeeper calls"),
    "registry/zookeeper/topic_watcher.py": ("logging", "logs unreadable topic znodes"),
    "registry/zookeeper/membership.py": ("logging", "logs unreadable broker znodes"),
    "registry/zookeeper/registry.py": ("queue", "the first start blocks until ZooKeeper responds"),
    "client/network/shutdown.py": (
        "*",
        "closes abandoned clients at exit or on background threads",
    ),
    "client/runtime/interpreter.py": (
        "queue select threading",
        "detects monkey-patching of these modules",
    ),
    "client/frameworks/django.py": ("asyncio threading", "its connections belong to a thread"),
    "client/frameworks/flask.py": ("threading", "notes which sessions a call's thread uses"),
    "client/runtime/io_log.py": ("*", "a thread that logs on behalf of the I/O threads"),
    "client/producer/batching/accumulator.py": (
        "threading",
        "any application thread may add records",
    ),
    "client/runtime/signal_safe.py": (
        "_thread queue threading time",
        "locks and waits that are safe in signal handlers",
    ),
    "client/hooks/pool_sigterm.py": ("ctypes signal threading", "handles a signal for a time"),
    "client/hooks/uvicorn_signal.py": ("signal", "delivers before uvicorn's last signal"),
    "client/hooks/missed_signals.py": (
        "signal socket threading",
        "a thread that learns of each signal",
    ),
    "client/consumer/poll_liveness.py": (
        "threading",
        "checks whether the polling thread is still alive",
    ),
    "client/consumer/handlers/worker_threads.py": (
        "queue threading time",
        "the threads of `Consumer.run`",
    ),
    "client/consumer/handlers/call_series.py": ("time", "times the handlers of `run`"),
    "client/consumer/time_slices.py": ("time", "ends a series of records after a time"),
    "client/runtime/future.py": ("threading", "callers block until a result is set"),
    "client/network/io_thread.py": ("*", "the thread that polls the sockets"),
    "client/network/cross_platform.py": ("ctypes select time", "waits for sockets on any system"),
    "client/aio/readers.py": ("*", "watches sockets for an event loop that cannot"),
    "client/runtime/green.py": ("threading time", "detects gevent and yields to it"),
    "client/network/engine.py": ("time", "the clock of the blocking and asyncio runtimes"),
    "client/network/connections/direct_connection.py": (
        "socket",
        "a request on the caller's thread",
    ),
    "client/producer/sending/lone_sender.py": ("threading", "knows which thread is sending"),
    "client/network/connections/probe.py": ("socket", "diagnoses failed connects, which zmq hides"),
    "client/aio/shutdown.py": (
        "asyncio threading",
        "closes abandoned clients when an event loop ends",
    ),
    "client/aio/io_loop.py": ("*", "polls the sockets in an asyncio loop"),
    "client/aio/producer.py": ("asyncio threading", "public API that awaits in one thread"),
    "client/aio/waiting.py": (
        "asyncio concurrent threading time",
        "timed waits, yielding to the loop, and threads for blocking calls",
    ),
    "client/aio/consumer.py": ("asyncio", "public API that awaits with a timeout"),
    "client/aio/iterators.py": ("asyncio", "shields a generator from cancellation"),
    "client/aio/record_iterator.py": ("asyncio", "an iteration belongs to its task"),
    "client/aio/worker_tasks.py": ("asyncio", "the tasks of `AsyncConsumer.run`"),
    "client/producer/sync.py": ("*", "public API that blocks with a timeout"),
    "client/consumer/sync.py": ("*", "public API that blocks with a timeout"),
    "client/consumer/poller.py": ("threading", "only one thread may poll at a time"),
    "client/producer/scheduling.py": ("secrets", "ids must differ between forked processes"),
    "client/producer/transactions/transactional_id.py": ("secrets", "forked processes must differ"),
    "client/protocol/passwords.py": ("secrets", "a salt must not be predictable"),
    "client/admin/sync.py": ("*", "public API that blocks with a timeout"),
    "client/network/connections/zmq_transport.py": (
        "socket threading",
        "checks that libzmq can get descriptors and threads",
    ),
    "broker/runtime/backup_state.py": ("threading", "orders requests and the backup's rounds"),
    "archive/archive.py": ("time", "waits between the attempts to read an object"),
    "archive/backups.py": ("concurrent", "downloads several packs at once"),
    "archive/span_tree.py": ("threading", "the threads that read a history share its pages"),
    "broker/network/read_ahead.py": ("time", "reads the CPU time of ZeroMQ's threads"),
    "broker/network/reactor.py": ("*", "the event loop"),
    "broker/peers/link.py": ("*", "connects to a peer, with DNS on a separate thread"),
    "broker/network/connections.py": ("*", "closes TCP connections that ZeroMQ cannot close"),
    "broker/runtime/process_limits.py": (
        "signal socket threading",
        "handles signals and exits the process",
    ),
    "broker/runtime/stdio.py": (
        "select threading time",
        "writer threads, so that a slow reader cannot block the broker",
    ),
    "broker/metrics/listener.py": ("*", "the HTTP server and its threads"),
    "broker/metrics/reactor_calls.py": ("concurrent time", "a scrape waits for the reactor"),
    "broker/metrics/partitions.py": ("threading", "a scrape waits for followers to catch up"),
    "broker/metrics/collector.py": ("time", "the clock of the histograms"),
    "broker/kafka/listener.py": ("selectors socket", "accepts and polls Kafka connections"),
    "broker/kafka/connection.py": (
        "select selectors socket",
        "reads and writes one Kafka connection",
    ),
    "broker/cluster/arbiter_lease.py": ("threading", "the thread that renews the lease"),
    "broker/backup/agent.py": ("threading", "joins the threads of the backup"),
    "broker/backup/threads.py": ("*", "the real threads and clocks of the backup"),
    "broker/server.py": ("*", "composition root and life cycle"),
    "broker/runtime/synced_writer.py": ("*", "writes the journal on a dedicated thread"),
    "broker/runtime/disk_probe.py": ("*", "times the disk on a dedicated thread"),
    "client/consumer/handlers/call_ends.py": ("asyncio concurrent", "waits for a returned future"),
    "client/group/acks/held_acks.py": ("threading", "workers and producers' threads share it"),
    "client/outputs/writer.py": ("threading", "commits on its own thread"),
    "client/runtime/handler_sends.py": ("asyncio threading time", "a call waits for its sends"),
    "client/runtime/unattributed_sends.py": ("threading", "notes which thread has sent"),
    "client/network/parent_reports.py": ("*", "a random secret names the report's file"),
    "broker/runtime/flusher.py": ("*", "group commit on a dedicated thread"),
    "broker/runtime/systemd.py": ("socket", "notifies the service manager"),
    "broker/runtime/workers.py": ("*", "threads for calls that may block on the disk"),
    "broker/runtime/completions.py": ("threading", "passes results from threads to the reactor"),
}
"""Files outside the I/O-free core: path -> (the modules it may import or `*`, the reason)."""

FORBIDDEN_MODULES = {"pickle", "marshal", "shelve", "dill", "cloudpickle"}
FORBIDDEN_CALLS = {
    *("eval", "exec", "compile", "__import__"),
    *("yaml.load", "importlib.import_module"),
}
IMPORTS_BY_NAME = (
    "tools/cli/__init__.py",
    "client/__init__.py",
    "ringlog/_moved.py",
    "ringlog/pubsub/backends/__init__.py",
    "ringlog/pubsub/trustgraph.py",
)
"""Files that may call `importlib.import_module`, because their module names come from a table."""


def _imported(node: ast.AST) -> Iterator[str]:
    """Yield the dotted names that an import statement loads. `from a import b` yields `a.b`."""
    if isinstance(node, ast.Import):
        for alias in node.names:
            yield alias.name
    elif isinstance(node, ast.ImportFrom):
        for alias in node.names:
            yield f"{node.module or ''}.{alias.name}"


def _imports(source: Source) -> Iterator[tuple[int, str]]:
    for node in source.nodes:
        for name in _imported(node):
            yield getattr(node, "lineno", 0), name


def _uses(source: Source) -> Iterator[tuple[int, str]]:
    """Yield (line, name) for each `name.attribute` expression and each call of a plain name."""
    for node in source.nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            yield node.lineno, f"{node.value.id}.{node.attr}"
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            yield node.lineno, node.func.id


def layer_violations(source: Source) -> list[str]:
    """Find imports of a higher or sibling layer, and imports without the `ringlog.` prefix."""
    apis = (one for one in CLIENT_APIS if source.path.startswith(f"ringlog/{one}/"))
    layer = next(apis, source.folder)
    allowed = MAY_IMPORT.get(layer, set())
    folders = MAY_IMPORT["tests"]
    found = []
    for line, name in _imports(source):
        parts = name.split(".")
        if parts[0] in CLIENT_APIS:
            continue  # Python's `queue`, or Celery itself
        target = parts[1] if parts[0] == "ringlog" and len(parts) > 1 else parts[0]
        if target in folders and target not in allowed:
            found.append(f"{source.path}:{line}: {layer} must not import {target} ({name})")
        if parts[0] in folders and parts[0] != "tests":
            found.append(f"{source.path}:{line}: import ringlog.{name}; {name} loads a second copy")
    return found


def package_violations(source: Source) -> list[str]:
    """Find imports of a higher package of the same layer."""
    order = PACKAGE_ORDER.get(source.folder, ())

    def rank(name: str) -> int | None:
        prefixes = (f"ringlog.{source.folder}.{package}." for package in order)
        return next((i for i, prefix in enumerate(prefixes) if f"{name}.".startswith(prefix)), None)

    own = rank("ringlog." + source.path.replace("/", "."))
    return [
        f"{source.path}:{line}: {order[own]} must not import {order[other]} ({name})"
        for line, name in _imports(source)
        if own is not None and (other := rank(name)) is not None and other > own
        if not (source.path == UPWARD_IMPORT[0] and name.startswith(UPWARD_IMPORT[1]))
    ]


def library_violations(source: Source) -> list[str]:
    """Find imports of a third-party library outside the paths that may use it."""
    return [
        f"{source.path}:{line}: {name} may be imported only in {', '.join(LIBRARY_HOMES[library])}"
        for line, name in _imports(source)
        if (library := name.split(".")[0]) in LIBRARY_HOMES
        and not source.path.startswith(LIBRARY_HOMES[library])
    ]


def file_violations(source: Source) -> list[str]:
    """Find file system access in a product layer that bypasses `storage/fs`."""
    homes = {*FILE_HOMES, STREAM_HOME, MEMORY_MAP_HOME, *EXIT_REPORT_HOMES}
    if source.folder not in LAYERS or source.path in homes:
        return []
    calls = {"open", *(f"os.{name}" for name in FILE_CALLS)}
    found = [(line, name) for line, name in _imports(source) if name.split(".")[0] in FILE_MODULES]
    found += [(line, name) for line, name in _imports(source) if name in calls]
    found += [(line, name) for line, name in _uses(source) if name in calls]
    return [
        f"{source.path}:{line}: {name}: files may be accessed only in {' and '.join(FILE_HOMES)}"
        for line, name in found
    ]


def _is_random(name: str) -> bool:
    """Return True if the name is a source of randomness other than a `random.Random` instance."""
    return name in RANDOM_CALLS or (name.startswith("random.") and name not in RANDOM_TYPE)


def io_violations(source: Source) -> list[str]:
    """Find uses of clocks, randomness, threads, sockets or logging in the I/O-free core."""
    granted = set(IO_MODULES.get(source.path, ("", ""))[0].split())
    if source.folder not in LAYERS or "*" in granted:
        return []
    refused = IO_LIBRARIES - granted - ({"logging"} if source.folder in LOGGING_LAYERS else set())
    found = [(line, name) for line, name in _imports(source) if name.split(".")[0] in refused]
    found += [(line, name) for line, name in _imports(source) if _is_random(name)]
    found += [(line, name) for line, name in _uses(source) if _is_random(name) or name in CLOCKS]
    return [
        f"{source.path}:{line}: {name}: pass clocks, randomness and threads in as arguments"
        for line, name in found
    ]


def forbidden_violations(source: Source) -> list[str]:
    """Find imports and calls that could execute data as code, such as `pickle` and `eval`."""
    found = [
        (line, name) for line, name in _imports(source) if name.split(".")[0] in FORBIDDEN_MODULES
    ]
    by_name = source.path.startswith(IMPORTS_BY_NAME)
    calls = FORBIDDEN_CALLS - ({"importlib.import_module"} if by_name else set())
    if source.folder != "tests":
        found += [(line, name) for line, name in _uses(source) if name in calls]
    return [f"{source.path}:{line}: {name}: could execute data as code" for line, name in found]


RULES = (
    layer_violations,
    package_violations,
    library_violations,
    file_violations,
    io_violations,
    forbidden_violations,
)
