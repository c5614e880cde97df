"""The performance properties of `Record`."""

import gc

from ringlog.client.record import Record


def test_records_are_not_tracked_by_the_garbage_collector() -> None:
    assert not gc.is_tracked(Record("t", 0, 0, 0, None, ["deserialized"], ()))
