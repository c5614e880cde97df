"""DescribeConfigs, AlterConfigs and IncrementalAlterConfigs.

Kafka programs often set topic settings that ringlog does not have. Those whose value describes what
ringlog does anyway are accepted and not stored. `admin.resources` has the other resources.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from ringlog.broker.cluster.topic_lifecycle import replication_factor_of, settings_of
from ringlog.broker.config.topic import FIXED_AT_CREATION, SETTINGS, check_alteration, normalize
from ringlog.broker.kafka.admin.resources import (
    APPEND,
    DEFAULT,
    DELETE,
    DOUBLE,
    GROUP,
    LONG,
    SESSION_TIMEOUT,
    SET,
    SET_ON_TOPIC,
    STRING,
    SUBTRACT,
    TOPIC,
    alter_resource,
    codes_for,
    describe_resource,
    read_only,
)
from ringlog.broker.kafka.calls import DEFAULT_TIMEOUT_MS, Call, Gateway, Handlers
from ringlog.broker.kafka.controller import at_controller
from ringlog.broker.kafka.errors import Code, attempt
from ringlog.broker.kafka.messages import admin as kafka
from ringlog.client.errors import InvalidConfig
from ringlog.client.protocol import messages as native
from ringlog.registry.access import Operation, Resource
from ringlog.registry.model import TopicInfo

CLEANUP_POLICY = "cleanup.policy"
MAX_COMPACTION_LAG = "max.compaction.lag.ms"
MIN_INSYNC_REPLICAS = "min.insync.replicas"

_Entry = kafka.DescribeConfigsResourceResult


def _implied(replication_factor: int) -> dict[str, str]:
    """Return the values of Kafka's topic settings that describe every ringlog topic."""
    return {
        "compression.type": "producer",
        "follower.replication.throttled.replicas": "",
        "leader.replication.throttled.replicas": "",
        "message.timestamp.type": "CreateTime",
        MIN_INSYNC_REPLICAS: str(replication_factor // 2 + 1),
        "unclean.leader.election.enable": "false",
    }


def without_implied(
    settings: Mapping[str, str | None], replication_factor: int, topic: TopicInfo | None = None
) -> dict[str, str | None]:
    """Drop the settings that hold anyway. Raises InvalidConfig if one asks for something else."""
    implied = _implied(replication_factor)
    for name in sorted(implied.keys() & settings.keys()):
        value, valid = settings[name], [implied[name]]
        if name == MIN_INSYNC_REPLICAS:
            valid = [str(count) for count in range(1, int(implied[name]) + 1)]
        if value is not None and value not in valid:
            raise InvalidConfig(
                f"{name}={value} is not supported: this topic always works as with "
                f"{name}={implied[name]}",
                hint="remove the setting",
            )
    kept = {name: value for name, value in settings.items() if name not in implied}
    # The default is not sent on, so that it still works in a cluster below feature level 3.
    if kept.get(MAX_COMPACTION_LAG, "") in {None, SETTINGS[MAX_COMPACTION_LAG].default}:
        kept[MAX_COMPACTION_LAG] = None
        if topic is None or MAX_COMPACTION_LAG not in topic.config:
            del kept[MAX_COMPACTION_LAG]
    return kept


def topic_named(gateway: Gateway, name: str) -> TopicInfo:
    """Return a topic, or raise the BrokerError that says why it is unknown."""
    topic = gateway.context.registry.view().topics.get(name)
    if topic is None:
        raise gateway.core.cluster.routing.unknown_topic_error(name)
    return topic


def topic_entries(topic: TopicInfo, *, documented: bool = False) -> list[_Entry]:
    """Return all settings of a topic."""
    values = settings_of(topic).values
    entries = [
        _Entry(
            name,
            values[name],
            read_only=name in FIXED_AT_CREATION,
            config_source=SET_ON_TOPIC if name in topic.config else DEFAULT,
            config_type=STRING if setting.limits is None else DOUBLE if setting.is_ratio else LONG,
            documentation=setting.text if documented else None,
        )
        for name, setting in SETTINGS.items()
    ]
    return entries + read_only(_implied(replication_factor_of(topic)), DEFAULT)


async def describe_configs(
    request: kafka.DescribeConfigsRequest, call: Call
) -> kafka.DescribeConfigsResponse:
    """Return the settings of resources. A repeated resource is described once."""
    results = []
    resources = {(row.resource_type, row.resource_name): row for row in request.resources}
    for (kind, name), resource in resources.items():
        entries = []
        with attempt(codes_for(kind)) as outcome:
            if kind == TOPIC:
                call.require(Operation.DESCRIBE, Resource.TOPIC, name)
                topic = topic_named(call.gateway, name)
                entries = topic_entries(topic, documented=request.include_documentation)
            else:
                entries = await describe_resource(call, kind, name)
        if keys := resource.configuration_keys:
            entries = [entry for entry in entries if entry.name in keys]
        if request.include_synonyms:
            entries = [replace(entry, synonyms=[_synonym(entry)]) for entry in entries]
        results.append(
            kafka.DescribeConfigsResult(outcome.code, outcome.message, kind, name, entries)
        )
    return kafka.DescribeConfigsResponse(results=results)


def _synonym(entry: _Entry) -> kafka.DescribeConfigsSynonym:
    return kafka.DescribeConfigsSynonym(entry.name, entry.value, entry.config_source)


async def alter_configs(
    request: kafka.AlterConfigsRequest, call: Call
) -> kafka.AlterConfigsResponse:
    """Replace the settings of resources. Those that are not named return to their defaults."""
    changeable = {
        TOPIC: [name for name in SETTINGS if name not in FIXED_AT_CREATION],
        GROUP: [SESSION_TIMEOUT],
    }
    responses = []
    for resource in request.resources:
        kind, name = resource.resource_type, resource.resource_name
        resets = [(setting, DELETE, None) for setting in changeable.get(kind, ())]
        changes = [*resets, *((row.name, SET, row.value) for row in resource.configs)]
        code, message = await _alter(call, kind, name, changes, dry_run=request.validate_only)
        responses.append(
            kafka.AlterConfigsResponseAlterConfigsResourceResponse(code, message, kind, name)
        )
    return kafka.AlterConfigsResponse(responses=responses)


async def incremental_alter_configs(
    request: kafka.IncrementalAlterConfigsRequest, call: Call
) -> kafka.IncrementalAlterConfigsResponse:
    """Set or reset single settings."""
    responses = []
    for resource in request.resources:
        kind, name = resource.resource_type, resource.resource_name
        changes = [(row.name, row.config_operation, row.value) for row in resource.configs]
        code, message = await _alter(call, kind, name, changes, dry_run=request.validate_only)
        responses.append(
            kafka.IncrementalAlterConfigsResponseAlterConfigsResourceResponse(
                code, message, kind, name
            )
        )
    return kafka.IncrementalAlterConfigsResponse(responses=responses)


def _edited_policy(topic: TopicInfo, operation: int, value: str | None) -> str:
    """Return the topic's list of cleanup policies with those in `value` added or removed."""
    current = set(settings_of(topic).values[CLEANUP_POLICY].split(","))
    named = {part.strip() for part in (value or "").split(",")}
    return ",".join(sorted(current | named if operation == APPEND else current - named))


async def _alter(
    call: Call,
    kind: int,
    name: str,
    changes: Iterable[tuple[str, int, str | None]],
    *,
    dry_run: bool,
) -> tuple[int, str | None]:
    """Apply (setting, operation, value) changes to a resource. Return an error code and message."""
    await call.next_turn()
    with attempt(codes_for(kind)) as outcome:
        if kind != TOPIC:
            await alter_resource(call, kind, name, changes, dry_run=dry_run)
            return Code.NONE, None
        call.require(Operation.ALTER, Resource.TOPIC, name)
        settings = {}
        for setting, operation, value in changes:
            if operation in {SET, DELETE}:
                settings[setting] = value if operation == SET else None
            elif setting == CLEANUP_POLICY and operation in {APPEND, SUBTRACT}:
                settings[setting] = _edited_policy(
                    topic_named(call.gateway, name), operation, value
                )
            else:
                raise InvalidConfig(f"{setting!r} is not a list", hint="use SET or DELETE")
        known = call.gateway.context.registry.view().topics.get(name)
        # A new topic may be known only to the controller so far.
        factor = 1 if known is None else replication_factor_of(known)
        settings = without_implied(settings, factor, known)
        if dry_run:
            config = topic_named(call.gateway, name).config
            check_alteration(config, normalize(settings), replication_factor=factor)
        else:
            request = native.AlterTopicRequest(name, settings, DEFAULT_TIMEOUT_MS)
            await at_controller(call, request, native.Done, DEFAULT_TIMEOUT_MS)
    return outcome.code, outcome.message


HANDLERS: Handlers = {
    kafka.DescribeConfigsRequest: describe_configs,
    kafka.AlterConfigsRequest: alter_configs,
    kafka.IncrementalAlterConfigsRequest: incremental_alter_configs,
}
