"""The function of the library `crc32c`, for the modules that clients import.

The library's `__init__` imports `importlib.metadata`, `email` and `argparse`, which took an eighth
of a producer's import time. This module therefore loads only the library's C extension.
"""

from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from typing import TYPE_CHECKING

__all__ = ["crc32c"]


def _from_extension() -> object:
    """Return the function, or None if the library is missing or has another layout."""
    package = find_spec("crc32c")
    folders = package.submodule_search_locations if package else None
    spec = PathFinder.find_spec("crc32c._crc32c", folders or [])
    if spec is None or spec.loader is None:
        return None
    extension = module_from_spec(spec)
    spec.loader.exec_module(extension)
    return getattr(extension, "crc32c", None)


if TYPE_CHECKING or (crc32c := _from_extension()) is None:
    from crc32c import crc32c
