"""Tests for parsing and validating topic settings."""

import pytest

from ringlog.broker.config.topic import (
    FIXED_AT_CREATION,
    IMPLEMENTED,
    SETTINGS,
    check_alteration,
    check_min_insync,
    durability_warning,
    parse_settings,
    reject_unknown,
    settings_table,
)
from ringlog.client.errors import InvalidConfig
from ringlog.client.protocol.owned_topics import DEAD_LETTER_OF
from ringlog.storage.log.config import LogConfig


def test_defaults_match_the_log_config_defaults() -> None:
    settings = parse_settings({}, replication_factor=1)
    assert settings.log == LogConfig()
    assert not settings.in_memory
    assert not settings.can_lose_records
    assert set(settings.values) == set(IMPLEMENTED)


@pytest.mark.parametrize("name", [n for n, s in SETTINGS.items() if s.limits])
def test_numbers_are_accepted_only_within_their_limits(name: str) -> None:
    limits = SETTINGS[name].limits
    assert limits is not None
    for value in limits:
        assert parse_settings({name: str(value)}, replication_factor=1).values[name] == str(value)
    for value in (limits[0] - 1, limits[1] + 1):
        with pytest.raises(InvalidConfig, match=f"{name}={value} is outside"):
            parse_settings({name: str(value)}, replication_factor=1)
    for text in ("", "x") if SETTINGS[name].is_ratio else ("", "x", "1.5", "1e3"):
        with pytest.raises(InvalidConfig, match=r"not an integer|not a number"):
            parse_settings({name: text}, replication_factor=1)


@pytest.mark.parametrize("name", [n for n, s in SETTINGS.items() if s.choices])
def test_only_listed_choices_are_accepted(name: str) -> None:
    for choice in SETTINGS[name].choices:
        assert parse_settings({name: choice}, replication_factor=1).values[name] == choice
    with pytest.raises(InvalidConfig, match=r"valid values|is not supported"):
        parse_settings({name: "other"}, replication_factor=1)


def test_each_number_sets_its_log_config_field() -> None:
    values = {
        "retention.ms": 1001,
        "retention.bytes": 1002,
        "segment.bytes": 20_003,
        "segment.ms": 1004,
        "max.message.bytes": 1025,
        "flush.interval.ms": 1006,
    }
    overrides = {name: str(value) for name, value in values.items()}
    log = parse_settings({**overrides, "flush.policy": "os"}, replication_factor=1).log
    assert (log.retention_ms, log.retention_size_bytes) == (1001, 1002)
    assert (log.segment_size_bytes, log.segment_age_ms) == (20_003, 1004)
    assert (log.max_batch_bytes, log.flush_interval_ms) == (1025, 1006)
    assert log.flush_policy == "os"


@pytest.mark.parametrize(
    ("wrong", "right"),
    [("retention_ms", "retention.ms"), ("max.mesage.bytes", "max.message.bytes")],
)
def test_unknown_name_gets_a_suggestion(wrong: str, right: str) -> None:
    with pytest.raises(InvalidConfig, match=f"did you mean {right}"):
        parse_settings({wrong: "1"}, replication_factor=1)


@pytest.mark.parametrize(
    "overrides", [{"flush.policy": "interval"}, {"flush.policy": "os"}, {"storage": "memory"}]
)
def test_non_durable_topics_need_one_replica_and_have_a_warning(
    overrides: dict[str, str],
) -> None:
    settings = parse_settings(overrides, replication_factor=1)
    assert settings.can_lose_records
    assert "los" in durability_warning("t", settings)
    with pytest.raises(InvalidConfig, match="needs replication factor 1"):
        parse_settings(overrides, replication_factor=3)
    assert durability_warning("t", parse_settings({}, replication_factor=3)) == ""


def test_none_resets_a_setting_to_its_default() -> None:
    present = {"retention.ms": "5", "segment.ms": "5000"}
    after = check_alteration(present, {"retention.ms": None}, replication_factor=1)
    assert after.log.retention_ms == LogConfig().retention_ms
    assert after.log.segment_age_ms == 5000


@pytest.mark.parametrize("name", sorted(FIXED_AT_CREATION))
def test_fixed_setting_can_be_repeated_but_not_changed(name: str) -> None:
    default = SETTINGS[name].default
    (other,) = set(SETTINGS[name].choices) - {default}
    check_alteration({}, {name: default}, replication_factor=1)
    check_alteration({name: other}, {name: other}, replication_factor=1)
    with pytest.raises(InvalidConfig, match="cannot be changed"):
        check_alteration({}, {name: other}, replication_factor=1)
    with pytest.raises(InvalidConfig, match="cannot be changed"):
        check_alteration({name: other}, {name: None}, replication_factor=1)
    with pytest.raises(InvalidConfig, match="cannot be changed"):
        check_alteration({}, {name: None}, replication_factor=1)


def test_the_documentation_lists_each_setting_once() -> None:
    lines = settings_table().splitlines()[2:]
    rows = [line for line in lines if line.startswith("| ")]
    groups = [line.partition(": ")[0] for line in lines if line.startswith("- ")]
    names = [row.split("`")[1] for row in rows]
    names += [name for group in groups for name in group.split("`")[1::2]]
    assert sorted(names) == sorted(SETTINGS)
    assert all(row.count("|") == 5 for row in rows)


def test_dead_letter_key_is_preserved_but_users_cannot_set_it() -> None:
    owner = f"{'0' * 32}:g"
    present = {DEAD_LETTER_OF: owner}
    assert parse_settings(present, replication_factor=1).values[DEAD_LETTER_OF] == owner
    assert DEAD_LETTER_OF not in parse_settings({}, replication_factor=1).values
    after = check_alteration(present, {"segment.ms": "5000"}, replication_factor=1)
    assert after.values[DEAD_LETTER_OF] == owner
    for value in (None, "x"):
        with pytest.raises(InvalidConfig, match="no topic setting"):
            check_alteration(present, {DEAD_LETTER_OF: value}, replication_factor=1)
    with pytest.raises(InvalidConfig, match="no topic setting"):
        reject_unknown([DEAD_LETTER_OF])
    reject_unknown(["retention.ms"])
    assert DEAD_LETTER_OF not in settings_table()


@pytest.mark.parametrize(("wanted", "factor"), [(2, 1), (2, 2), (2, 3), (3, 5)])
def test_min_insync_replicas_may_ask_for_a_majority(wanted, factor):
    check_min_insync({"min.insync.replicas": str(wanted)}, factor)


@pytest.mark.parametrize(("wanted", "factor"), [(3, 3), (9, 3), (4, 5)])
def test_min_insync_replicas_may_not_ask_for_more(wanted, factor):
    with pytest.raises(InvalidConfig, match="acks=all is always a majority"):
        check_min_insync({"min.insync.replicas": str(wanted)}, factor)


def test_a_flush_interval_of_kafka_is_refused_where_it_would_not_hold():
    parse_settings({"flush.messages": "1"}, replication_factor=1)
    with pytest.raises(InvalidConfig, match="is not supported with"):
        parse_settings({"flush.messages": "1", "flush.policy": "os"}, replication_factor=1)
