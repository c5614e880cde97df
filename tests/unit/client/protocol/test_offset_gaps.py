"""Where a topic's ancestors and promotions have left offsets unused."""

from ringlog.client.protocol.ancestors import Ancestor
from ringlog.client.protocol.mirror import Promotion
from ringlog.client.protocol.offset_gaps import count_records, find_gaps


def test_a_copy_that_ended_inside_a_gap_keeps_only_that_part():
    failover = Promotion(2, (10, 0), gap=100, without_gap=(1,))
    restored = Ancestor(("a",), (failover,), ends=(50, 7), gap=1000)
    gaps = find_gaps([restored], [Promotion(2, (1060, 3), gap=5)])
    assert gaps == {0: ((10, 50), (50, 1050), (1060, 1065)), 1: ((3, 8),)}
    assert count_records(gaps[0], 0, 1070) == 25
    assert count_records(gaps[0], 20, 1051) == 1
    assert count_records(gaps[0], 30, 20) == 0
