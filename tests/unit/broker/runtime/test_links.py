"""Tests for the links of a standalone broker."""

from ringlog.broker.runtime.links import NoPeers


def test_standalone_links_send_nothing() -> None:
    links = NoPeers()
    links.connect(1, "host:1")
    assert not links.send(1, [b"x"])
    assert not links.send_bulk(1, [b"x"])
    links.disconnect(1)
