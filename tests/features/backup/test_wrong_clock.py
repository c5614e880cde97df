"""A wrong date neither deletes a checkpoint nor confirms one."""

import time

import pytest

from ringlog.broker.backup import agent
from ringlog.broker.backup.rounds import Round
from ringlog.client.errors import InvalidRequest
from tests.features.backup.conftest import contents
from tests.features.backup.test_checking import problems, refuse
from tests.features.backup.workloads import ask
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.waiting import until

DAY_S = 86_400


@pytest.fixture
def set_clock(monkeypatch):
    real = time.time_ns
    return lambda error_s: monkeypatch.setattr(time, "time_ns", lambda: real() + error_s * 10**9)


@pytest.mark.parametrize("days", [365, 10, -365])
def test_a_start_with_a_wrong_date_keeps_every_checkpoint(site, set_clock, monkeypatch, days):
    expire, expiries = agent.expire, []
    monkeypatch.setattr(agent, "expire", lambda *given: expiries.append(expire(*given)) or set())
    for error_s in (0, days * DAY_S, 0):
        set_clock(error_s)
        expiries.clear()
        with site.source() as source:
            site.now(source)
            site.now(source)
            until(lambda: expiries)
    checkpoints = site.checkpoints()
    assert checkpoints[0].number == 1
    for one in checkpoints:
        text = site.run("backup", "verify", "--from", site.url, "--at", one.time_ms)[1]
        assert f"checkpoint {one.number} at" in text


@pytest.mark.parametrize("error_s", [-30, -DAY_S])
def test_backup_now_waits_after_the_clock_has_gone_back(site, set_clock, monkeypatch, error_s):
    with site.source() as source, site.target() as target:
        make_topic(source.address, "t", 1)
        site.now(source)
        with monkeypatch.context() as patch:
            patch.setattr(Round, "run", refuse)
            set_clock(error_s)
            fill(source.address, "t", 1)
            assert site.run("backup", "now", "-b", source.address, "--timeout", 0.2)[0] == 1
            assert bool(problems(source)) == (error_s == -DAY_S)
        site.now(source, "--full")
        copies = [one.topics[0].done for one in site.checkpoints() if one.topics]
        assert copies[0].generation != copies[-1].generation
        set_clock(0)
        site.restore(target)
        assert contents(target) == contents(source)


def test_a_negative_time_is_refused(site):
    with site.source() as source, pytest.raises(InvalidRequest, match="wanted_ms"):
        ask(source.address, -(2**63))
