"""Compiled and uncompiled code give the same results, and the uncompiled says that it is slow."""

import os
import subprocess
import sys

import pytest

from ringlog.client import Admin
from ringlog.tools.launch.broker_process import BrokerProcess
from tests.fixtures.paths import ROOT
from tests.fixtures.seeds import seeds
from tests.fixtures.software import COMPILER, needs

SLOW = "uncompiled and is several times slower, because RINGLOG_PURE_PYTHON is set; unset it"
FORMS = pytest.mark.parametrize("pure_python", [pytest.param("", marks=needs(*COMPILER)), "1"])


def python(*words, pure_python):
    variables = os.environ | {"RINGLOG_PURE_PYTHON": pure_python}
    done = subprocess.run(
        [sys.executable, *words],
        cwd=ROOT,
        env=variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@needs(*COMPILER)
@seeds(1)
def test_compiled_and_uncompiled_code_give_the_same_results(seed):
    words = ("-m", "tests.unit.speedups.seeded", "150", str(seed))
    first, *compiled = python(*words, pure_python="").splitlines()
    second, *uncompiled = python(*words, pure_python="1").splitlines()
    assert (first, second) == ("compiled", "pure Python: RINGLOG_PURE_PYTHON is set")
    assert [pair for pair in zip(compiled, uncompiled, strict=True) if pair[0] != pair[1]] == []
    assert sum("'CorruptBatch'" in line for line in compiled) > 100
    assert sum("'InvalidArgument'" in line for line in compiled) > 100


SEND = """
import sys
from ringlog import BatchProducer
for _ in range(2):
    with BatchProducer(sys.argv[1]) as producer:
        for _ in range(int(sys.argv[2])):
            producer.send("t", b"value")
"""
READ = """
import sys
from ringlog import Consumer
for _ in range(2):
    with Consumer(bootstrap_servers=sys.argv[1]) as consumer:
        assert list(consumer.replay("t"))
"""


@FORMS
def test_clients_say_once_that_they_are_slow_if_they_move_many_records(broker, pure_python):
    with Admin(broker.address) as admin:
        admin.create_topic("t")
    for count, warnings in (("10", 0), ("3000", int(bool(pure_python)))):
        for program in (SEND, READ):
            output = python("-c", program, broker.address, count, pure_python=pure_python)
            assert output.count(SLOW) == len(output.splitlines()) == warnings


@FORMS
@pytest.mark.cluster
def test_the_broker_and_the_doctor_say_once_that_they_are_slow(tmp_path, pure_python):
    program = ("env", f"RINGLOG_PURE_PYTHON={pure_python}", sys.executable, "-m", "ringlog")
    broker = BrokerProcess(tmp_path, program=program)
    broker.start()
    try:
        for options in ((), ("--json",)):
            words = ("-m", "ringlog", "doctor", "-b", broker.address, *options)
            assert python(*words, pure_python=pure_python).count(SLOW) == bool(pure_python)
    finally:
        broker.stop()
    assert broker.log_path.read_text().count(SLOW) == bool(pure_python)
