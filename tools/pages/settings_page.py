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
        "The broker reads its settings from a TOML file (`--config FILE`), then from environment",
        "variables, then from command-line flags. Later sources override earlier ones. A relative",
        "path in the file counts from the file's folder. A setting's",
        "variable is `RINGLOG_` followed by its name in upper case, such as `RINGLOG_DATA_DIR`.",
        "An unknown name is an error in the file. In the environment it is an error if it is close",
        "to a setting's name, and otherwise a warning. The variables",
        "that Kubernetes sets for a service, such as `RINGLOG_PORT`, are ignored.",
        "",
        "Plain numbers are bytes or milliseconds. Sizes and durations can also have a unit, as in",
        '`"1GiB"` or `"30s"`. Choices can be in any letter case. A leading `~`',
        "in a path is the home directory. The file can be at most 1 MiB.",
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


def _limits_text(field: "dataclasses.Field[Any]") -> str:
    if field.metadata["limits"] is not None:
        low, high = field.metadata["limits"]
        return f"{low} to {high}"
    if field.metadata["longest"] is not None:
        return f"at most {field.metadata['longest']} characters"
    return ", ".join(field.metadata["choices"])
