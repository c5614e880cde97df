"""The mirror compares logs on a cluster whose leaders change while it runs."""

from ringlog.services.mirror.comparison import Prefix, compare
from tests.fixtures.clients import fill
from tests.fixtures.mirror import site_client
from tests.fixtures.replicated_cluster import BROKERS, leaders, make_topic, transfer_leadership


def test_a_comparison_finds_a_partitions_new_leader(cluster):
    make_topic(cluster, "mirror-logs", 1)
    fill(cluster.bootstrap_servers, "mirror-logs", 3)
    with site_client(cluster.bootstrap_servers) as site:
        topic = site.survey().topics["mirror-logs"]
        prefixes = [Prefix(topic, topic, 0, 3)]
        assert compare(site, site, prefixes) == {("mirror-logs", 0): True}

        (leader,) = leaders(cluster, "mirror-logs")
        transfer_leadership(cluster, "mirror-logs", 0, min(set(BROKERS) - {leader}))
        assert compare(site, site, prefixes) == {("mirror-logs", 0): True}
