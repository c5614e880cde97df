"""Reports which lines of the replication and log code the Raft simulator executes.

    python -m tests.simulation.line_coverage FIRST COUNT

The script uses `sys.settrace`, so it needs only the standard library.
"""

import inspect
import sys
from collections import defaultdict
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
MEASURED = sorted(
    [
        *(ROOT / "replication").glob("*.py"),
        ROOT / "broker/replicas/partition.py",
        ROOT / "storage/log/partition_log.py",
    ]
)

seen: dict[str, set[int]] = defaultdict(set)


EMPTY_FUNCTION_BYTES = 6
"""The maximum bytecode size of a function whose body is only a docstring, as in a protocol."""


def lines_of(code: CodeType) -> set[int]:
    """Return the line numbers of a module's functions, excluding code that runs on import."""
    found: set[int] = set()
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            is_function = constant.co_flags & inspect.CO_NEWLOCALS
            if is_function and len(constant.co_code) > EMPTY_FUNCTION_BYTES:
                found |= {line for _begin, _end, line in constant.co_lines() if line}
            found |= lines_of(constant)
    return found


def real(name: str) -> str:
    return str(Path(name).resolve())


def main(first: int, count: int) -> None:
    wanted = {str(path): path for path in MEASURED}
    names: dict[str, set[int] | None] = {}

    def trace(frame: FrameType, event: str, _argument: Any) -> Any:
        name = frame.f_code.co_filename
        if name not in names:
            path = real(name)
            names[name] = seen[path] if path in wanted else None
        lines = names[name]
        if lines is None:
            return None

        def line(inner: FrameType, kind: str, _more: Any) -> Any:
            if kind == "line":
                lines.add(inner.f_lineno)
            return line

        lines.add(frame.f_lineno)
        return line

    from ringlog.tools.simulator.raft.world import run

    sys.settrace(trace)
    for seed in range(first, first + count):
        run(seed)
    sys.settrace(None)
    report(wanted)


def report(wanted: dict[str, Path]) -> None:
    all_lines = all_seen = 0
    for name, path in wanted.items():
        code = SourceFileLoader("measured", name).get_code("measured")
        assert code is not None
        lines = lines_of(code)
        # A `def` line runs on import. The trace function records it when the function is called.
        hit = lines & seen[name]
        all_lines, all_seen = all_lines + len(lines), all_seen + len(hit)
        missing = ", ".join(map(str, sorted(lines - hit)))
        share = len(hit) / len(lines) if lines else 1.0
        sys.stdout.write(f"{share:6.1%} {path.relative_to(ROOT)}: missing {missing or 'none'}\n")
    sys.stdout.write(f"{all_seen / all_lines:.1%} of {all_lines} lines\n")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:3]))
