"""What makes a record cheap."""

import gc

from ringlog.client.record import Record


def test_the_garbage_collector_does_not_walk_records() -> None:
    assert not gc.is_tracked(Record("t", 0, 0, 0, None, ["deserialized"], ()))
