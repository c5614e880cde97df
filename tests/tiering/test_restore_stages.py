"""A restore opens the other topics before it copies a history."""

from ringlog.client import Admin, Consumer
from tests.backup.conftest import contents
from tests.fixtures import clients
from tests.tiering.conftest import create, fill, packs, start


def test_live_topics_open_first_and_may_be_used_before_the_restore_is_repeated(site):
    with start(site) as broker:
        create(broker, partitions=1)
        fill(broker, range(100), [0])
        clients.make_topic(broker.address, "orders", 3)
        for group, topics in {"billing": ["orders"], "audit": ["orders", "t"]}.items():
            with Consumer(topics, group_id=group, bootstrap_servers=broker.address) as consumer:
                consumer.run(lambda _: None, until_end=True)
        site.now(broker)
        before = contents(broker)
    pack = packs(site)[-1]
    aside = pack.rename(site.folder / "aside")
    with site.target() as target, Admin(target.address) as admin:

        def committed(group):
            return {row.topic: row.committed for row in admin.describe_group(group).partitions}

        assert "keep these groups stopped: audit;" in site.restore(target, code=6)
        assert committed("billing") == {"orders": 3}
        assert admin.describe_topic("t").config["import.source"]
        clients.fill(target.address, "orders", 2)
        with Consumer("orders", group_id="billing", bootstrap_servers=target.address) as consumer:
            consumer.run(lambda _: None, until_end=True)
            aside.rename(pack)
            site.restore(target)
        assert contents(target) == before
        assert (committed("billing"), committed("audit")) == (
            {"orders": 5},
            {"orders": 3, "t": 100},
        )
        assert "has been written to" in site.restore(target, code=3)
