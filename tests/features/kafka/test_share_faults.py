"""Share consumers on three brokers with logins, while brokers and consumers are killed."""

import json
import subprocess
import sys
import time

import pytest

from ringlog.client import Admin
from ringlog.testing import LocalCluster
from tests.features.kafka.clients import consume, produce
from tests.features.kafka.secured import PASSWORD, logged_in
from tests.features.kafka.test_authorization import admin, ask, codes_in
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.seeds import seeds

COUNT = 50_000
WORKER = """
import json, sys, confluent_kafka as ck
consumer = ck.ShareConsumer(json.loads(sys.argv[1]))
consumer.subscribe(["t"])
log = open(sys.argv[2], "ab", buffering=0)
while True:
    try:
        records = [one for one in consumer.poll(0.5) if not one.error()]
        log.write(b"".join(b"got %s\\n" % one.value() for one in records))
        for one in records:
            kinds = ck.AcknowledgeType
            consumer.acknowledge(one, kinds.ACCEPT if int(one.value()) % 1000 else kinds.REJECT)
        good = {key.partition for key, error in consumer.commit_sync(10).items() if not error}
        log.write(b"".join(b"done %s\\n" % r.value() for r in records if r.partition() in good))
    except ck.KafkaException as error:
        print(error)
"""


@seeds()
@pytest.mark.cluster
def test_no_record_is_lost_or_returns_after_its_accept(tmp_path, seed):
    """Only timing varies between runs, so the seed is unused."""
    tls = kafka_tls(tmp_path)
    certificate = str(tls["kafka_tls_certificate"])
    login = {
        "sasl.mechanism": "PLAIN",
        "sasl.username": "ann",
        "sasl.password": PASSWORD,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": certificate,
    }
    log = tmp_path / "log"
    log.touch()
    with (
        LocalCluster(keys=True, **tls) as cluster,
        Admin(cluster.address, credentials=cluster.credentials) as operator,
    ):
        cluster.add_user("ann", "all", topic="*", group="*")
        operator.set_password("ann", PASSWORD)
        operator.create_topic("t", partitions=3)
        address = cluster.kafka_address
        produce(address, [{"value": b"%d" % n, "partition": n % 3} for n in range(COUNT)], **login)
        values = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": "5000"}
        rows = [admin.AlterConfigsRequestAlterableConfig(*one) for one in values.items()]
        group = admin.AlterConfigsRequestAlterConfigsResource(32, "g", rows)
        with logged_in(address.split(",")[0], certificate, "ann") as wire:
            assert not codes_in(ask(wire, admin.AlterConfigsRequest([group])))
        settings = {
            "bootstrap.servers": address,
            "group.id": "g",
            "share.acknowledgement.mode": "explicit",
            **login,
        }
        command = [sys.executable, "-c", WORKER, json.dumps(settings), log]
        workers = [subprocess.Popen(command) for _ in range(2)]
        try:
            for broker_id in (1, 2, 3):
                while log.read_text().count("got") < broker_id * 5_000:
                    time.sleep(0.05)
                workers[broker_id - 1].kill()
                cluster.kill(broker_id)
                workers.append(subprocess.Popen(command))
                cluster.restart(broker_id)
            while sum(one.committed for one in operator.describe_group("g").partitions) < COUNT:
                time.sleep(0.5)
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
        partitions = len(operator.describe_topic("t.g.dlq").partitions)
        dead = consume(address, COUNT // 1000, "t.g.dlq", partitions, **login)
    assert sorted(int(one.value()) for one in dead) == list(range(0, COUNT, 1000))
    seen = {"got": set(), "done": set()}
    for event, value in map(str.split, log.read_text().splitlines()):
        assert value not in seen["done"]
        seen[event].add(value)
    assert len(seen["got"]) == COUNT
