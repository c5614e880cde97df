"""Phrases that several problems share."""

from collections.abc import Sequence


def some_partitions(names: Sequence[str]) -> str:
    """Return a phrase such as "3 partitions, for example orders-0"."""
    return f"{len(names)} partition{'s' if len(names) > 1 else ''}, for example {names[0]}"
