"""The group state machine and its snapshots."""

from ringlog.broker.groups.state.commands import (
    CLASSIC,
    LEFT,
    Begun,
    Command,
    GroupAltered,
    GroupDeleted,
    GroupEmptied,
    GroupMade,
    GroupPaused,
    Held,
    HoldEnded,
    KafkaMember,
    MemberJoined,
    MemberLeft,
    Partitions,
    PartitionsGranted,
    Retried,
    Settled,
    TopicMet,
    TopicNamed,
)
from ringlog.broker.groups.state.group import Groups
from ringlog.broker.groups.state.settings import Settings

UUID = b"u" * 16
LIFE: list[Command] = [
    GroupMade(Settings(max_attempts=2)),
    MemberJoined("a", "client", ("t",)),
    MemberJoined("b", "client", ("t",)),
    PartitionsGranted("a", 2, (Partitions(UUID, (0, 1)),)),
    PartitionsGranted("a", 3, (Partitions(UUID, (2,)),)),
    PartitionsGranted("b", 4, ()),
    TopicNamed(UUID, "t"),
    Begun(UUID, 0, 5, 1),
    Settled(UUID, 0, [7, 9, 11, 12]),
    Retried(UUID, 0, [9, 10], 2, 99, "no"),
    GroupAltered(Settings(max_attempts=3)),
    TopicMet("t", UUID, 3),
]


def made(commands: list[Command], group_id: str = "g") -> Groups:
    groups = Groups()
    for command in commands:
        groups.apply(group_id, command)
    return groups


def image(groups: Groups) -> list[tuple[str, Command]]:
    return [(name, command) for name, part in groups.snapshot_parts() for command in part]


def test_snapshot_rebuilds_an_equal_state() -> None:
    groups = made(LIFE)
    again = Groups()
    for group_id, command in image(groups):
        again.apply(group_id, command)
    assert image(again) == image(groups)
    group = again.get("g")
    assert group is not None
    assert group.settings.max_attempts == 3
    assert group.membership.members["a"].owned == {(UUID, 0): 2, (UUID, 1): 2, (UUID, 2): 3}
    assert group.membership.members["b"].epoch == 4
    assert group.is_added_later("t", (UUID, 3))
    assert group.ledgers[UUID, 0].committed == 5


def test_snapshot_remembers_that_a_transaction_has_used_the_group() -> None:
    for ended in ([], [Held(UUID, 0, 16, 1, [5, 6]), HoldEnded(UUID, 0, 16)]):
        group = made([command for _, command in image(made([*LIFE, *ended]))]).get("g")
        assert group is not None
        assert group.has_transactions == bool(ended)


def test_snapshot_keeps_kafka_members_and_counts_their_bytes() -> None:
    stored = KafkaMember(CLASSIC, protocols=(("p", bytes(200_000)),), assignment=bytes(200_000))
    groups = made([LIFE[0], *(MemberJoined(name, "client", (), stored) for name in "abc")])
    assert len(list(groups.snapshot_parts())) == 3
    group = made([command for _, command in image(groups)]).get("g")
    assert group is not None
    assert [member.kafka for member in group.membership.members.values()] == [stored] * 3


def test_large_snapshot_is_split_into_parts() -> None:
    ranges = [offset for start in range(0, 300_000, 3) for offset in (start + 10, start + 11)]
    groups = made([*LIFE[:8], Settled(UUID, 0, ranges)])
    parts = list(groups.snapshot_parts())
    assert len(parts) > 3
    again = Groups()
    for group_id, part in parts:
        for command in part:
            again.apply(group_id, command)
    assert image(again) == image(groups)


def test_group_records_when_its_last_member_left() -> None:
    groups = made([*LIFE, MemberLeft("a", LEFT), MemberLeft("b", LEFT), GroupEmptied(77)])
    group = groups.get("g")
    assert group is not None
    assert group.empty_since_ms == 77
    groups.apply("g", MemberJoined("c", "client", ("t",)))
    assert group.empty_since_ms is None


def test_commands_for_an_unknown_group_are_ignored() -> None:
    groups = made(LIFE[1:])
    assert len(groups) == 0
    groups = made([*LIFE, GroupDeleted(), GroupDeleted(), *LIFE[1:]])
    assert list(groups) == []


def test_looking_up_a_missing_ledger_does_not_store_it() -> None:
    groups = made(LIFE)
    group = groups.get("g")
    assert group is not None
    assert not group.ledger((UUID, 9)).has_offset
    assert (UUID, 9) not in group.ledgers
    groups.clear()
    assert groups.get("g") is None


def test_a_pause_and_the_outputs_survive_a_snapshot_and_packing() -> None:
    pause = GroupPaused(5, "anna", "wrong prices")
    groups = Groups()
    for command in (
        GroupMade(Settings()),
        GroupEmptied(1),
        GroupAltered(Settings(), ("fees",)),
        GroupAltered(Settings(max_attempts=2)),
        pause,
    ):
        groups.apply("g", command)
    copy = Groups(idle_before_ms=lambda: 10)
    for group_id, commands in groups.snapshot_parts():
        copy.restore(group_id, commands)
    assert copy.unpacked() == []
    for group in (copy.outline("g"), copy.get("g")):
        assert (group.pause, group.outputs, group.settings.max_attempts) == (pause, ("fees",), 2)
