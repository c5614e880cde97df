"""Report a consumer's health and metrics. The caller holds the consumer's lock."""

from collections import Counter

from ringlog.client.consumer.positions import Positions
from ringlog.client.consumer.wiring import ConsumerParts
from ringlog.client.fetch.health import health_of
from ringlog.client.fetch.partition_state import NO_OFFSET
from ringlog.client.group.health import health_in_group, range_fetch_states
from ringlog.client.group_info import for_group
from ringlog.client.health import Health, dated
from ringlog.client.metrics import ConsumerMetrics
from ringlog.client.network.engine import forked_error, monotonic_ms, wall_ms
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.protocol.offset_gaps import count_records


def current_health(parts: ConsumerParts) -> Health:
    """Implement `Consumer.health`."""
    now_ms = monotonic_ms()
    late_ms = now_ms - parts.config.fetch_max_wait_ms - LEADER_CHECK_MS
    fetch_states, since_ms = [*parts.fetcher.states.values()], parts.poller.last_record_ms
    fetch_states += range_fetch_states(parts.group.core) if parts.group is not None else ()
    failure = forked_error() if parts.client.forked else parts.agent.failure
    health = health_of(fetch_states, failure, since_ms, late_ms)
    timeout_ms = parts.client.config.request_timeout_ms
    if parts.group is not None:
        away = parts.client.network.unreachable_error
        health = health_in_group(parts.group.core, health, now_ms, away)
        if health.state == "ok":
            health = parts.group.core.held_acks.health(now_ms) or health
        if health.state == "ok" and (outputs := parts.group.core.outputs) is not None:
            health = outputs.health(now_ms) or health
        timeout_ms = parts.group.core.max_processing_ms
        group_id = parts.group.core.member.group_id
        health = health._replace(hint=for_group(health.hint, group_id))
    if failure is None:
        health = parts.poller.deserializing.health(health, now_ms, timeout_ms)
    return dated(health, now_ms, wall_ms())


def current_metrics(parts: ConsumerParts, positions: Positions) -> ConsumerMetrics:
    """Implement `Consumer.metrics`."""
    core = None if parts.group is None else parts.group.core
    counts = sum((one.counts for one in parts.fetchers), Counter[str]())
    counts.update(core.coordinator.ack_counts if core else {})
    counts["buffer_used_bytes"] = sum(one.buffered_bytes for one in parts.fetchers)
    gaps = parts.client.network.metadata.gaps
    lag = {
        one: count_records(gaps(*one), positions.of(state), state.high_watermark + state.held_back)
        for one, state in ({} if core and core.is_shared else parts.fetcher.states).items()
        if NO_OFFSET not in {state.position, state.high_watermark}
    }
    counts["running_calls"] = core.backlog.prefetched.running if core else 0
    failed_calls = dict(core.failures.failed_calls) if core else {}
    return ConsumerMetrics(lag, failed_calls=failed_calls, **counts)
