"""`docs/settings.md`: every setting of the broker, made from their declarations.

Owns the words and columns of the page. Must not know what a setting does.

Invariants:
    SG1 Every field of `BrokerConfig` has its row, in the order of declaration.
"""

import dataclasses
from typing import Any

from ringlog.broker.config.broker import BrokerConfig


def settings_page() -> str:
    """`docs/settings.md`: every setting with default, limits and meaning."""
    lines = [
        "# Broker settings",
        "",
        "<!-- Generated from broker/config/broker.py; a test fails when this page is stale. -->",
        "",
        "A TOML file (`--config FILE`), then the environment, then flags; the last one wins.",
        "In the environment a setting is called `RINGLOG_` and its name in capitals",
        "(`RINGLOG_DATA_DIR`). A name that is not in this table is refused. Sizes are bytes,",
        "times milliseconds. `adopt` to `digest_interval_ms` are without effect while",
        "`zookeeper` is empty (`adopt` is refused then).",
        "",
        "| setting | default | limits | meaning |",
        "|---|---|---|---|",
    ]
    for field in dataclasses.fields(BrokerConfig):
        default = _spelled(field.default)
        lines.append(
            f"| `{field.name}` | {default} | {_limits_text(field)} | {field.metadata['text']} |"
        )
    return "\n".join(lines) + "\n"


def _spelled(value: object) -> str:
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    return f"`{value}`" if value != "" else "(empty)"


def _limits_text(field: "dataclasses.Field[Any]") -> str:
    if field.metadata["limits"] is not None:
        low, high = field.metadata["limits"]
        return f"{low} to {high}"
    if field.metadata["longest"] is not None:
        return f"at most {field.metadata['longest']} characters"
    return ", ".join(field.metadata["choices"])
