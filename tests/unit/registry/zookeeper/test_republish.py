"""Tests for splitting a republish into transactions within ZooKeeper's size limit."""

from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.zookeeper.republish import BATCH_BYTES, BATCH_OPERATIONS, batches
from ringlog.registry.zookeeper.znodes import Create, Delete, Op

operations = st.one_of(
    st.builds(Create, path=st.just("/a"), data=st.integers(0, BATCH_BYTES * 2).map(bytes)),
    st.builds(Delete, path=st.text(max_size=9)),
)


@given(st.lists(operations, max_size=20))
def test_batches_keep_their_order_and_fit_the_size_limit(wanted: list[Op]) -> None:
    made = batches(wanted)
    assert [operation for batch in made for operation in batch] == wanted
    for batch in made:
        assert batch
        size = sum(len(op.data) for op in batch if isinstance(op, Create))
        assert size <= BATCH_BYTES or len(batch) == 1


def test_small_operations_are_split_by_count() -> None:
    made = batches([Delete("/a")] * (BATCH_OPERATIONS * 2 + 1))
    assert [len(batch) for batch in made] == [BATCH_OPERATIONS, BATCH_OPERATIONS, 1]
