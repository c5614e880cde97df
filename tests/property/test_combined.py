"""Random sequences that mix ringlog's features. See `tests.property.combined`."""

from tests.fixtures.seeds import seeds
from tests.property.combined.sequence import run_sequence


@seeds(*range(4))
def test_sequence(seed):
    run_sequence(seed)


@seeds(0, 1)
def test_sequence_with_a_standby(seed):
    run_sequence(seed, "standby")


@seeds(0, 10)  # the second ends with a tiered topic
def test_sequence_with_a_backup(seed):
    run_sequence(seed, "backup")
