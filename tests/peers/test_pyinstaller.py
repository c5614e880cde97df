"""A program that PyInstaller has frozen sends and reads records with the compiled modules."""

import subprocess
import sys

import pytest

from ringlog.testing import LocalBroker

pytestmark = pytest.mark.peers

PROGRAM = """
import sys
from ringlog.client import BatchProducer, Consumer
from ringlog.speedups import describe

with BatchProducer(sys.argv[1], value_serializer="json") as producer:
    for number in range(100):
        producer.send("readings", number, key=str(number))
numbers = []
settings = {"bootstrap_servers": sys.argv[1], "value_deserializer": "json"}
with Consumer("readings", group_id="g", **settings) as consumer:
    consumer.run(lambda record: numbers.append(record.value), until_end=True)
print(describe(), sum(numbers))
"""
UNUSED = ("numpy", "pandas", "polars", "pyarrow", "duckdb", "django", "sqlalchemy", "flask")


@pytest.mark.parametrize(("form", "program"), [("--onedir", "agent/agent"), ("--onefile", "agent")])
def test_a_frozen_program_sends_and_reads(tmp_path, form, program):
    (tmp_path / "agent.py").write_text(PROGRAM)
    options = [form, *(f"--exclude-module={name}" for name in UNUSED)]  # those only take time
    subprocess.run(
        [sys.executable, "-m", "PyInstaller", *options, "agent.py"], cwd=tmp_path, check=True
    )
    with LocalBroker() as broker:
        broker.create_topic("readings")
        output = subprocess.check_output([tmp_path / "dist" / program, broker.address], text=True)
    assert output == "compiled 4950\n"
