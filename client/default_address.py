"""The mark of an address that nobody named. Pub/sub imports it without loading ZeroMQ."""


class DefaultAddress(str):
    """An address that ringlog took from the environment, and that the application did not name."""

    __slots__ = ()
