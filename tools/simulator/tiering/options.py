"""The parameters of a tiered simulation, drawn from its seed."""

import random
from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from ringlog.client.protocol.messages import ACKS_ALL
from ringlog.registry.history import ENABLE
from ringlog.tools.simulator.cluster.groups.group_options import draw_group
from ringlog.tools.simulator.cluster.options import Options, Topic, draw_options

TOPIC: Final = "t0"
DAY_MS: Final = 86_400_000

TIERING_FAULTS: Final = (
    "step-kill", "depose", "unmount", "failed-write", "lost-reply", "late-write", "lost-pack",
    "store-down", "store-hang", "missing-object", "corrupt-object", "stale-view", "clock-jump",
    "second-writer", "older-store",
)  # fmt: skip

_LEFT_OUT = ("flip", "wall-clock")
"""The model needs every committed batch, and retention believes a jump of up to an hour."""

_RETENTIONS = (
    {"retention.ms": "-1"},
    {"retention.ms": str(DAY_MS)},
    {"retention.ms": "5000"},
    {"retention.ms": "-1", "retention.bytes": "6000"},
)


def draw_tiered_options(seed: int, without: Collection[str] = ()) -> Options:
    """Return the options for a seed. In some, the topic is tiered only later in the run."""
    rng = random.Random(f"tiering {seed}")  # noqa: S311  must be repeatable
    options = draw_options(seed, _LEFT_OUT)
    config = {"segment.bytes": "700", **rng.choice(_RETENTIONS)}
    config |= rng.choice(({"local.retention.bytes": "1000"}, {"local.retention.ms": "500"}))
    if rng.random() < 0.6:
        config[ENABLE] = "true"
    # A round needs a cluster that works for a while, so the ordinary faults are rarer.
    troubles = {kind: 10 * ms for kind, ms in options.troubles.items() if kind != "compact"}
    for kind in (*TIERING_FAULTS, "delete-records", "transfer"):
        if rng.random() < 0.4:
            troubles[kind] = rng.choice((2_000, 5_000, 10_000))
    if troubles.keys() & {"second-writer", "older-store"}:
        troubles.pop("unmount", None)  # an operator resets the backup only in a mounted store
    settings = {
        "object_store": "file:///simulated",
        "backup_interval_ms": 1_000,
        "backup_retention_ms": rng.choice((1_000, 4_000)),
        "backup_check_bytes_per_second": rng.choice((0, 1 << 20)),
        "history_cache_bytes": 1 << 20,
        "retention_check_interval_ms": 500,
    }
    return replace(
        options,
        topics=(Topic(TOPIC, rng.choice((1, 2)), min(3, options.brokers), config),),
        producers=1,
        consumers=0,
        send_ms=rng.choice((100, 250)),
        value_bytes=200,
        acks=ACKS_ALL,
        troubles={kind: ms for kind, ms in troubles.items() if kind not in without},
        group=draw_group(seed),
        is_compacted=False,
        outage="",
        settings=options.settings | settings,
    )
