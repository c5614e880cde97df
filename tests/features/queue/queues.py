"""Run async test functions inside a queue session, and install optional packages."""

import asyncio
import functools
import importlib
import os
import subprocess
import sys
import tempfile
from importlib.machinery import PathFinder
from pathlib import Path

import ringlog
from tests.fixtures.waiting import WAIT_TIMEOUT_S


def with_session(test):
    """Run an async test between `init` and `shutdown`. It must take the `broker` fixture."""

    @functools.wraps(test)
    def run(**fixtures):
        async def main():
            await ringlog.init(fixtures["broker"].address)
            try:
                async with asyncio.timeout(WAIT_TIMEOUT_S):
                    await test(**fixtures)
            finally:
                await ringlog.shutdown()

        asyncio.run(main())

    return run


async def restart_session(broker):
    await ringlog.shutdown()
    await ringlog.init(broker.address)


def rows(count, start=0):
    return [{"id": n} for n in range(start, start + count)]


def ids(records):
    return sorted(record["id"] for record in records)


def install(requirement, module, monkeypatch):
    """Import `module`, installing it into a cache if necessary. Child processes find it too."""
    if PathFinder.find_spec(module) is None:  # ignores modules that an earlier test imported
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ringlog"
        target = cache / f"{requirement.replace('==', '-')}-{sys.implementation.cache_tag}"
        if not target.exists():
            cache.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=cache) as folder:
                pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile"]
                subprocess.run([*pip, "--target", f"{folder}/site", requirement], check=True)
                Path(folder, "site").rename(target)
        monkeypatch.setattr(sys, "path", [*sys.path, str(target)])
        paths = filter(None, [os.environ.get("PYTHONPATH"), str(target)])
        monkeypatch.setenv("PYTHONPATH", os.pathsep.join(paths))
    return importlib.import_module(module)
