"""Feature levels, which keep a broker away from data and metadata that it would misread.

A cluster or standalone directory starts at level 1, the level of release 0.1.0. The first use of a
newer feature raises the level permanently (`Registry.require_feature_level`), and release 0.1.0
then refuses to start. The level cannot be raised while a broker of the cluster runs 0.1.0.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from ringlog.registry.errors import FeatureRefused
from ringlog.registry.model import BrokerInfo

FEATURE_LEVEL: Final = 2
"""The highest level that this version supports. Every feature newer than 0.1.0 needs it."""

FIRST_RELEASE: Final = "0.1.0"
"""The only release that does not support `FEATURE_LEVEL`."""

UPGRADE_HINT: Final = (
    "upgrade and restart those brokers, or move their replicas to other brokers if they are "
    "gone for good, then try again"
)


def topic_feature(config: Mapping[str, str | None]) -> str:
    """Return the action that these topic settings need `FEATURE_LEVEL` for, or an empty string."""
    if "compact" in (config.get("cleanup.policy") or ""):
        return "use cleanup.policy=compact"
    if any(name.startswith("ringlog.mirror.") for name in config):
        return "mirror topics"
    for name in ("delete.retention.ms", "min.compaction.lag.ms", "min.cleanable.dirty.ratio"):
        if config.get(name) is not None:
            return f"set {name}"
    return ""


def check_brokers(brokers: Iterable[BrokerInfo], action: str, hint: str = UPGRADE_HINT) -> None:
    """Raise FeatureRefused if one of the brokers does not support `FEATURE_LEVEL`."""
    old = sorted(one.broker_id for one in brokers if one.software_version == FIRST_RELEASE)
    if old:
        raise FeatureRefused(
            f"cannot {action} while these brokers run release {FIRST_RELEASE}: "
            f"{', '.join(map(str, old))}",
            hint=hint,
        )
