"""Tests of reading a process's CPU time, memory use and open files."""

import os
import time

import pytest

from ringlog.tools.bench.process_usage import Usage, open_files_of, resident_pages, usage_of
from ringlog.tools.bench.scenarios.idle import BrokerIdle, broker_idle

NO_PROCESS = 2**22 + 1
"""Higher than any possible process id."""


def test_resident_pages_are_the_second_field_of_statm() -> None:
    assert resident_pages("9000 1234 56 7 0 8 0\n") == 1234


def test_usage_reports_cpu_time_and_memory() -> None:
    """Even tiny CPU times must register, since a benchmark run can be shorter than a clock tick."""
    before = usage_of(os.getpid())
    after = usage_of(os.getpid())
    assert 0 < after.cpu_s - before.cpu_s < 5
    assert abs(after.cpu_s - time.process_time()) < 1
    assert 2**20 < after.rss_bytes < 2**40


def test_open_files_are_counted() -> None:
    before = open_files_of(os.getpid())
    with open(os.devnull):  # noqa: PTH123  any file will do
        assert open_files_of(os.getpid()) == before + 1


def test_missing_process_raises() -> None:
    with pytest.raises(FileNotFoundError):
        usage_of(NO_PROCESS)


def test_idle_usage_is_percent_of_a_core_and_final_memory() -> None:
    found = broker_idle(2, Usage(10.0, 100), Usage(10.5, 300), window_s=20.0)
    assert found == BrokerIdle(2, 2.5, 300)
