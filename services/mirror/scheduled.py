"""Keeps the copy of a companion topic from getting ahead of its target topic's copy.

A companion's batch may say that a record has been delivered. If the standby had that batch but not
the record, a failover would lose the record. This is rule 4 of `archive.consistency`.
The positions of import jobs are treated in the same way.
"""

import threading

from ringlog.archive.consistency import Needs, is_met
from ringlog.client.errors import RinglogError
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.owned_topics import apparent_owner
from ringlog.services.mirror.sites import SiteClient

WAIT_MS = 5_000
POLL_S = 0.05


def ready_companions(
    source: SiteClient, target: SiteClient, partitions: dict[str, int], stopped: threading.Event
) -> set[str]:
    """Wait until the standby has what the companions' topics have now, and return those that do.

    `partitions` has the name of each companion, and the number of partitions of its topic.
    """
    goals = {name: _ends(source, name, count) for name, count in partitions.items()}
    waiting = {name: ends for name, ends in goals.items() if ends is not None}
    ready, until_ms = set[str](), monotonic_ms() + WAIT_MS
    while True:
        for name, goal in list(waiting.items()):
            if is_met(goal, _ends(target, name, len(goal)) or {}):
                ready.add(name)
                del waiting[name]
        if not waiting or monotonic_ms() > until_ms or stopped.wait(POLL_S):
            return ready


def _ends(site: SiteClient, companion: str, count: int) -> Needs:
    name = apparent_owner(companion).topic
    wanted = (m.ListOffsetsPartition(name, b"", number, m.LATEST) for number in range(count))
    requests = [  # a delivered record may be behind an unfinished transaction
        (AtLeader(name, one.partition), m.ListOffsetsRequest([one], uncommitted=True))
        for one in wanted
    ]
    try:
        responses = site.client.call_all(requests, timeout_ms=WAIT_MS)
        rows = [one.expect(m.ListOffsetsResponse).results[0] for one in responses]
    except RinglogError:
        return None
    if any(row.error for row in rows):
        return None
    return {(name, number): row.offset for number, row in enumerate(rows)}
