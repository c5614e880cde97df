"""The benchmark baselines must stay small and import only the record codec and their runner."""

import ast
import inspect
from types import ModuleType

import pytest

from ringlog.tools.bench import baseline_cluster, baseline_read, baseline_write

MOST_LINES = 80
ALLOWED = {
    "ringlog.storage.records.batch",
    "ringlog.storage.records.codec",
    "ringlog.storage.types",
    "ringlog.tools.bench.baseline_process",
}


@pytest.mark.parametrize("module", [baseline_write, baseline_cluster, baseline_read])
def test_raw_loop_is_small_and_imports_only_the_codec(module: ModuleType) -> None:
    source = inspect.getsource(module)
    assert len(source.splitlines()) <= MOST_LINES
    imported = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom):
            imported.add(node.module or "")
        elif isinstance(node, ast.Import):
            imported.update(alias.name for alias in node.names)
    assert {name for name in imported if name.startswith("ringlog")} <= ALLOWED
