"""Free ports: none is given twice, whoever has not listened yet."""

import random

import pytest

from ringlog.tools.launch import ports


def test_a_port_that_was_given_is_not_given_again(monkeypatch: pytest.MonkeyPatch) -> None:
    first = ports.free_port()
    drawn = iter([first, first, ports.free_port() + 1])

    class Drawn:
        """Draws what the test wants."""

        def randrange(self, lowest: int, end: int) -> int:
            del lowest, end
            return next(drawn)

    monkeypatch.setattr(random, "SystemRandom", Drawn)
    monkeypatch.setattr(ports, "is_free", lambda _port: True)
    assert ports.free_port() != first


def test_shares_of_free_ports_have_none_in_common(monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[set[int]] = []
    for number in range(2):
        monkeypatch.setattr(ports, "_share", ports._share)
        ports.keep_to_share(number, 2)
        found.append({ports.free_port() for _ in range(50)})
    assert max(found[0]) < min(found[1])
