"""A process that can get no descriptor, whatever it closes: as if a listener took each at once."""

import contextlib
import resource
from collections.abc import Callable, Iterator


@contextlib.contextmanager
def no_descriptors() -> Iterator[Callable[[], None]]:
    """The kernel answers EMFILE until the end, or until what this gives is called."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)

    def relent() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)

    resource.setrlimit(resource.RLIMIT_NOFILE, (1, limits[1]))  # standard input has that one
    try:
        yield relent
    finally:
        relent()
