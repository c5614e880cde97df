"""Keep the import paths of earlier releases working after their modules have moved.

Importing an old path gives the module at its new path. Where the old path still exists, usually
as a package, it forwards lookups of the names that it has lost with `forward_attributes`.

Type checkers run no import hook, and pyright warns of a stub without a source file. So an old path
that the manual names has a small file, which calls `replace_module`.
"""

import importlib
import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType, ModuleType

MOVED = {
    "ringlog.broker.config": "ringlog.broker.config.broker",
    "ringlog.client.admin": "ringlog.client.admin.sync",
    "ringlog.client.consumer": "ringlog.client.consumer.sync",
    "ringlog.client.default_address": "ringlog._defaults",
    "ringlog.client.delivery": "ringlog.client.producer.delivery",
    "ringlog.client.fetcher": "ringlog.client.fetch.fetcher",
    "ringlog.client.health": "ringlog.client.fetch.health",
    "ringlog.client.messages": "ringlog.client.protocol.messages",
    "ringlog.client.producer": "ringlog.client.producer.sync",
    "ringlog.client.replica_messages": "ringlog.client.protocol.replicas",
    "ringlog.client.runtime.arrow_rows": "ringlog.client.tables.arrow_rows",
    "ringlog.client.runtime.json_writer": "ringlog.client.values.json_writer",
    "ringlog.client.runtime.pandas_index": "ringlog.client.tables.pandas_index",
    "ringlog.client.runtime.value_comparison": "ringlog.client.values.value_comparison",
    "ringlog.queue.identity": "ringlog.client.topic_identity",
    "ringlog.registry.ring": "ringlog.registry.placement.ring",
    "ringlog.registry.zookeeper": "ringlog.registry.zookeeper.connection",
    "ringlog.storage.log": "ringlog.storage.log.partition_log",
    "ringlog.storage.record_batch": "ringlog.storage.records.batch",
    "ringlog.tools.broker_process": "ringlog.tools.launch.broker_process",
    "ringlog.tools.cluster_command": "ringlog.tools.launch.cluster_command",
    "ringlog.tools.local_cluster": "ringlog.tools.launch.local_cluster",
    "ringlog.tools.zookeeper_command": "ringlog.tools.launch.zookeeper_command",
}
"""Old module path -> current module path."""


class MovedModuleImporter:
    """Finds and loads the old paths in `MOVED`. It goes last in `sys.meta_path`."""

    def find_spec(self, fullname: str, *_: object) -> ModuleSpec | None:
        """Return a spec if `fullname` is an old path."""
        if fullname not in MOVED:
            return None
        return ModuleSpec(fullname, self)  # type: ignore[arg-type]  # importlib.abc is slow to load

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create a placeholder module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Register the current module under the old path too."""
        replace_module(module.__name__)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the current module's code, so that `python -m OLD_PATH` runs it."""
        spec = importlib.util.find_spec(MOVED[fullname])
        assert spec is not None
        assert isinstance(spec.loader, SourceFileLoader)
        return spec.loader.get_code(spec.name)


def replace_module(old: str) -> None:
    """Make the import of `old`, which is under way, give the module at `MOVED[old]`."""
    sys.modules[old] = importlib.import_module(MOVED[old])


def forward_attributes(old: str) -> Callable[[str], object]:
    """Return a module-level `__getattr__` that looks names up in `MOVED[old]`."""

    def lookup(name: str) -> object:
        # `from package import submodule` tries the attribute first. Importing the target module
        # at that point could be circular.
        is_package = "__path__" in vars(sys.modules[old])
        if name == "__all__" and is_package:  # for `from old import *`
            return [n for n in vars(importlib.import_module(MOVED[old])) if not n.startswith("_")]
        if name.startswith("_") or (is_package and importlib.util.find_spec(f"{old}.{name}")):
            raise AttributeError(f"module {old!r} has no attribute {name!r}")
        return getattr(importlib.import_module(MOVED[old]), name)

    return lookup
