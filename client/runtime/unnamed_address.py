"""Marks an address that the program did not name. It imports nothing, so pub/sub can use it."""


class UnnamedAddress(str):
    """An address from the environment, or the default. A test may redirect its clients."""

    __slots__ = ()
