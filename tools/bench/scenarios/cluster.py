"""`ringlog bench cluster`: compare three brokers with a minimal replicated log.

A `BatchProducer` sends values of equal size, without keys, to one replicated partition and keeps
every `Delivery`. Both programs use the same file system and acknowledge a batch only after a
majority has flushed it.
"""

from pathlib import Path

from ringlog.client import BatchProducer
from ringlog.tools.bench import baseline_cluster
from ringlog.tools.bench.cluster_processes import create_topic_with_leaders, running_cluster
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.scenarios.produce import TOPIC, cap_batch_records, raw_rate, send_all
from ringlog.tools.bench.workdir import working_directory


def measure(
    folder: Path | None,
    *,
    records: int,
    value_bytes: int,
    batch_records: int,
    runs: int,
    replication_factor: int,
) -> Comparison:
    """Measure the cluster and the baseline alternately, `runs` times each."""
    value = b"x" * value_bytes
    batch_records = cap_batch_records(batch_records, value_bytes)
    batches = max(1, records // batch_records)
    count = batches * batch_records
    data_bytes = 2 * replication_factor * (runs + 1) * count * value_bytes
    with (
        working_directory(folder, data_bytes) as workdir,
        running_cluster(workdir) as cluster,
        baseline_cluster.running(workdir, replicas=replication_factor) as socket,
    ):
        create_topic_with_leaders(
            cluster, TOPIC, partitions=1, replication_factor=replication_factor
        )
        with BatchProducer(cluster.addresses, batch_size=batch_records) as producer:
            return compare(
                f"three brokers, one partition with replication factor {replication_factor}, "
                f"batches of {batch_records:,}, flushed on a majority",
                [
                    Side("BatchProducer", lambda: send_all(producer, value, count)),
                    Side("raw loop", lambda: raw_rate(socket, [value] * batch_records, batches)),
                ],
                runs=runs,
                records=count,
                value_bytes=value_bytes,
            )
