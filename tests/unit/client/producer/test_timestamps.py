"""A timestamp may be any kind of integer."""

import pytest

from ringlog.client.errors import InvalidArgument
from ringlog.client.producer.timestamps import check_timestamp


class Int64(int):
    """Like the class in which PyMongo returns large numbers."""

    __hash__ = int.__hash__

    def __eq__(self, other):
        raise AssertionError("a search of a range, number by number, would take hours")


def test_a_subclass_of_int_is_checked_like_an_int():
    assert check_timestamp(Int64(1_700_000_000_000)) == 1_700_000_000_000
    with pytest.raises(InvalidArgument, match="looks like seconds"):
        check_timestamp(Int64(1_700_000_000))
