"""Tests for the types and limits of broker settings, and the rules between them."""

import dataclasses
from typing import Any

import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError, type_of
from ringlog.broker.config.endpoint import Endpoint
from ringlog.client import Consumer
from ringlog.client.errors import InvalidArgument

FIELDS = dataclasses.fields(BrokerConfig)
NUMBERS = [field for field in FIELDS if field.metadata["limits"] is not None]


def build(**values: object) -> BrokerConfig:
    return BrokerConfig(**values)  # type: ignore[arg-type]  # BrokerConfig checks each type


def test_defaults_are_valid_and_listen_on_loopback_only() -> None:
    config = BrokerConfig()
    assert config.listen_endpoint.is_loopback
    assert config.advertise_endpoint is None


@pytest.mark.parametrize("field", FIELDS, ids=lambda field: field.name)
def test_every_setting_has_a_description_and_every_number_has_limits(
    field: dataclasses.Field[Any],
) -> None:
    assert field.metadata["text"].endswith(".")
    assert (field.metadata["limits"] is not None) == (type_of(field) is int)


@pytest.mark.parametrize("field", NUMBERS, ids=lambda field: field.name)
def test_numbers_outside_their_limits_are_refused(field: dataclasses.Field[Any]) -> None:
    low, high = field.metadata["limits"]
    for value in (low - 1, high + 1, -(2**63), 2**63):
        with pytest.raises(ConfigError, match=rf"{field.name} = {value} is outside"):
            build(**{field.name: value})


@pytest.mark.parametrize(
    ("name", "value"),
    [("max_topics", True), ("max_topics", "7"), ("max_topics", 7.0), ("insecure", 1),
     ("listen", 5555), ("data_dir", None)],
)  # fmt: skip
def test_wrong_types_are_refused(name: str, value: object) -> None:
    with pytest.raises(ConfigError, match=rf"{name} = .* must be"):
        build(**{name: value})


def test_empty_data_dir_is_rejected() -> None:
    with pytest.raises(ConfigError, match="data_dir is empty"):
        build(data_dir="")


def test_choices_are_checked() -> None:
    with pytest.raises(ConfigError, match="unknown log_level 'loud'; valid values: debug, info"):
        build(log_level="loud")


def test_rack_must_be_short_and_printable() -> None:
    assert build(rack="r" * 255).rack == "r" * 255
    with pytest.raises(ConfigError, match="rack has 256 characters; the maximum is 255"):
        build(rack="r" * 256)
    for rack in ("a\nb", "a\udc80b"):
        with pytest.raises(ConfigError, match=r"rack = .* contains unprintable characters"):
            build(rack=rack)


def test_non_loopback_listener_requires_insecure() -> None:
    with pytest.raises(ConfigError, match="can be reached by other machines") as caught:
        build(listen="10.1.2.3:5555")
    assert "--insecure" in caught.value.hint
    assert build(listen="10.1.2.3:5555", insecure=True).insecure


@pytest.mark.parametrize("listen", ["0.0.0.0:5555", "[::]:5555"])
def test_a_wildcard_listener_needs_an_advertised_address(listen: str) -> None:
    with pytest.raises(ConfigError, match="clients cannot connect to") as caught:
        build(listen=listen, insecure=True)
    assert "--advertise HOST:5555" in caught.value.hint
    assert build(listen=listen, insecure=True, advertise="b1.example.org:5555").advertise
    with pytest.raises(ConfigError, match=r"advertise = 0\.0\.0\.0:5555"):
        build(listen=listen, insecure=True, advertise="0.0.0.0:5555")


@pytest.mark.parametrize(("name", "value"), [("listen", "nowhere"), ("advertise", "b1")])
def test_malformed_addresses_are_rejected(name: str, value: str) -> None:
    with pytest.raises(ConfigError, match=f"{name}: .*is not HOST:PORT"):
        build(**{name: value})


@pytest.mark.parametrize(
    "values",
    [
        {"max_session_bytes": 64 << 10},
        {"max_request_bytes": 64 << 10},
        {"max_session_outbound_bytes": 64 << 10},
    ],
)
def test_conflicting_limits_are_rejected(values: dict[str, int]) -> None:
    with pytest.raises(ConfigError, match="is below"):
        build(**values)


@pytest.mark.parametrize(("name", "least"), [("max_session_requests", 16), ("max_connections", 2)])
def test_limits_too_low_for_consumer_groups_are_rejected(name: str, least: int) -> None:
    build(**{name: least})
    with pytest.raises(ConfigError, match=rf"{name} = {least - 1} .* group ") as caught:
        build(**{name: least - 1})
    assert "use a higher value" in caught.value.hint


def test_config_is_immutable() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        BrokerConfig().listen = "0.0.0.0:1"  # type: ignore[misc]  # the point of the test


def cluster(**values: object) -> BrokerConfig:
    return build(**{"zookeeper": "127.0.0.1:2181", "broker_id": 1, **values})


def test_standalone_broker_has_no_zookeeper_and_no_default_rack() -> None:
    config = BrokerConfig()
    assert config.zookeeper_address is None
    assert config.rack_on("host7") == ""
    assert build(rack="r1").rack_on("host7") == "r1"


def test_rack_defaults_to_the_host_name_in_a_cluster() -> None:
    assert cluster().rack_on("host7") == "host7"
    assert cluster(rack="r1").rack_on("host7") == "r1"


def test_zookeeper_address_is_parsed() -> None:
    address = cluster(zookeeper="zk1:2181,zk2:2182/a").zookeeper_address
    assert address is not None
    assert address.servers == (Endpoint("zk1", 2181), Endpoint("zk2", 2182))
    assert address.chroot == "/a"
    with pytest.raises(ConfigError, match=r"zookeeper: .*server 'zk1' is not HOST:PORT") as caught:
        build(zookeeper="zk1")
    assert "zk1:2181" in caught.value.hint


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, "127.0.0.1:5556"),
        ({"listen": "[::1]:7"}, "[::1]:8"),
        ({"listen": "127.0.0.1:0"}, "127.0.0.1:0"),
        ({"peer_listen": "127.0.0.2:9"}, "127.0.0.2:9"),
        ({"peer_listen": "127.0.0.2:0"}, "127.0.0.2:0"),
        ({"listen": "10.0.0.1:65534", "insecure": True}, "10.0.0.1:65535"),
    ],
)
def test_peer_port_defaults_to_the_client_port_plus_one(
    values: dict[str, object], expected: str
) -> None:
    assert str(cluster(**values).peer_listen_endpoint) == expected


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, "127.0.0.1:7777"),
        ({"advertise": "b1.example.org:5555"}, "b1.example.org:7777"),
        ({"advertise": "b1:1", "peer_advertise": "p1:2"}, "p1:2"),
        ({"listen": "0.0.0.0:1", "advertise": "b1:1", "insecure": True}, "b1:7777"),
    ],
)
def test_advertised_peer_address(values: dict[str, object], expected: str) -> None:
    config = cluster(**values)
    bound = config.peer_listen_endpoint._replace(port=7777)
    assert str(config.peer_endpoint(bound)) == expected


def test_non_loopback_peer_listener_requires_insecure() -> None:
    with pytest.raises(ConfigError, match=r"peer_listen = 10\.1\.2\.3:1 can be reached") as caught:
        cluster(peer_listen="10.1.2.3:1")
    assert "--insecure" in caught.value.hint
    assert "set peer_listen to 127.0.0.1" in caught.value.hint
    assert cluster(peer_listen="10.1.2.3:1", insecure=True).insecure
    # A standalone broker does not bind the peer listener.
    build(peer_listen="10.1.2.3:1")


def test_a_wildcard_peer_listener_needs_an_advertised_address() -> None:
    everywhere = {"peer_listen": "0.0.0.0:7", "insecure": True}
    with pytest.raises(ConfigError, match=r"address 0\.0\.0\.0:7 is a wildcard") as caught:
        cluster(**everywhere)
    assert "--peer-advertise HOST:7" in caught.value.hint
    cluster(**everywhere, advertise="b1:5555")
    cluster(**everywhere, peer_advertise="b1:7")
    with pytest.raises(ConfigError, match=r"address 0\.0\.0\.0:7"):
        cluster(peer_advertise="0.0.0.0:7")


@pytest.mark.parametrize("listen", ["127.0.0.1:7", "[::1]:7"])
def test_peer_listener_must_differ_from_the_client_listener(listen: str) -> None:
    with pytest.raises(ConfigError, match="is the same address as listen"):
        cluster(listen=listen, peer_listen=listen)
    cluster(listen="127.0.0.1:0", peer_listen="127.0.0.1:0")


def test_client_port_65535_requires_peer_listen() -> None:
    with pytest.raises(ConfigError, match="uses the highest port") as caught:
        cluster(listen="127.0.0.1:65535")
    assert "--peer-listen" in caught.value.hint
    cluster(listen="127.0.0.1:65535", peer_listen="127.0.0.1:7")
    build(listen="127.0.0.1:65535")


@pytest.mark.parametrize(("name", "value"), [("peer_listen", "nowhere"), ("peer_advertise", "b1")])
@pytest.mark.parametrize("zookeeper", ["", "127.0.0.1:2181"])
def test_malformed_peer_addresses_are_rejected(name: str, value: str, zookeeper: str) -> None:
    with pytest.raises(ConfigError, match=f"{name}: .*is not HOST:PORT"):
        build(**{name: value, "zookeeper": zookeeper})


def test_zookeeper_requires_a_broker_id() -> None:
    with pytest.raises(ConfigError, match="broker_id is not") as caught:
        build(zookeeper="127.0.0.1:2181")
    assert "--id N" in caught.value.hint
    assert build().broker_id == 0  # a standalone broker needs no ID


def test_broker_id_requires_zookeeper() -> None:
    with pytest.raises(ConfigError, match="zookeeper is not set") as caught:
        build(broker_id=2)
    assert "--zookeeper HOST:PORT" in caught.value.hint


def test_adopt_requires_zookeeper() -> None:
    with pytest.raises(ConfigError, match="adopt is set but zookeeper is not") as caught:
        build(adopt=True)
    assert "--zookeeper HOST:PORT" in caught.value.hint
    assert cluster(adopt=True).adopt


@pytest.mark.parametrize(
    ("given", "text"),
    [
        (["certificate"], "zookeeper_tls_certificate is set but zookeeper_tls_key is not"),
        (["key"], "zookeeper_tls_key is set but zookeeper_tls_certificate is not"),
        (["ca", "key"], "zookeeper_tls_key is set but zookeeper_tls_certificate is not"),
        (["certificate", "key"], "zookeeper_tls_certificate is set but zookeeper_tls_ca is not"),
    ],
)
def test_incomplete_tls_settings_are_rejected(given: list[str], text: str) -> None:
    with pytest.raises(ConfigError, match=text) as caught:
        cluster(**{f"zookeeper_tls_{name}": f"{name}.pem" for name in given})
    assert caught.value.hint


@pytest.mark.parametrize("given", [[], ["ca"], ["ca", "certificate", "key"]])
def test_complete_tls_settings_are_accepted(given: list[str]) -> None:
    cluster(**{f"zookeeper_tls_{name}": f"{name}.pem" for name in given})


def test_credentials_for_a_remote_zookeeper_require_tls_or_insecure() -> None:
    far = {"zookeeper": "127.0.0.1:1,zk2:2181", "zookeeper_auth_file": "auth"}
    with pytest.raises(ConfigError, match=r"would be sent to .*zk2:2181 in clear") as caught:
        cluster(**far)
    assert "zookeeper_tls_ca" in caught.value.hint
    cluster(**far, zookeeper_tls_ca="ca.pem")
    cluster(**far, insecure=True)
    cluster(zookeeper_auth_file="auth")
    cluster(zookeeper="zk2:2181")


def test_fetch_wait_that_would_cause_busy_polling_is_rejected() -> None:
    build(fetch_max_wait_ms=10)
    with pytest.raises(ConfigError, match="busy loop"):
        build(fetch_max_wait_ms=0)
    with pytest.raises(InvalidArgument, match="fetch_max_wait_ms"):
        Consumer(fetch_max_wait_ms=0)
    with pytest.raises(InvalidArgument, match="fetch_min_bytes"):
        Consumer(fetch_min_bytes=0)
