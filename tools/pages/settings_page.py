"""Generate the broker section of docs/reference/settings.md from the fields of `BrokerConfig`."""

import dataclasses
from typing import Any

from ringlog.broker.config.broker import BrokerConfig


def settings_page() -> str:
    """Return the broker settings as Markdown, with one row per setting in declaration order."""
    lines = [
        "# Broker settings",
        "",
        "<!-- Generated from broker/config/broker.py; a test fails when this page is stale. -->",
        "",
        "The broker reads a TOML file (`--config FILE`), then environment variables such as",
        "`RINGLOG_DATA_DIR`, then flags. Later sources override earlier ones. A relative path in",
        "the file counts from the file's folder, and `~` is the home directory. An unknown name",
        "is an error, but only a warning for a variable that resembles no setting.",
        "",
        "Plain numbers are bytes or milliseconds. Sizes and durations can also have",
        '[a unit](command-line.md#durations-sizes-and-times), as in `"1GiB"` or `"30s"`.',
        "",
        "The settings from `peer_listen` to `digest_interval_ms` have no effect unless `zookeeper`",
        "is set, except for `arbiter_*`. `adopt` is rejected without it.",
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


def _limits_text(field: dataclasses.Field[Any]) -> str:
    if field.metadata["limits"] is not None:
        low, high = field.metadata["limits"]
        return f"{low} to {high}"
    if field.metadata["longest"] is not None:
        return f"at most {field.metadata['longest']} characters"
    return ", ".join(field.metadata["choices"])
