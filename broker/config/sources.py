"""Merge the broker's settings from a TOML file, the environment and command-line flags.

Flags override the environment, which overrides the file, one setting at a time. An unknown name in
the file is rejected, with a hint that fits the mistake. So is a variable that is close to a
setting's name. Any other variable gets only a warning, because applications share the prefix.

TOML values must have the right type (`max_topics = "1"` is not a number), except that a duration or
size may be a string with a unit. Environment values are converted to the setting's type.
"""

import dataclasses
import difflib
import logging
import re
import tomllib
import unicodedata
from collections.abc import Callable, Mapping

from ringlog.broker.config.broker import BrokerConfig, ConfigError, setting_names, setting_types
from ringlog.broker.config.topic import IMPLEMENTED as TOPIC_SETTINGS
from ringlog.client.runtime.units import parse_integer, quantity_of

_log = logging.getLogger(__name__)

PREFIX = "RINGLOG_"

CLIENT_VARIABLES = frozenset(
    PREFIX + name
    for name in (
        "BOOTSTRAP_SERVERS",
        "BUILD_CACHE",
        "CLIENT_RACK",
        "CREDENTIALS",
        "DEBUG",
        "TEST_LOGS",
        "VENV",
        "PYTHON",
        "PURE_PYTHON",
    )
)
"""`RINGLOG_*` variables that clients, tools and tests use, and that the broker ignores."""

_KUBERNETES_VARIABLE = re.compile(
    r"\w+_(SERVICE_(HOST|PORT\w*)=|PORT=(tcp|udp|sctp)://|PORT_\d+_(TCP|UDP|SCTP)\w*=)"
)
"""Matches the `NAME=VALUE` that Kubernetes sets for a service called `ringlog` or `ringlog-*`."""

_OTHER_NAMES = {
    "advertised_listeners": "advertise",
    "auto_create_topics_enable": "auto_create_topics",
    "broker_rack": "rack",
    "host": "listen",
    "id": "broker_id",
    "listeners": "listen",
    "log_dir": "data_dir",
    "log_dirs": "data_dir",
    "message_max_bytes": "max_message_bytes",
    "node_id": "broker_id",
    "num_partitions": "default_partitions",
    "port": "listen",
    "zookeeper_connect": "zookeeper",
}
"""Names that users know from Kafka or from the flags, and the settings that they mean."""

_APPLICATION_NAMES = frozenset({"host", "id", "port"})
"""Variables that an application is as likely to have for its client."""

_DEEP_NAME = re.compile(r"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){32}""")
"""Matches a name with so many dotted parts that `tomllib`, which is quadratic, must not see it."""

_TRUE = frozenset({"true", "yes", "on", "1"})
_FALSE = frozenset({"false", "no", "off", "0"})


def build_config(
    *,
    toml: str = "",
    toml_name: str = "the configuration file",
    resolve_path: Callable[[str, str], str] = lambda _name, text: text,
    environment: Mapping[str, str],
    flags: Mapping[str, object],
    default_data_dir: str | None = None,
    warn: Callable[[str], object] = _log.warning,
) -> BrokerConfig:
    """Merge all sources into one validated configuration.

    Args:
        toml: The contents of the configuration file, or "" if there is none.
        toml_name: The file's path, for error messages.
        resolve_path: Given a setting and a path from the file, returns the path to use.
        environment: The process environment. Only `RINGLOG_*` variables are used.
        flags: Command-line values by setting name. None means that the flag was not given.
        default_data_dir: The `data_dir` to use if no source has one.
        warn: Called for each unknown `RINGLOG_*` variable, and for an overridden `data_dir`.

    Raises:
        ConfigError: A name is unknown, a value is invalid, or two settings conflict.
    """
    values: dict[str, object] = {}
    values.update(_from_toml(toml, toml_name))
    overrides = _from_environment(environment, warn)
    given = {name: value for name, value in flags.items() if value is not None}
    paths = {one.name for one in dataclasses.fields(BrokerConfig) if one.metadata["is_path"]}
    for name in paths & values.keys() - overrides.keys() - given.keys():
        if isinstance(text := values[name], str):
            values[name] = resolve_path(name, text)
    in_file = values.get("data_dir")
    values.update(overrides)
    for name in given:
        check_setting_name(name, f"flag --{name.replace('_', '-')}")
    values.update(given)
    if in_file is not None and str(in_file).rstrip("/") != str(values["data_dir"]).rstrip("/"):
        source = "--data-dir" if "data_dir" in given else f"{PREFIX}DATA_DIR"
        warn(
            f"{source} overrides data_dir in {toml_name}: using {values['data_dir']}, not {in_file}"
        )
    if default_data_dir is not None:
        values.setdefault("data_dir", default_data_dir)
    for field in dataclasses.fields(BrokerConfig):
        if isinstance(value := values.get(field.name), str):
            choices = {choice.lower(): choice for choice in field.metadata["choices"]}
            values[field.name] = choices.get(value.strip().lower(), value)
    return BrokerConfig(**values)  # type: ignore[arg-type]  # BrokerConfig checks each type itself


def _from_toml(text: str, source: str) -> dict[str, object]:
    if deep := _DEEP_NAME.search(text):
        line = text.count("\n", 0, deep.start()) + 1
        raise ConfigError(
            f"line {line} of {source} has a name with more than 32 dotted parts",
            hint="no setting has dots in its name; docs/reference/settings.md lists them all",
        )
    try:
        table = tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        # Point out characters that look right in an editor, such as a no-break space.
        at = re.search(r"at line (\d+), column (\d+)", str(error))
        found = text.split("\n")[int(at[1]) - 1][int(at[2]) - 1 :][:1] if at else ""
        odd = "" if found.isascii() else f": found {unicodedata.name(found, ascii(found))}"
        raise ConfigError(
            f"{source} is not valid TOML: {error}{odd}",
            hint="write each setting once, as NAME = VALUE, with straight quotes around text, "
            "durations and sizes: data_dir = '/var/lib/ringlog'",
        ) from error
    for name, value in table.items():
        if re.search(rf"(?m)^\s*\[+\s*{re.escape(name)}\s*[].]", text):
            raise ConfigError(
                f"{source} has a section [{name}]",
                hint="remove the section header; all settings go at the top level",
            )
        full_name = _dotted_name(name, value)
        check_setting_name(full_name, f"{full_name} in {source}")
        if isinstance(value, str) and quantity_of(name):
            table[name] = _converted(name, value, f"{source}: {name}")
    return table


def _dotted_name(name: str, value: object) -> str:
    """Restore a name such as `retention.ms`, which TOML reads as nested tables."""
    while isinstance(value, dict) and value:
        inner, value = next(iter(value.items()))
        name += f".{inner}"
    return name


def _from_environment(
    environment: Mapping[str, str], warn: Callable[[str], object]
) -> dict[str, object]:
    names = setting_names()
    values: dict[str, object] = {}
    for variable, text in sorted(environment.items()):
        if not variable.startswith(PREFIX) or variable in CLIENT_VARIABLES:
            continue
        if _KUBERNETES_VARIABLE.match(f"{variable}={text}"):
            continue
        name = variable.removeprefix(PREFIX).lower()
        if name in names:
            values[name] = _converted(name, text, variable)
        else:
            hint = _hint(name, spelled=lambda known: PREFIX + known.upper())
            if _near_name(name) and name not in _APPLICATION_NAMES:
                raise ConfigError(
                    f"environment variable {variable} is not a known setting",
                    hint=f"{hint} Correct it, or unset it for the broker",
                )
            warn(f"environment variable {variable} is not a known setting and is ignored; {hint}")
    return values


def _converted(name: str, text: str, where: str) -> object:
    kind = setting_types()[name]
    if kind is bool:
        lowered = text.strip().lower()
        if lowered in _TRUE or lowered in _FALSE:
            return lowered in _TRUE
        raise ConfigError(f"{where} = {text!r} must be true or false")
    if kind is int:
        try:
            return parse_integer(name, text)
        except ValueError as error:
            raise ConfigError(f"{where} = {error}") from error
    return text


def check_setting_name(name: str, where: str) -> None:
    """Raise ConfigError, with a suggestion, if the broker has no such setting."""
    if name not in setting_names():
        raise ConfigError(f"{where} is not a known setting", hint=_hint(name))


def _plain_name(name: str) -> str:
    plain = re.sub(r"[.\s-]", "_", name.lower()).removeprefix(PREFIX.lower())
    return _OTHER_NAMES.get(plain, plain)


def _near_name(name: str) -> str:
    """Return the setting that an unknown name very likely means, or ""."""
    return "".join(difflib.get_close_matches(_plain_name(name), setting_names(), n=1, cutoff=0.8))


def _hint(name: str, *, spelled: Callable[[str], str] = str) -> str:
    """Return advice for an unknown name. Suggest another name only if it is very likely meant."""
    names, plain = setting_names(), _plain_name(name)
    # Kafka's brokers have defaults for topics, such as `log.retention.ms` and `.hours`.
    dotted = re.sub(r"^log_", "", re.sub(r"_(hours|minutes)$", "_ms", plain)).replace("_", ".")
    if dotted in TOPIC_SETTINGS and plain not in names:
        return f"{dotted} is set for each topic: ringlog topic alter TOPIC --config {dotted}=VALUE"
    near = _near_name(name)
    return (
        f"did you mean {spelled(near)}?"
        if near
        else "docs/reference/settings.md lists all settings"
    )
