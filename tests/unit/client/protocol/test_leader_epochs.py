"""What a reader has fetched, held against where the epochs of a log begin."""

from ringlog.client.protocol.leader_epochs import EpochsRead, end_of, has_lost

STARTS = ((1, 0), (4, 10), (6, 25))


def test_an_epoch_ends_where_a_later_one_begins_also_one_that_the_log_never_had() -> None:
    assert [end_of(STARTS, epoch) for epoch in (0, 1, 3, 4, 6, 7)] == [0, 10, 10, 25, None, None]


def test_only_who_has_read_behind_the_end_of_an_epoch_has_read_what_is_lost() -> None:
    assert not has_lost(STARTS, ((1, 10), (4, 25), (6, 99), (7, 100)))
    assert has_lost(STARTS, ((1, 11), (6, 30)))
    assert not has_lost((), ((1, 11),))


def test_reading_again_takes_nothing_back_and_the_newest_epochs_are_kept() -> None:
    read = EpochsRead()
    for epoch, end in ((2, 10), (3, 20), (3, 15), (5, 30), (6, 40), (1, 5)):
        read.note(epoch, end)
    assert read.ends == ((3, 20), (5, 30), (6, 40))
