"""The steps of docs/guides/moving-from-kafka.md, against Apache Kafka."""

import json
import signal
import subprocess
from contextlib import closing

import confluent_kafka as ck
import pytest
from confluent_kafka import admin as cka

from ringlog.client import Admin
from ringlog.testing import LocalCluster
from ringlog.tools.cli import main
from ringlog.tools.launch import peer_servers
from ringlog.tools.launch.broker_process import PROGRAM
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.waiting import until

pytestmark = [pytest.mark.peers, pytest.mark.timeout(900)]

LOGIN = "org.apache.kafka.common.security.plain.PlainLoginModule required"
KAFKA = {
    "log.cleaner.enable": "true",
    "log.cleaner.backoff.ms": 200,
    "log.cleaner.dedupe.buffer.size": 4 << 20,
    "log.retention.hours": 720,
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 1,
    "sasl.enabled.mechanisms": "PLAIN",
    "listener.name.sasl_plaintext.plain.sasl.jaas.config": f'{LOGIN} user_mover="secret";',
}
TOPICS = {
    "orders": {"unclean.leader.election.enable": "true"},
    "stamped": {"message.timestamp.type": "LogAppendTime", "compression.type": "zstd"},
    "users": {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0"},
    "payments": {},
    "large": {"max.message.bytes": str(20 << 20)},
}


def send(address, topic, values, **settings):
    producer = ck.Producer({"bootstrap.servers": address, "log_level": 0, **settings})
    for number, value in enumerate(values):
        producer.produce(topic, value, str(number % 7), headers=[("n", b"1")])
    assert producer.flush(60) == 0


def read(address, topic, group="reader", start=ck.OFFSET_BEGINNING):
    """Return what a consumer of committed records sees."""
    settings = {"group.id": group, "enable.auto.commit": False, "enable.partition.eof": True}
    with closing(ck.Consumer({"bootstrap.servers": address, **settings})) as consumer:
        consumer.assign([ck.TopicPartition(topic, number, start) for number in range(2)])
        rows, ended = [], set()
        while len(ended) < 2:
            one = consumer.poll(60)
            if one.error():
                assert one.error().code() == ck.KafkaError._PARTITION_EOF, one.error()
                ended.add(one.partition())
            else:
                rows.append(
                    (
                        one.partition(),
                        one.offset(),
                        one.timestamp(),
                        one.key(),
                        one.value(),
                        one.headers(),
                    )
                )
        return sorted(rows)


def latest_by_key(rows):
    return {row[3]: row for row in rows}


def fill(address):
    admin = cka.AdminClient({"bootstrap.servers": address, "log_level": 0})
    for made in admin.create_topics(
        [cka.NewTopic(n, 2, config=c) for n, c in TOPICS.items()]
    ).values():
        made.result(60)
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        send(address, "orders", [b"order" * 20] * 200, **{"compression.type": codec})
    send(address, "stamped", [b"x"] * 100)
    send(address, "large", [bytes(15 << 20)], **{"message.max.bytes": 20 << 20})
    for done in admin.delete_records([ck.TopicPartition("orders", 0, 13)]).values():
        done.result(60)
    send(address, "users", [b"old"] * 50 + [None] * 3)

    def is_compacted():
        send(address, "users", [b"new"])
        return len(read(address, "users")) < 40

    until(is_compacted)
    producer = ck.Producer(
        {"bootstrap.servers": address, "transactional.id": "pay", "log_level": 0}
    )
    producer.init_transactions(60)
    for outcome in ("commit", "abort", "commit", "abort"):
        producer.begin_transaction()
        for number in range(20):
            producer.produce("payments", outcome, partition=number % 2)
        producer.flush(60)
        getattr(producer, f"{outcome}_transaction")(60)


def commit(address, offset):
    with closing(ck.Consumer({"bootstrap.servers": address, "group.id": "billing"})) as consumer:
        rows = [ck.TopicPartition("orders", number, offset) for number in range(2)]
        consumer.commit(offsets=rows, asynchronous=False)


def test_a_team_moves_from_kafka(tmp_path, capfd):
    port = free_port()
    server = peer_servers.kafka(
        tmp_path, KAFKA, listeners={"SASL_PLAINTEXT": port}, java=peer_servers.QUICK_JAVA
    )
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    login["sasl.jaas.config"] = f'{LOGIN} \\\n username="mover" password="secret";'
    file = peer_servers.write_settings(tmp_path / "client.properties", login)
    with server as kafka, LocalCluster(3) as cluster, Admin(cluster.address) as admin:
        old, new = kafka.address, cluster.kafka_address
        fill(old)
        commit(old, 20)
        words = ["import", "kafka", "--source", f"{HOST}:{port}", "--source-config", str(file)]
        words += ["--target", cluster.address, "--insecure"]

        assert main([*words, "--dry-run", "--json"]) == 0
        (warning,) = json.loads(capfd.readouterr().out)["warnings"]
        assert "unclean.leader.election.enable is left out" in warning
        assert admin.list_topics() == []

        with subprocess.Popen(
            [*PROGRAM, *words, "--follow"], stderr=subprocess.PIPE, text=True
        ) as run:
            try:
                assert any("caught up" in line for line in run.stderr), capfd.readouterr()
                leader = admin.describe_topic("orders").partitions[0].leader
                admin.transfer_leader("orders", 0, leader % 3 + 1)
                send(old, "orders", [b"late"] * 100)
                commit(old, 150)
            finally:
                run.send_signal(signal.SIGINT)
            assert run.wait() == 0, run.stderr.read()

        for topic in ("orders", "stamped", "payments", "large"):
            assert read(new, topic) == read(old, topic) != []
        assert {row[4] for row in read(new, "payments")} == {b"commit"}
        # Either side may have compacted further than the other.
        assert latest_by_key(read(new, "users")) == latest_by_key(read(old, "users"))
        assert any(row[4] is None for row in read(new, "users"))
        assert admin.describe_topic("orders").config["retention.ms"] == str(720 * 3_600_000)
        send(new, "orders", [b"moved"])
        rest = read(new, "orders", "billing", ck.OFFSET_STORED)
        assert rest == [row for row in read(new, "orders") if row[1] >= 150]
        assert b"moved" in {row[4] for row in rest}
        assert main(["doctor", "-b", cluster.address]) == 0
