"""Repeated options with broker addresses, which add up only within one cluster.

A client takes the cluster of whichever address answers first. But a script may append `-b` to
override an earlier one, and must reach the cluster that it names last.
"""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from ringlog.client import Admin
from ringlog.client.errors import (
    AuthenticationFailed,
    DeadlineExceeded,
    NoBrokerReachable,
    RinglogError,
)
from ringlog.tools.cli.output import say, without_warnings

_REFUSED = ""
"""In place of a cluster id, for an invalid address or a broker that refuses this client."""


def of_one_cluster(option: str, values: list[str], credentials: str | None, timeout_ms: int) -> str:
    """Ask each value's brokers for their cluster, and join those to use. Raises ValueError."""
    ask = partial(_cluster_id, credentials=credentials, timeout_ms=timeout_ms)
    with without_warnings(), ThreadPoolExecutor(len(values)) as pool:
        clusters = dict(zip(values, pool.map(ask, values), strict=True))
    chosen = _choose(clusters)
    used = ",".join(chosen)
    for value, cluster in clusters.items():
        if value not in chosen:
            reasons = {None: "does not answer", _REFUSED: "is invalid or refuses this client"}
            why = reasons.get(cluster, "is in another cluster")
            say(f"warning: {option} {value} {why}; using {used}")
    return used


def _choose(clusters: Mapping[str, str | None]) -> list[str]:
    """A silent value is left out, because it could come up later as part of any cluster."""
    *_, last = clusters
    answered = [value for value, cluster in clusters.items() if cluster]
    if clusters[last] == _REFUSED or not answered:
        return [last]  # the command reports the error
    if clusters[last] is not None:
        return [value for value in answered if clusters[value] == clusters[last]]
    if len({clusters[value] for value in answered}) > 1:
        raise ValueError(
            f"{last} does not answer, and {' and '.join(answered)} are not in one cluster; "
            "give the addresses of only one."
        )
    return answered


def _cluster_id(servers: str, credentials: str | None, timeout_ms: int) -> str | None:
    """Return None if no broker answers."""
    try:
        with Admin(
            servers,
            credentials=credentials,
            bootstrap_timeout_ms=timeout_ms,
            request_timeout_ms=2 * timeout_ms,
        ) as admin:
            return admin.describe_cluster().cluster_id
    except AuthenticationFailed:
        return _REFUSED
    except (NoBrokerReachable, DeadlineExceeded):
        return None
    except RinglogError:
        return _REFUSED
