"""Marks an address as a default. This imports nothing, so that `ringlog.pubsub` loads no ZeroMQ."""


class DefaultAddress(str):
    """An address that ringlog took from the environment, and that the application did not name."""

    __slots__ = ()
