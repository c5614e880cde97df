"""Hostile data from clients, brokers, files or the registry is accepted or cleanly rejected.

Each fuzz target runs in a child process with limited memory. `tools/test --long` runs more inputs.
"""

import pytest

from tests.fixtures.seeds import seeds
from tests.property.child_process import run_in_child

TARGETS = ["tests.property.fuzz_decoders", "tests.property.fuzz_requests"]
MEMORY_MIB = 256


@seeds(1)
@pytest.mark.timeout(400)
@pytest.mark.parametrize("target", TARGETS)
def test_hostile_input_is_accepted_or_cleanly_rejected(target: str, seed: int) -> None:
    run_in_child(target, count=1_500, seed=seed, room_mib=MEMORY_MIB, timeout_seconds=300)
