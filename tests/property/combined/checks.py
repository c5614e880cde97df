"""Comparisons of the system with the model."""

from ringlog.client.protocol.scheduled import DELIVER_AT
from tests.property.combined.system import TOPIC, content_of


def check_read(log, found, who):
    """Check the (offset, content) pairs of a whole partition, and forget what is gone."""
    offsets = [at for at, _ in found]
    assert offsets == sorted(set(offsets)), f"{who} read out of order: {offsets}"
    for at, content in found:
        assert at in log.entries, f"{who} read {content} at {at}, which is deleted or never written"
        assert content == log.entries[at].content, f"{who} read {content} at {at}"
    missing = log.required() - set(offsets)
    assert not missing, f"{who} missed the live records at {sorted(missing)}"
    # What an expired tombstone has replaced is gone too, even if this read began early enough.
    replaced = log.replaced()
    log.keep(set(offsets))
    log.keep(set(offsets) - (replaced - log.replaced()))


def check_logs(system, model):
    """A Kafka client reads every live key and nothing deleted. Return what it has read."""
    logs = []
    for number, log in enumerate(model.logs):
        bounds, found = system.read_kafka(number, log.start)
        assert bounds == (log.start, log.end), f"partition {number} spans {bounds}"
        check_read(log, found, f"a Kafka client of partition {number}")
        logs.append(found)
    return logs


def check_replay(system, model):
    """A native replay reads the same log as a Kafka client."""
    for _ in range(10):  # a compaction may run between the two reads
        logs = [[] for _ in model.logs]
        for one in system.replay():
            logs[one.partition].append((one.offset, content_of(one)))
            assert one.timestamp >= int(dict(one.headers).get(DELIVER_AT, 0)), f"{one} was early"
        for number, log in enumerate(model.logs):
            check_read(log, logs[number], f"a replay of partition {number}")
        if logs == check_logs(system, model):
            return
    raise AssertionError("the protocols keep reading different logs")


def check_scheduled(system, model):
    """The pending records are exactly those of the model."""
    if model.scheduled is not None:
        found = {one.id: (one.key, one.value) for one in system.admin.list_scheduled(TOPIC)}
        expected = {name: (one.key, one.value) for name, one in model.scheduled.items()}
        assert found == expected, f"the pending records are {found}, not {expected}"


def check_deliveries(log, before, group, records):
    """A group got each of its records once and in order. `before` has the entries at its start."""
    offsets = [one.offset for one in records]
    assert offsets == sorted(set(offsets)), f"group {group} received {offsets}"
    missing = log.due(group) - log.repeats(group) - set(offsets)
    assert not missing, f"group {group} missed the records at {sorted(missing)}"
    allowed = before.due(group) | {at for at in before.orphans() if at >= log.positions[group]}
    for one in records:
        assert one.offset in allowed, f"group {group} must not receive offset {one.offset}"
        assert content_of(one) == before.entries[one.offset].content


def read_letters(system, group):
    """Return a group's dead letters in the order of their topic."""
    found = system.admin.list_dead_letters(TOPIC, group, 10_000)
    return sorted(found, key=lambda one: (one.record.partition, one.record.offset))


def check_letters(model, group, found):
    """The dead letters are exactly those of the model, and are unchanged."""
    expected = [
        (number, one.offset, one.entry.content, one.is_redriven)
        for (owner, number), letters in sorted(model.letters.items())
        if owner == group
        for one in letters
    ]
    actual = [(one.partition, one.offset, content_of(one.record), one.redriven) for one in found]
    assert actual == expected, f"group {group} has the dead letters {actual}, not {expected}"
