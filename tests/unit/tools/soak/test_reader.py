"""Tests of detecting that the soak consumers have caught up."""

from pathlib import Path

from ringlog.tools.history.journal import Journal
from ringlog.tools.soak.load import Client, Load
from ringlog.tools.soak.reader import VerifiableMember, VerifiableReader, group_received_all


def test_reader_is_caught_up_only_at_the_end_of_every_partition(tmp_path: Path) -> None:
    with Journal(tmp_path / "h", "t", lambda: 0) as journal:
        reader = VerifiableReader(Client("r1", Load("t"), journal, 2), begins=(5, 0))
    assert reader.has_reached((5, 0))
    reader.positions[:] = (7, 3)
    assert reader.has_reached((7, 3))
    assert not reader.has_reached((7, 4))
    assert not reader.has_reached((8, 3))


def test_group_is_caught_up_when_every_offset_reached_some_member(tmp_path: Path) -> None:
    with Journal(tmp_path / "h", "t", lambda: 0) as journal:
        load = Load("t", members=2)
        members = [VerifiableMember(Client(n, load, journal, 2), (5, 0)) for n in ("m1", "m2")]
    assert group_received_all(members, (5, 0), (5, 0))
    members[0].received[0].update((5, 7))
    members[1].received[0].update((6, 7))
    assert group_received_all(members, (5, 0), (8, 0))
    assert not group_received_all(members, (5, 0), (9, 0))
    assert not group_received_all(members, (5, 0), (8, 1)), "no member has read partition 1"
