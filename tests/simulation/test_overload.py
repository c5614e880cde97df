"""The cluster stays within its bounds and recovers, and would not without its two limits."""

import pytest

from ringlog.client.network.connections import flow_control
from ringlog.replication.peer_budget import Share
from ringlog.tools.cli import main
from ringlog.tools.simulator.cluster.runs import run_seed


def test_a_slow_broker_recovers_from_a_spike_and_a_backlog(capsys):
    assert main(["simulate", "--overload"]) == 0
    assert ", 0 failed" in capsys.readouterr().out


def test_the_spike_does_not_end_unless_batches_grow(monkeypatch):
    monkeypatch.setattr(flow_control, "SMALL_REQUEST_BYTES", 0)
    assert run_seed(1, 1, overload=True).invariant == "OV3"


def test_the_follower_holds_its_whole_backlog_without_a_budget(monkeypatch):
    monkeypatch.setattr(Share, "admits", lambda *_: True)
    assert run_seed(2, 1, overload=True).invariant == "OV1"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 20))
def test_more_seeds(seed):
    assert run_seed(seed, 1, overload=True).failure == ""
