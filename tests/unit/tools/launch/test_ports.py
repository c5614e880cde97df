"""Tests of free port allocation."""

import random

import pytest

from ringlog.tools.launch import ports


def test_port_is_never_returned_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    first = ports.free_port()
    drawn = iter([first, first, ports.free_port() + 1])

    class Drawn:
        """A fake random generator that returns scripted ports."""

        def randrange(self, lowest: int, end: int) -> int:
            del lowest, end
            return next(drawn)

    monkeypatch.setattr(random, "SystemRandom", Drawn)
    monkeypatch.setattr(ports, "is_free", lambda _port: True)
    assert ports.free_port() != first


def test_port_shares_do_not_overlap(monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[set[int]] = []
    for number in range(2):
        monkeypatch.setattr(ports, "_share", ports._share)
        ports.restrict_to_share(number, 2)
        found.append({ports.free_port() for _ in range(50)})
    assert max(found[0]) < min(found[1])
