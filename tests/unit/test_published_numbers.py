"""Tests that the code matches the limits, defaults and codes in the tables of docs/."""

import re
from pathlib import Path
from typing import Any

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.errors import ErrorInfo, InvalidGroup, error_from
from ringlog.client.protocol.messages import APIS, ApiKey

DOCS = Path(__file__).parents[2] / "docs/reference"


def rows(page: str, pattern: str) -> list[tuple[str, ...]]:
    found = re.findall(pattern, (DOCS / page).read_text(encoding="utf-8"), re.MULTILINE)
    assert found, f"{page} has no such table"
    return found


def refusal(settings: dict[str, Any], kind: type = BrokerConfig) -> str:
    try:
        kind(**settings)
    except (ConfigError, InvalidGroup) as error:
        return str(error)
    return ""


def test_broker_settings_match_documented_defaults_and_limits() -> None:
    table = rows("settings.md", r"^\| `(\w+)` \| `(\d+)` \| (\d+) to (\d+) \|")
    for name, default, least, most in table:
        assert getattr(BrokerConfig(), name) == int(default), name
        for limit, step in ((int(least), -1), (int(most), 1)):
            # A value at the limit may conflict with another setting, which gives a different error.
            assert f"{least} to {most}" not in refusal({name: limit}), name
            assert f"{least} to {most}" in refusal({name: limit + step}), name


def test_error_codes_match_the_documented_errors() -> None:
    for name, number, again in rows("client.md", r"\| `([A-Z_]+)` \((\d+)\) \| (yes|no) \|"):
        error = error_from(ErrorInfo(int(number), "cause"))
        assert (error.code, error.retriable) == (name, again == "yes")


def test_api_keys_match_the_documented_messages() -> None:
    pattern = r"^\| (\d+) \| ([A-Z_]+)[^|]*\| `?(\w*)`? \|$"
    table = rows("../internals/protocol.md", pattern)
    assert len(table) == len(APIS)
    for number, name, response in table:
        api = APIS[ApiKey(int(number))]
        stem = name.title().replace("_", "")
        assert api.request.__name__ == f"{stem}Request"
        assert api.response.__name__ == (response or f"{stem}Response")


def test_group_settings_match_documented_defaults_and_limits() -> None:
    for name, *texts in rows("consumer.md", r"^\| `(\w+)` \| ([\d,]+) \| ([\d,]+) to ([\d,]+) \|"):
        default, least, most = (int(text.replace(",", "")) for text in texts)
        assert getattr(Settings(), name) == default, name
        for limit, step in ((least, -1), (most, 1)):
            assert f"{least} to {most}" not in refusal({name: limit}, Settings), name
            assert f"{least} to {most}" in refusal({name: limit + step}, Settings), name
