"""Tests for the precedence of setting sources, unknown names and type conversion."""

import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.config.sources import build_config


def build(
    toml: str = "",
    environment: dict[str, str] | None = None,
    flags: dict[str, object] | None = None,
) -> BrokerConfig:
    return build_config(
        toml=toml, toml_name="b.toml", environment=environment or {}, flags=flags or {}
    )


def test_defaults_apply_without_any_source() -> None:
    assert build(environment={"PATH": "/bin", "HOME": "/"}) == BrokerConfig()


def test_flags_override_the_environment_which_overrides_the_file() -> None:
    toml = 'max_topics = 1\nmax_partitions = 1\nrack = "file"'
    environment = {"RINGLOG_MAX_TOPICS": "2", "RINGLOG_RACK": "environment"}
    config = build(toml, environment, {"rack": "flag", "broker_id": None})
    assert (config.max_partitions, config.max_topics, config.rack) == (1, 2, "flag")
    assert config.broker_id == 0


@pytest.mark.parametrize(
    ("toml", "environment", "flags", "place"),
    [
        ("max_topic = 1", {}, {}, "max_topic in b.toml"),
        ("", {"RINGLOG_MAX_TOPIC": "1"}, {}, "environment variable RINGLOG_MAX_TOPIC"),
        ("", {}, {"max_topic": 1}, "flag --max-topic"),
    ],
)
def test_unknown_name_is_rejected_with_a_suggestion(
    toml: str, environment: dict[str, str], flags: dict[str, object], place: str
) -> None:
    with pytest.raises(ConfigError, match=f"{place} is not a known setting") as caught:
        build(toml, environment, flags)
    assert caught.value.hint.lower().endswith("max_topics?")


def test_name_without_a_close_match_points_to_the_docs() -> None:
    with pytest.raises(ConfigError) as caught:
        build("xyzzy = 1")
    assert "docs/settings.md" in caught.value.hint


def test_toml_section_gets_a_specific_error() -> None:
    with pytest.raises(ConfigError, match=r"has a section \[broker\]") as caught:
        build("[broker]\nmax_topics = 1")
    assert "remove the section header" in caught.value.hint


@pytest.mark.parametrize("name", ["BOOTSTRAP_SERVERS", "VENV", "PYTHON"])
def test_client_environment_variable_is_ignored(name: str) -> None:
    assert build(environment={f"RINGLOG_{name}": "a:1"}) == BrokerConfig()


@pytest.mark.parametrize(
    ("text", "value"), [("true", True), ("ON", True), ("0", False), ("no", False)]
)
def test_environment_booleans_are_parsed(text: str, value: bool) -> None:
    assert build(environment={"RINGLOG_AUTO_CREATE_TOPICS": text}).auto_create_topics is value


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("RINGLOG_INSECURE", "maybe", "must be true or false"),
        ("RINGLOG_MAX_TOPICS", "many", "not an integer"),
        ("RINGLOG_MAX_TOPICS", "1.5", "not an integer"),
        ("RINGLOG_MAX_TOPICS", "9" * 5000, "not an integer"),
        ("RINGLOG_MAX_TOPICS", "0", "outside the range 1 to"),
    ],
)
def test_environment_value_of_the_wrong_type_is_rejected(
    name: str, text: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        build(environment={name: text})


def test_toml_values_keep_their_type() -> None:
    with pytest.raises(ConfigError, match="max_topics = '7' is a string"):
        build('max_topics = "7"')


@pytest.mark.parametrize("toml", ["=", "a = [", "[table]\nx = 1", "a = " + "[" * 5000])
def test_invalid_or_nested_toml_error_names_the_file(toml: str) -> None:
    with pytest.raises(ConfigError, match=r"b\.toml"):
        build(toml)
