"""Detection of lost records by leader epoch."""

from ringlog.client.protocol.leader_epochs import EpochsRead, end_of, has_lost

STARTS = ((1, 0), (4, 10), (6, 25))


def test_epoch_ends_where_the_next_starts_even_if_absent_from_the_log() -> None:
    assert [end_of(STARTS, epoch) for epoch in (0, 1, 3, 4, 6, 7)] == [0, 10, 10, 25, None, None]


def test_records_are_lost_only_if_read_beyond_the_epoch_end() -> None:
    assert not has_lost(STARTS, ((1, 10), (4, 25), (6, 99), (7, 100)))
    assert has_lost(STARTS, ((1, 11), (6, 30)))
    assert not has_lost((), ((1, 11),))


def test_rereading_never_lowers_an_end_and_newest_epochs_are_kept() -> None:
    read = EpochsRead()
    for epoch, end in ((2, 10), (3, 20), (3, 15), (5, 30), (6, 40), (1, 5)):
        read.record_batch(epoch, end)
    assert read.ends == ((3, 20), (5, 30), (6, 40))
