"""Measure from outside what a cluster does and holds."""

import os
import re
from collections import Counter
from contextlib import suppress
from pathlib import Path

from tests.features.metrics.scraping import Scrape, metrics_address


def _proc_value(broker, file, name):
    return int(re.search(rf"{name}:\s+(\d+)", Path(f"/proc/{broker.pid}/{file}").read_text())[1])


def _file_sizes(folder):
    sizes = []
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                sizes.append(Path(parent, name).stat().st_size)
    return sizes


def _znode_sizes(client, path):
    sizes = [client.exists(path).dataLength]
    for child in client.get_children(path):
        sizes += _znode_sizes(client, f"{path}/{child}")
    return sizes


def work_so_far(cluster):
    """Return the brokers' counters. The bytes are those of files, including the object store."""
    work = Counter()
    for broker in cluster.brokers:
        samples = Scrape(metrics_address(broker)).samples
        work["requests"] += sum(x.value for x in samples if x.name == "ringlog_requests_total")
        work["bytes read"] += _proc_value(broker, "io", "rchar")
        work["bytes written"] += _proc_value(broker, "io", "wchar")
    return work


def holdings(cluster, zookeeper, store):
    """Return what the brokers, ZooKeeper and the object store hold now."""
    held = Counter()
    for broker in cluster.brokers:
        held["memory KiB"] += _proc_value(broker, "status", "RssAnon")
        held["threads"] += _proc_value(broker, "status", "Threads")
        held["descriptors"] += len(list(Path(f"/proc/{broker.pid}/fd").iterdir()))
        samples = Scrape(metrics_address(broker)).samples
        lasting = "ringlog_group_lost_records_total"  # idle groups keep it, up to a limit
        groups = {one.labels.get("group") for one in samples if one.name != lasting}
        held["groups in metrics"] += len(groups - {None})
        for folder in filter(Path.is_dir, broker.data.iterdir()):
            sizes = _file_sizes(folder)
            topic = folder.name.rpartition("-")[0]
            held[f"files of {topic}"] += len(sizes)
            held[f"bytes of {topic}"] += sum(sizes)
    znodes = _znode_sizes(zookeeper, "/ringlog")
    objects = _file_sizes(store)
    held["znodes"] = len(znodes)
    held["znode bytes"] = sum(znodes)
    held["objects"] = len(objects)
    held["object bytes"] = sum(objects)
    return held
