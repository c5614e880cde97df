"""Compaction on real brokers, one of which is down while keys are deleted."""

from ringlog.client import BatchProducer, Consumer
from tests.fixtures.processes import ringlog
from tests.fixtures.replicated_cluster import BROKERS, leaders, make_topic
from tests.fixtures.waiting import until

TOPIC = "compacted"


def test_a_broker_that_missed_deletions_leads_without_the_deleted_keys(cluster):
    def run(*words):
        done = ringlog(*words, "-b", cluster.bootstrap_servers)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def send(rows):
        with BatchProducer(cluster.bootstrap_servers, batch_size=50) as producer:
            for key, value in rows:
                producer.send(TOPIC, value, key=b"%d" % key)

    def stored():
        with Consumer(bootstrap_servers=cluster.bootstrap_servers) as consumer:
            return [(int(record.key), record.value) for record in consumer.replay(TOPIC)]

    make_topic(cluster, TOPIC)
    with cluster.admin() as admin:
        admin.alter_topic(
            TOPIC, {"cleanup.policy": "compact", "delete.retention.ms": 0}, accept_loss=True
        )
        send((number % 100, b"%d" % number) for number in range(1000))
        admin.compact_topic(TOPIC)

        away = next(one for one in BROKERS if one != leaders(cluster, TOPIC)[0])
        cluster.kill_broker(away)
        send((key, None) for key in range(50))
        admin.compact_topic(TOPIC)
        kept = [(key, b"%d" % (900 + key)) for key in range(50, 100)]
        assert stored() == kept + [(key, None) for key in range(50)]

        cluster.start_broker(away)
        kept.append((49, None))  # the last record of a log always stays
        until(lambda: admin.compact_topic(TOPIC) and stored() == kept)
        assert b"equal on brokers 1, 2, 3" in run("cluster", "compare", TOPIC)
        run("topic", "transfer", TOPIC, "0", str(away))
        assert stored() == kept
