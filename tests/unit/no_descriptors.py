"""Simulate a process that has run out of file descriptors, even if it closes some."""

import contextlib
import resource
from collections.abc import Callable, Iterator


@contextlib.contextmanager
def no_descriptors() -> Iterator[Callable[[], None]]:
    """Make opening a descriptor fail with EMFILE. Yield a function that lifts the limit early."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)

    def relent() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)

    resource.setrlimit(resource.RLIMIT_NOFILE, (1, limits[1]))  # only fd 0, which stdin uses
    try:
        yield relent
    finally:
        relent()
