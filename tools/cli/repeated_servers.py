"""Repeated options with broker addresses, which add up only within one cluster.

A client takes the cluster of whichever address answers first. But a script may append `-b` to
override an earlier one, and must reach the cluster that it names last.
"""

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
from ringlog.tools.launch.repeated_options import only_last_servers

_REFUSED = ""
"""In place of an identity, for an invalid address or a broker that refuses this client."""


def of_one_cluster(option: str, values: list[str], credentials: str | None, timeout_ms: int) -> str:
    """Ask each value's brokers for their cluster, and join those in the last one's."""
    ask = partial(_identity, credentials=credentials, timeout_ms=timeout_ms)
    with without_warnings(), ThreadPoolExecutor(len(values)) as pool:
        clusters = dict(zip(values, pool.map(ask, values), strict=True))
    last = values[-1]
    if not clusters[last]:
        # Nothing shows that an earlier value is in its cluster. The command reports the error.
        say(f"warning: {only_last_servers(option, values)}")
        return last
    # A silent value is left out, because it could come up later as part of any cluster.
    chosen = [value for value in values if clusters[value] == clusters[last]]
    used = ",".join(chosen)
    for value, cluster in clusters.items():
        if value not in chosen:
            reasons = {None: "does not answer", _REFUSED: "is invalid or refuses this client"}
            why = reasons.get(cluster, "is in another cluster")
            say(f"warning: {option} {value} {why}; using {used}")
    return used


def _identity(servers: str, credentials: str | None, timeout_ms: int) -> str | None:
    """Return the cluster's id and its brokers' addresses, or None if no broker answers.

    The id is not enough, because a cluster started from a copy of another's disks has it too.
    """
    try:
        with Admin(
            servers,
            credentials=credentials,
            bootstrap_timeout_ms=timeout_ms,
            request_timeout_ms=2 * timeout_ms,
        ) as admin:
            cluster = admin.describe_cluster()
            return " ".join([cluster.cluster_id, *sorted(one.endpoint for one in cluster.brokers)])
    except AuthenticationFailed:
        return _REFUSED
    except NoBrokerReachable, DeadlineExceeded:
        return None
    except RinglogError:
        return _REFUSED
