"""The links of a broker that stands alone."""

from ringlog.broker.runtime.links import NoPeers


def test_nobody_is_there() -> None:
    links = NoPeers()
    links.dial(1, "host:1")
    assert not links.send(1, [b"x"])
    assert not links.send_bulk(1, [b"x"])
    links.hang_up(1)
