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
    assert "docs/reference/settings.md" in caught.value.hint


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


def warnings_for(**environment):
    warnings = []
    assert build_config(environment=environment, flags={}, warn=warnings.append) == BrokerConfig()
    return warnings


def test_kubernetes_service_variables_are_ignored_silently():
    assert not warnings_for(
        RINGLOG_SERVICE_HOST="127.0.0.1",
        RINGLOG_SERVICE_PORT="5555",
        RINGLOG_SERVICE_PORT_CLIENTS="5555",
        RINGLOG_PORT="tcp://127.0.0.1:5555",
        RINGLOG_PORT_5555_TCP="tcp://127.0.0.1:5555",
        RINGLOG_PORT_5555_TCP_ADDR="127.0.0.1",
        RINGLOG_ZOOKEEPER_PORT="tcp://127.0.0.1:2181",
        RINGLOG_ZOOKEEPER_SERVICE_HOST="127.0.0.1",
    )


@pytest.mark.parametrize("name", ["LISEN", "BROKER_KEY_FILE", "BROKERKEY", "ZOOKEEPER_CONNECT"])
def test_a_misspelled_variable_is_refused(name):
    with pytest.raises(ConfigError, match=f"RINGLOG_{name} is not a known setting"):
        warnings_for(**{f"RINGLOG_{name}": "x"})


@pytest.mark.parametrize("name", ["RINGLOG_HOST", "RINGLOG_PORT"])
def test_other_unknown_variables_get_a_warning(name):
    (warning,) = warnings_for(**{name: "5555"})
    assert f"{name} is not a known setting and is ignored; did you mean RINGLOG_LISTEN?" in warning


def test_durations_and_sizes_may_have_units():
    config = build(
        'stop_timeout_ms = "1m30s"\ndisk_reserve_bytes = "1GiB"\nfetch_max_wait_ms = 700',
        {"RINGLOG_SCRUB_BYTES_PER_SECOND": "2MB/s", "RINGLOG_SCRUB_INTERVAL_MS": "900"},
    )
    assert (config.stop_timeout_ms, config.disk_reserve_bytes) == (90_000, 1 << 30)
    assert (config.scrub_bytes_per_second, config.scrub_interval_ms) == (2_000_000, 900)
    assert config.fetch_max_wait_ms == 700
    with pytest.raises(ConfigError, match="stop_timeout_ms = '1GiB' is not an integer or a dur"):
        build('stop_timeout_ms = "1GiB"')


def test_choices_may_be_in_any_letter_case():
    assert build('log_level = "DEBUG"').log_level == "debug"
    assert build(environment={"RINGLOG_LOG_LEVEL": "Error"}).log_level == "error"


@pytest.mark.parametrize(
    ("toml", "hint"),
    [
        ("retention.ms = 1", "ringlog topic alter TOPIC --config retention.ms=VALUE"),
        ("log.retention.hours = 1", "--config retention.ms=VALUE"),
        ("log.dirs = 'a'", "did you mean data_dir?"),
        ("broker.id = 1", "did you mean broker_id?"),
        ("max.message.bytes = 1", "did you mean max_message_bytes?"),
        ("Data-Dir = 'a'", "did you mean data_dir?"),
        ("compression.type = 'lz4'", "docs/reference/settings.md"),
        ("stop_timeout_ms = 30s", "quotes"),
        (r'data_dir = "c:\temp"', "single quotes"),
    ],
)
def test_hint_fits_the_mistake(toml, hint):
    with pytest.raises(ConfigError) as caught:
        build(toml)
    assert hint in caught.value.hint


def test_syntax_error_names_a_character_that_looks_right():
    with pytest.raises(ConfigError, match=r"line 2, column 7\): found NO-BREAK SPACE"):
        build('\nrack =\u00a0"a"')


@pytest.mark.parametrize("part", ["a", ' "a\\"" ', "'a'"])
def test_a_name_with_thousands_of_parts_is_refused_before_it_is_parsed(part):
    with pytest.raises(ConfigError, match=r"line 2 of b\.toml has a name with more than 32"):
        build("\n" + ".".join([part] * 2000) + " = 1")
