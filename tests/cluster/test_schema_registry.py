"""The schema registry on a replicated cluster."""

from ringlog.client import Admin
from ringlog.schemas import SchemaRegistry
from tests.fixtures.schema_registry import TOPIC, record, registry_for


def test_losing_the_leader_of_its_topic_fails_no_request(cluster):
    with registry_for(cluster.bootstrap_servers) as url, Admin(cluster.bootstrap_servers) as admin:
        registry = SchemaRegistry(url, timeout=60)
        first = registry.register("a", record("A"))
        cluster.kill_broker(admin.describe_topic(TOPIC).partitions[0].leader)
        assert registry.register("b", record("B")) == first + 1
