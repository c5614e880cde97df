"""Keep the garbage collector's cost for existing objects out of a measurement."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def frozen_heap() -> Iterator[None]:
    """Make collections during the block skip the objects that exist already."""
    was_frozen = gc.get_freeze_count() > 0
    gc.freeze()
    try:
        yield
    finally:
        if not was_frozen:  # `unfreeze` would also release what the caller has frozen
            gc.unfreeze()
