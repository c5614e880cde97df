"""Under real gevent, ringlog's client names a way that works. Run with `tools/test peers`."""

import pytest

from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import run_program

pytestmark = pytest.mark.peers

PROGRAM = """
import sys, warnings
warnings.simplefilter("ignore")
from gevent import joinall, monkey, spawn
monkey.patch_all()
from kafka import KafkaProducer
from ringlog.client import BatchProducer, UnsupportedRuntime
try:
    BatchProducer(sys.argv[1])
except UnsupportedRuntime as error:
    print("kafka-python" in error.hint)
producer = KafkaProducer(bootstrap_servers=sys.argv[2])
jobs = [spawn(lambda: producer.send("t", b"v").get(30).offset) for _ in range(3)]
print(sorted(job.value for job in joinall(jobs)))
producer.close()
"""


def test_kafka_python_sends_under_gevent(tmp_path):
    with InProcessBroker(tmp_path, kafka_listen="127.0.0.1:0") as broker:
        make_topic(broker.address, "t")
        done = run_program(PROGRAM, broker.address, str(broker.server.kafka_endpoint))
    assert done.stdout == "True\n[0, 1, 2]\n", done.stderr
