"""Factories for the three implementations of the file system interface."""

from collections.abc import Callable
from pathlib import Path

from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.tools.simulator.disk.files import SimulatedDisk

FILE_SYSTEMS: dict[str, Callable[[Path], Directory]] = {
    "real": lambda path: RealDirectory(path / "data", handle_limit=3),
    "memory": lambda path: MemoryDirectory(),
    "simulated": lambda path: SimulatedDisk().directory(),
}
