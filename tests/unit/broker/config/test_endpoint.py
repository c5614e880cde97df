"""Tests for parsing listener addresses and ZooKeeper connection strings."""

import re

import pytest

from ringlog.broker.config.endpoint import Endpoint, parse_endpoint, parse_zookeeper


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.0.0.1:5555", Endpoint("127.0.0.1", 5555)),
        ("[::1]:5555", Endpoint("::1", 5555)),
        ("localhost:0", Endpoint("localhost", 0)),
        ("0.0.0.0:65535", Endpoint("0.0.0.0", 65535)),
    ],
)
def test_listener_address_round_trips(text: str, expected: Endpoint) -> None:
    assert parse_endpoint(text, listener=True) == expected
    assert str(expected) == text


@pytest.mark.parametrize(
    "text",
    ["", "5555", ":5555", "127.0.0.1:", "127.0.0.1:x", "127.0.0.1:65536", "127.0.0.1:-1",
     "::1:5555", "127.0.0.1:٣", "broker.example.org:5555", "127.0.0.1:999999999999", "[::1]"],
)  # fmt: skip
def test_invalid_listener_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r".+"):
        parse_endpoint(text, listener=True)


@pytest.mark.parametrize("listener", [True, False])
def test_bracketed_host_is_validated_as_in_the_client(*, listener: bool) -> None:
    for text, why in (("[fe80::1]:1", "needs an interface"), ("[zz::1]:1", "no IPv6 address")):
        with pytest.raises(ValueError, match=why):
            parse_endpoint(text, listener=listener)
    assert parse_endpoint("[fe80::1%lo]:1", listener=listener).host == "fe80::1%lo"


def test_url_scheme_gets_a_specific_error() -> None:
    with pytest.raises(ValueError, match="remove the URL scheme"):
        parse_endpoint("tcp://127.0.0.1:5599", listener=True)


def test_advertised_address_allows_a_host_name_but_needs_a_port() -> None:
    name = "broker.example.org:5555"
    assert parse_endpoint(name, listener=False) == Endpoint("broker.example.org", 5555)
    assert parse_endpoint("b" * 253 + ":5555", listener=False).host == "b" * 253
    for bad in ("broker.example.org:0", "bro ker:5555", "bro\x1bker:5555", "b" * 254 + ":5555"):
        with pytest.raises(ValueError, match=r".+"):
            parse_endpoint(bad, listener=False)


@pytest.mark.parametrize(
    ("host", "loopback", "wildcard"),
    [
        ("127.0.0.1", True, False),
        ("127.8.9.1", True, False),
        ("localhost", True, False),
        ("::1", True, False),
        ("0.0.0.0", False, True),
        ("::", False, True),
        ("10.0.0.1", False, False),
        ("localhost.example.org", False, False),
        ("::ffff:10.0.0.1", False, False),
    ],
)
def test_loopback_and_wildcard_detection(host: str, loopback: bool, wildcard: bool) -> None:
    assert Endpoint(host, 1).is_loopback is loopback
    assert Endpoint(host, 1).is_wildcard is wildcard


def test_localhost_binds_to_its_ip_address() -> None:
    assert Endpoint("localhost", 1).address == "127.0.0.1"


@pytest.mark.parametrize(
    ("text", "servers", "chroot"),
    [
        ("zk1:2181", ["zk1:2181"], ""),
        ("zk1:2181,10.0.0.2:2182,[::1]:2183", ["zk1:2181", "10.0.0.2:2182", "[::1]:2183"], ""),
        ("zk1:2181/ringlog", ["zk1:2181"], "/ringlog"),
        ("zk1:2181,zk2:2181/a/b-1._c", ["zk1:2181", "zk2:2181"], "/a/b-1._c"),
    ],
)
def test_zookeeper_address_round_trips(text: str, servers: list[str], chroot: str) -> None:
    address = parse_zookeeper(text)
    assert [str(server) for server in address.servers] == servers
    assert address.chroot == chroot
    assert address.hosts == ",".join(servers)
    assert str(address) == text


def test_spaces_after_commas_are_ignored() -> None:
    assert str(parse_zookeeper("zk1:2181, zk2:2181/a")) == "zk1:2181,zk2:2181/a"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "is not HOST:PORT"),
        ("zk1", "server 'zk1' is not HOST:PORT"),
        ("zk1:0", "outside the range 1 to 65535"),
        ("zk1:2181,", "server '' is not HOST:PORT"),
        ("zk1:2181,zk2", "server 'zk2' is not HOST:PORT"),
        ("zk1:2181;zk2:2181", "server 'zk1:2181;zk2:2181'"),
        ("zk1:2181,zk1:2181", "lists a server twice"),
        ("zk1:2181/a,zk2:2181/a", "is not a valid chroot"),
        ("zk1:2181/", "is not a valid chroot"),
        ("zk1:2181/a/", "is not a valid chroot"),
        ("zk1:2181//a", "is not a valid chroot"),
        ("zk1:2181/a b", "is not a valid chroot"),
        ("zk1:2181/ä", "is not a valid chroot"),
        ("zk1:2181/a/..", "does not allow the chroot '/a/..'"),
        ("zk1:2181/.", "does not allow the chroot '/.'"),
        ("zk1:2181/zookeeper", "does not allow the chroot '/zookeeper'"),
        ("zk1:2181/zookeeper/a", "does not allow the chroot '/zookeeper/a'"),
        ("/ringlog", "is not HOST:PORT"),
    ],
)
def test_invalid_zookeeper_address_is_rejected(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=re.escape(why)):
        parse_zookeeper(text)


@pytest.mark.parametrize(
    ("text", "loopback"),
    [("127.0.0.1:1,[::1]:2", True), ("localhost:1", True), ("127.0.0.1:1,zk2:1", False)],
)
def test_zookeeper_address_is_loopback_only_if_all_servers_are(text: str, loopback: bool) -> None:
    assert parse_zookeeper(text).is_loopback is loopback
