"""The cluster simulator detects deliberate bugs and reports the expected invariant."""

from collections.abc import Callable
from typing import Any
from unittest import mock

import msgspec
import pytest

from ringlog.broker.replicas.disk_io import RuntimeDisk
from ringlog.broker.replicas.partition import Partition
from ringlog.replication.driver import Driver
from ringlog.storage.compaction.key_map import KeyMap
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.state.producer_state import ProducerTable
from ringlog.storage.state.raft_state import RaftState
from ringlog.storage.types import Position
from ringlog.tools.simulator.cluster.options import COMPACTED_SEEDS, Topic, draw_options
from ringlog.tools.simulator.cluster.runs import Result, run_seed, shrink
from ringlog.tools.simulator.cluster.world import ClusterWorld
from ringlog.tools.simulator.violation import Violation

STEPS = 3_000
BUDGET = 40
"""The number of seeds within which each bug must be detected."""


def _forget_votes(
    self: RuntimeDisk, state: RaftState, on_done: Callable[[Exception | None], None]
) -> None:
    del state
    self._runtime.run(lambda: None, lambda _result, error: on_done(error))


def _answer_at_once(self: Partition, end: Position, wait: Any) -> None:
    del self, end
    wait.on_complete(None)


BROKEN: list[tuple[type, str, object, set[str]]] = [
    (Driver, "stored", property(lambda self: self._log.end), {"GO2"}),
    (RuntimeDisk, "save_state", _forget_votes, {"GO1"}),
    (ProducerTable, "check", lambda _self, _header: None, {"HISTORY"}),
    (Partition, "await_commit", _answer_at_once, {"HISTORY"}),
    (Partition, "high_watermark", property(lambda self: self.log.end.offset), {"HISTORY", "BP3"}),
    (PartitionLog, "truncate", lambda _self, _position: None, {"BP3", "GO2"}),
    (Driver, "retry", lambda _self: None, {"LIVE"}),
]
"""Each bug as (class, attribute, replacement, invariants that may report it)."""


def _hunt(owner: type, name: str, broken: object) -> Result:
    with mock.patch.object(owner, name, broken):
        for seed in range(BUDGET):
            result = run_seed(seed, STEPS)
            if result.failure:
                return result
    pytest.fail(f"{owner.__name__}.{name} is broken, but no seed detected it")


@pytest.mark.parametrize(
    ("owner", "name", "broken", "invariants"),
    BROKEN,
    ids=[f"{o.__name__}.{n}" for o, n, *_ in BROKEN],
)
def test_deliberate_bug_is_detected(
    owner: type, name: str, broken: object, invariants: set[str]
) -> None:
    result = _hunt(owner, name, broken)
    assert result.invariant in invariants, result.failure
    assert f"--seed {result.seed} --steps {STEPS}" in result.command


def _keep_only_values(_self, records, _horizon):
    """Keep replaced values. Keep a tombstone only if it could be the last record of the log."""
    last = len(records) - 1
    return [at for at, record in enumerate(records) if record.value is not None or at == last]


@pytest.mark.parametrize(
    ("survivors", "invariant"),
    [(lambda _self, _records, _horizon: [], "CO2"), (_keep_only_values, "CO3")],
    ids=["latest values are removed", "deleted keys come back"],
)
def test_deliberate_compaction_bug_is_detected(survivors, invariant):
    with mock.patch.object(KeyMap, "survivors", survivors):
        failures = (run_seed(seed, STEPS).invariant for seed in COMPACTED_SEEDS[:5])
        assert next(filter(None, failures), None) == invariant


def test_failing_run_shrinks_to_fewer_steps() -> None:
    log_lines: list[str] = []
    with mock.patch.object(Driver, "stored", property(lambda self: self._log.end)):
        result = run_seed(0, STEPS)
        small = shrink(result, log_lines.append)
        assert run_seed(small.seed, small.steps, small.without).failure == small.failure
    assert small.invariant == result.invariant == "GO2"
    assert small.steps < result.steps
    assert log_lines


def test_stale_end_offset_from_a_deposed_leader_is_detected() -> None:
    """An isolated leader with a slow clock takes longest to notice that it was deposed."""
    replaced = {
        "brokers": 3, "topics": (Topic("t0", 1, 3, {"segment.bytes": "4096"}),), "acks": -1,
        "producers": 2, "send_ms": 15, "value_bytes": 30, "latency_us": 500, "sync_us": 300,
        "clock_rates": (1_000, 600, 1_900), "troubles": {"cut": 2_000},
    }  # fmt: skip
    with mock.patch.object(Partition, "confirm", lambda _self, wait: wait.on_complete(None)):
        for seed in range(10, 90):
            options = msgspec.structs.replace(draw_options(seed), **replaced)
            failure = _failure_of(ClusterWorld(seed, options=options))
            if failure:
                assert failure.startswith("HISTORY stale")
                return
    pytest.fail("no seed detected the stale end offset")


def _failure_of(world: ClusterWorld) -> str:
    try:
        world.run(9_000)
    except Violation as broken:
        return str(broken)
    return ""
