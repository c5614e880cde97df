"""What all six clients say when they are to be copied or pickled.

Owns that refusal. Must not know what a client is.

Invariants:
    UC1 A client has no copy: that would share its connections, and close them when it is dropped.
"""

from typing import NoReturn


class Uncopied:
    """Base of the clients."""

    __slots__ = ()

    def __reduce__(self) -> NoReturn:
        """Raise TypeError, as locks and sockets do."""
        raise TypeError(
            f"{type(self).__name__} cannot be copied or pickled: share this one, or make another; "
            "each process makes its own"
        )
