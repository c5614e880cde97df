"""A base class that prevents clients from being copied or pickled.

A copy would share the original's connections, and close them when it is garbage-collected.
"""

from typing import NoReturn


class NotCopyable:
    """The base class of the six client classes."""

    __slots__ = ()

    def __reduce__(self) -> NoReturn:
        """Raise TypeError, as locks and sockets do."""
        raise TypeError(
            f"{type(self).__name__} cannot be copied or pickled: share this instance "
            "between threads, and create a new one in each process"
        )
