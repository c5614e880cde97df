"""Runs the Raft simulator with one mutant installed, until a seed detects it.

    python -m tests.simulation.mutant_trial NUMBER FIRST COUNT

Prints the first failing seed and its violation, or `survived`.
"""

import importlib.abc
import importlib.util
import resource
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

from tests.simulation.mutants import MUTANTS, Mutant

ROOT = Path(__file__).resolve().parents[2]
MEMORY_BYTES = 1 << 30
"""The memory limit. A mutant that exceeds it counts as detected."""


def mutated_source(mutant: Mutant) -> bytes:
    """Return the mutated source of the module. Raise ValueError if the mutant is out of date."""
    source = (ROOT / mutant.module).read_text()
    if source.count(mutant.old) != 1:
        raise ValueError(f"{mutant.name}: {source.count(mutant.old)} matches in {mutant.module}")
    return source.replace(mutant.old, mutant.new).encode()


class _Loader(importlib.abc.SourceLoader):
    def __init__(self, path: Path, source: bytes) -> None:
        self._path = path
        self._source = source

    def get_filename(self, fullname: str) -> str:
        return str(self._path)

    def get_data(self, path: str | bytes) -> bytes:
        if str(path) != str(self._path):
            raise OSError  # never read cached bytecode for a mutated module
        return self._source


class _Finder(importlib.abc.MetaPathFinder):
    def __init__(self, name: str, loader: _Loader) -> None:
        self._name = name
        self._loader = loader

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname != self._name:
            return None
        return importlib.util.spec_from_loader(fullname, self._loader)


def install(mutant: Mutant) -> None:
    """Make this process import the mutated module instead of the original."""
    name = f"ringlog.{mutant.module.removesuffix('.py').replace('/', '.')}"
    assert name not in sys.modules, f"{name} is already imported"
    loader = _Loader(ROOT / mutant.module, mutated_source(mutant))
    sys.meta_path.insert(0, _Finder(name, loader))


def main(number: int, first: int, count: int) -> None:
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    install(MUTANTS[number])
    from ringlog.tools.simulator.raft.world import run
    from ringlog.tools.simulator.violation import Violation

    for seed in range(first, first + count):
        try:
            run(seed)
        except Violation as error:
            sys.stdout.write(f"{seed} {error}\n")
            return
    sys.stdout.write("survived\n")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:4]))
