"""Merge the broker's settings from a TOML file, the environment and command-line flags.

Flags override the environment, which overrides the file, one setting at a time. An unknown name is
rejected, with the closest valid name as a hint. TOML values must have the right type (`"1"` is not
a number), while environment values are converted to the setting's type.
"""

import difflib
import tomllib
from collections.abc import Callable, Mapping

from ringlog.broker.config.broker import BrokerConfig, ConfigError, setting_names, setting_types

PREFIX = "RINGLOG_"

CLIENT_VARIABLES = frozenset(
    PREFIX + name for name in ("BOOTSTRAP_SERVERS", "DEBUG", "TEST_LOGS", "VENV", "PYTHON")
)
"""`RINGLOG_*` variables that clients, tools and tests use, and that the broker ignores."""

_TRUE = frozenset({"true", "yes", "on", "1"})
_FALSE = frozenset({"false", "no", "off", "0"})


def build_config(
    *,
    toml: str = "",
    toml_name: str = "the configuration file",
    environment: Mapping[str, str],
    flags: Mapping[str, object],
) -> BrokerConfig:
    """Merge all sources into one validated configuration.

    Args:
        toml: The contents of the configuration file, or "" if there is none.
        toml_name: The file's path, for error messages.
        environment: The process environment. Only `RINGLOG_*` variables are used.
        flags: Command-line values by setting name. None means that the flag was not given.

    Raises:
        ConfigError: A name is unknown, a value is invalid, or two settings conflict.
    """
    values: dict[str, object] = {}
    values.update(_from_toml(toml, toml_name))
    values.update(_from_environment(environment))
    given = {name: value for name, value in flags.items() if value is not None}
    for name in given:
        _check_name(name, f"flag --{name.replace('_', '-')}")
    values.update(given)
    return BrokerConfig(**values)  # type: ignore[arg-type]  # BrokerConfig checks each type itself


def _from_toml(text: str, source: str) -> dict[str, object]:
    try:
        table = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ConfigError(f"{source} is not valid TOML: {error}") from error
    for name, value in table.items():
        if isinstance(value, dict):
            raise ConfigError(
                f"{source} has a section [{name}]",
                hint="remove the section header; all settings go at the top level",
            )
        _check_name(name, f"{name} in {source}")
    return table


def _from_environment(environment: Mapping[str, str]) -> dict[str, object]:
    types = setting_types()
    values: dict[str, object] = {}
    for variable in sorted(environment):
        if not variable.startswith(PREFIX) or variable in CLIENT_VARIABLES:
            continue
        name = variable.removeprefix(PREFIX).lower()
        _check_name(name, f"environment variable {variable}", spelled=lambda n: PREFIX + n.upper())
        values[name] = _converted(variable, environment[variable], types[name])
    return values


def _converted(variable: str, text: str, kind: type) -> object:
    if kind is bool:
        lowered = text.strip().lower()
        if lowered in _TRUE or lowered in _FALSE:
            return lowered in _TRUE
        raise ConfigError(f"{variable} = {text!r} must be true or false")
    if kind is int:
        try:
            return int(text, 10)
        except ValueError as error:
            raise ConfigError(f"{variable} = {text[:80]!r} is not an integer") from error
    return text


def _check_name(name: str, where: str, *, spelled: Callable[[str], str] = str) -> None:
    names = setting_names()
    if name in names:
        return
    near = difflib.get_close_matches(name, names, n=1, cutoff=0.6)
    raise ConfigError(
        f"{where} is not a known setting",
        hint=f"did you mean {spelled(near[0])}?" if near else "docs/settings.md lists all settings",
    )
