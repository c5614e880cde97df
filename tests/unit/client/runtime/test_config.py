"""Address parsing and validation of client settings."""

import pytest

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.config import (
    ClientConfig,
    bootstrap_addresses,
    check_number,
    parse_address,
    split_address,
)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:5555", "127.0.0.1:5555"),
        ("Broker-1.Example.com:09", "broker-1.example.com:9"),
        ("[::1]:5555", "[::1]:5555"),
        ("[FE80::1%enP2s0]:1", "[fe80::1%enP2s0]:1"),
        ("[0:0:0:0:0:0:0:1]:1", "[::1]:1"),
        ("my_host:65535", "my_host:65535"),
    ],
)
def test_addresses_are_normalized(text: str, address: str) -> None:
    assert parse_address(text) == address


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "no port"),
        ("localhost", "no port"),
        (":5555", "no host"),
        ("[::1]", "no port"),
        ("tcp://localhost:1", "scheme"),
        ("localhost:0", "1 to 65535"),
        ("localhost:65536", "1 to 65535"),
        ("localhost:http", "1 to 65535"),
        ("localhost:٣", "1 to 65535"),
        ("::1:5555", "brackets"),
        ("[fe80::1]:1", "needs an interface"),
        ("[nope]:5555", "not contain an IPv6 address"),
        ("a b:1", "not a host name"),
        ("-x:1", "not a host name"),
    ],
)
def test_invalid_address_error_gives_the_reason(text: str, why: str) -> None:
    with pytest.raises(InvalidArgument, match=why) as caught:
        parse_address(text, "bootstrap_servers")
    assert "bootstrap_servers" in caught.value.cause
    assert isinstance(caught.value, ValueError)


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("localhost", "write localhost:5555"),
        (":5", "write host:port, such as 127.0.0.1:5555"),
        ("[::1]", "write [::1]:5555"),
        ("::1", "write [::1]:5555"),
        ("::1:7", "write [::1]:7"),
    ],
)
def test_hint_suggests_a_valid_address(text: str, hint: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse_address(text)
    assert caught.value.hint == hint


def test_split_address_strips_brackets() -> None:
    assert split_address("[::1]:5555") == ("::1", 5555)
    assert split_address("host:1") == ("host", 1)


def test_bootstrap_comes_from_the_argument_then_the_environment_then_loopback() -> None:
    variable = {"RINGLOG_BOOTSTRAP_SERVERS": "env:1, env:2"}
    assert bootstrap_addresses("a:1,b:2,a:1", variable) == ("a:1", "b:2")
    assert bootstrap_addresses(["a:1"], variable) == ("a:1",)
    assert bootstrap_addresses(None, variable) == ("env:1", "env:2")
    assert bootstrap_addresses(None, {}) == ("127.0.0.1:5555",)


@pytest.mark.parametrize("servers", ["", " , ", []])
def test_empty_address_list_is_rejected(servers: str | list[str]) -> None:
    with pytest.raises(InvalidArgument, match="contains no address"):
        bootstrap_addresses(servers, {})


def test_error_names_the_environment_variable() -> None:
    with pytest.raises(InvalidArgument, match="RINGLOG_BOOTSTRAP_SERVERS"):
        bootstrap_addresses(None, {"RINGLOG_BOOTSTRAP_SERVERS": "nonsense"})


@pytest.mark.parametrize(
    "field",
    ["bootstrap_timeout_ms", "request_timeout_ms", "connect_timeout_ms", "retry_backoff_ms",
     "retry_backoff_max_ms", "metadata_max_age_ms"],
)  # fmt: skip
def test_invalid_number_error_names_the_setting(field: str) -> None:
    with pytest.raises(InvalidArgument, match=field):
        ClientConfig(("a:1",), **{field: 0})  # type: ignore[arg-type]  # dynamic keyword


def test_config_requires_an_address() -> None:
    with pytest.raises(InvalidArgument):
        ClientConfig(())


@pytest.mark.parametrize("value", [True, 1.0, "1", None, 0, 11])
def test_check_number(value: object) -> None:
    with pytest.raises(InvalidArgument):
        check_number("n", value, 1, 10)
    assert check_number("n", 10, 1, 10) == 10


@pytest.mark.parametrize("name", ["\udcff", b"x", 7])
def test_unencodable_client_id_is_rejected(name: object) -> None:
    with pytest.raises(InvalidArgument, match="client_id"):
        ClientConfig(("a:1",), client_id=name)  # type: ignore[arg-type]  # deliberately invalid
