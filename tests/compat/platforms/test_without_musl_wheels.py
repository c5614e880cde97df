"""An install on Alpine may lack lz4 and google-re2. Only their own features are refused."""

import configparser
import re
import shlex
import subprocess
import sys

import pytest
from confluent_kafka import Consumer as KafkaConsumer
from packaging.requirements import Requirement

from ringlog.client import Admin, BatchProducer, Consumer, InvalidRecord, RejectRecord
from ringlog.tools.launch.broker_process import PROGRAM, BrokerProcess
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster

HIDE = "import sys; sys.modules.update(lz4=None, re2=None)\n"
VALUE = b"compressible " * 100
REMEDY = "install.* lz4"

CLIENT = """
import re
from ringlog import BatchProducer, Consumer
from ringlog.tools.cli import main

address, remedy = sys.argv[1:]

def assert_refused(call):
    try:
        call()
    except Exception as error:
        assert re.search(remedy, str(error)) and "Corrupt" not in type(error).__name__, repr(error)
    else:
        raise AssertionError("it was not refused")

assert_refused(lambda: BatchProducer(address, compression="lz4"))
with BatchProducer(address, compression="zstd") as producer:
    producer.send("zstd", b"compressible " * 100).result()
with Consumer(bootstrap_servers=address) as consumer:
    assert len(list(consumer.replay("zstd"))) == 1
    assert_refused(lambda: list(consumer.replay("lz4")))
    assert_refused(lambda: consumer.replay_arrow("lz4").read_all())
with Consumer("lz4", group_id="g", bootstrap_servers=address) as consumer:
    assert_refused(lambda: consumer.run(print, until_end=True))
assert main(["consume", "lz4", "--from-beginning", "--until-end", "-b", address]) != 0
"""


def send(address, topic, compression):
    with BatchProducer(address, compression=compression) as producer:
        producer.send(topic, VALUE).result()


def test_a_client_without_lz4_skips_no_record(broker):
    with Admin(broker.address) as admin:
        admin.create_topic("lz4")
        admin.create_topic("zstd")
        for _ in range(3):
            send(broker.address, "lz4", "lz4")
        command = [sys.executable, "-c", HIDE + CLIENT, broker.address, REMEDY]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        assert "needs the package lz4" in done.stderr
        assert admin.describe_group("g").lag == 3


@pytest.fixture
def lean_broker(tmp_path):
    """A broker without the two packages, whose topic `t` has an lz4 batch from before."""
    settings = {"RINGLOG_KAFKA_LISTEN": f"{HOST}:{free_port()}"}
    earlier = BrokerProcess(tmp_path)
    earlier.start()
    try:
        with Admin(earlier.address) as admin:
            admin.create_topic("t", config={"max.message.bytes": 4096})
        send(earlier.address, "t", "lz4")
    finally:
        earlier.stop()
    program = (sys.executable, "-c", HIDE + PROGRAM[-1])
    broker = BrokerProcess(tmp_path, settings=settings, program=program)
    broker.start()
    yield broker
    broker.stop()
    assert "Traceback" not in broker.log()


def test_a_broker_without_lz4_refuses_only_new_lz4_batches(lean_broker):
    with pytest.raises(InvalidRecord, match=f"the broker cannot check .*{REMEDY}"):
        send(lean_broker.address, "t", "lz4")
    send(lean_broker.address, "t", "zstd")
    with Consumer(bootstrap_servers=lean_broker.address) as consumer:
        assert [record.value for record in consumer.replay("t")] == [VALUE, VALUE]


def test_a_broker_without_lz4_dead_letters_a_record_that_needs_compression(lean_broker):
    def reject(_record):
        raise RejectRecord("no")

    address, value = lean_broker.address, b"x" * 4000
    with Admin(address) as admin, BatchProducer(address) as producer:
        admin.create_topic("plain", config={"max.message.bytes": 4096})
        producer.send("plain", value).result()
    with Consumer("plain", group_id="g", bootstrap_servers=address) as consumer:
        with Admin(address) as admin:
            admin.alter_topic(
                admin.create_dead_letter_topic("plain", "g"), {"max.message.bytes": 2048}
            )
        consumer.run(reject, until_end=True)
    with Consumer(bootstrap_servers=address) as consumer:
        assert [record.value for record in consumer.replay("plain.g.dlq")] == [value]


def test_a_broker_without_re2_refuses_only_patterns(lean_broker):
    def first_message(subscription):
        consumer = KafkaConsumer(
            {
                "bootstrap.servers": lean_broker.settings["RINGLOG_KAFKA_LISTEN"],
                "group.id": "g",
                "group.protocol": "consumer",
                "auto.offset.reset": "earliest",
            }
        )
        try:
            consumer.subscribe([subscription])
            return until(lambda: [one for one in [consumer.poll(0.1)] if one is not None])[0]
        finally:
            consumer.close()

    assert "regular expression" in first_message("^t.*").error().str()
    until(lambda: re.search("install.* google-re2", lean_broker.log()))
    assert first_message("t").value() == VALUE


def test_the_recipe_for_alpine_has_every_other_requirement():
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    lines = settings["options"]["install_requires"].strip().splitlines()
    required = {Requirement(line).name for line in lines if "win32" not in line}
    for name in ("docs/install.md", ".github/workflows/ci.yml"):
        (listed,) = re.findall(r"pip install (click .*)", (ROOT / name).read_text())
        names = {Requirement(word).name for word in shlex.split(listed)}
        assert names == required - {"lz4", "google-re2"}
