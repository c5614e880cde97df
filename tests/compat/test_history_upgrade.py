"""A history that release 0.6.0 wrote to an S3 server outlasts a rolling upgrade and expiry."""

from types import SimpleNamespace

import pytest

from ringlog.archive.selection import find_archive
from ringlog.tools.local_cluster import LocalCluster
from tests.compat.test_mixed_versions import ROOT, RUN_CLI, python
from tests.compat.test_mixed_versions import links as links
from tests.compat.test_mixed_versions import release as release
from tests.features.backup.conftest import contents
from tests.features.backup.workloads import next_checkpoint
from tests.features.tiering.conftest import create, fill, offload, rounds_until, value_of, values_in
from tests.fixtures.clusters import status_of, wait_for_brokers
from tests.fixtures.seaweedfs import s3_bucket
from tests.fixtures.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.peers, pytest.mark.timeout(900)]

SMALL_SPANS = (
    "from ringlog.broker.backup import uploader as u; "
    f"u.PACK_BYTES = 8000; u.FETCH_BYTES = 1000; u.SPAN_PACKS = 2; {RUN_CLI}"
)
SETTINGS = {
    "RINGLOG_RETENTION_CHECK_INTERVAL_MS": "200",
    "RINGLOG_BACKUP_RETENTION_MS": "5000",
    "RINGLOG_AUTO_RAISE_FEATURE_LEVEL": "true",
}


@pytest.mark.parametrize("release", ["0.6.0"], indirect=True)
def test_the_history_replays_whole_at_each_step(links, zookeeper, tmp_path, monkeypatch):
    programs = {broker_id: python(link, SMALL_SPANS) for broker_id, link in links.items()}

    def check(begin, end):
        expected = [(p, n, value_of(p, n)) for p in (0, 1) for n in range(begin, end)]
        assert values_in(contents(brokers)[0]) == expected

    with (
        s3_bucket(tmp_path / "s3", monkeypatch) as url,
        LocalCluster(
            tmp_path / "cluster",
            zookeeper.hosts,
            programs=programs,
            settings=SETTINGS,
            options=("--object-store", url),
        ) as cluster,
        cluster.admin() as admin,
    ):
        wait_for_brokers(cluster)
        brokers = SimpleNamespace(address=cluster.bootstrap_servers)
        create(brokers)
        end = 400
        fill(brokers, range(end))
        offload(brokers)
        for broker_id, link in links.items():
            assert status_of(cluster.addresses[0]).feature_level == 6
            until(lambda broker_id=broker_id: not admin.can_stop(broker_id).obstacles)
            cluster.stop_broker(broker_id)
            check(0, end)
            link.unlink()
            link.symlink_to(ROOT)
            cluster.start_broker(broker_id)
            fill(brokers, range(end, end := end + 100))
            offload(brokers)
            check(0, end)
        archive = find_archive(url, None)
        last = next_checkpoint(brokers.address).checkpoint
        (topic,) = archive.checkpoint(last).topics
        assert topic.spans[0].page is not None
        rounds_until(brokers, lambda: next(archive.ascending()) > last + 5)
        check(0, end)

        def stored():
            return len(list(archive.history_packs(topic.topic_uuid, topic.done.history)))

        before = stored()
        for number in (0, 1):
            admin.delete_records("t", number, 300)
        rounds_until(brokers, lambda: stored() < before * 0.8)
        for broker_id in links:  # empties the caches
            cluster.restart_broker(broker_id)
        check(300, end)
