"""Hostile data from clients, brokers, files or the registry is accepted or cleanly rejected.

Each fuzz target runs in a child process with limited memory. `tools/test --long` runs more inputs.
"""

import pytest

from tests.property.child_process import run_in_child

TARGETS = ["tests.property.fuzz_decoders", "tests.property.fuzz_requests"]
MEMORY_MIB = 256


@pytest.mark.timeout(400)
@pytest.mark.parametrize("target", TARGETS)
def test_hostile_input_is_accepted_or_cleanly_rejected(target: str) -> None:
    run_in_child(target, count=1_500, seed=1, room_mib=MEMORY_MIB, timeout_seconds=300)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 6))
@pytest.mark.parametrize("target", TARGETS)
def test_hostile_input_is_accepted_or_cleanly_rejected_in_long_runs(target: str, seed: int) -> None:
    run_in_child(target, count=50_000, seed=seed, room_mib=MEMORY_MIB, timeout_seconds=3600)
