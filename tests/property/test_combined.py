"""Random sequences that mix ringlog's features. See `tests.property.combined`."""

import random

import pytest

from tests.property.combined.sequence import run_sequence


@pytest.mark.parametrize("seed", range(12))
def test_fixed_sequence(seed):
    run_sequence(seed)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("_hundred", range(10))
def test_fresh_sequences(_hundred):
    for _ in range(100):
        run_sequence(random.SystemRandom().getrandbits(32))


@pytest.mark.parametrize("seed", range(6))
def test_fixed_sequence_with_a_standby(seed):
    run_sequence(seed, "standby")


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("_twenty", range(5))
def test_fresh_sequences_with_a_standby(_twenty):
    for _ in range(20):
        run_sequence(random.SystemRandom().getrandbits(32), "standby")


@pytest.mark.parametrize("seed", range(4))
def test_fixed_sequence_with_a_backup(seed):
    run_sequence(seed, "backup")


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("_twenty", range(5))
def test_fresh_sequences_with_a_backup(_twenty):
    for _ in range(20):
        run_sequence(random.SystemRandom().getrandbits(32), "backup")
