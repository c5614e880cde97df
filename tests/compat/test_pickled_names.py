"""The private classes in serializers and settings that release 0.8.0 has pickled can be loaded."""

from multiprocessing.reduction import ForkingPickler

import pytest

from ringlog._defaults import is_default


@pytest.mark.parametrize(
    ("module", "name"), [("json_writer", "JsonWriter"), ("value_comparison", "ReadBack")]
)
def test_a_class_is_found_under_its_pickled_name(module, name):
    stored = f"cringlog.client.runtime.{module}\n{name}\n.".encode()
    assert ForkingPickler.loads(stored).__name__ == name


@pytest.mark.parametrize(
    "name", ["pubsub.config\n_DefaultHost", "client.default_address\nDefaultAddress"]
)
def test_a_default_address_of_pub_sub_stays_a_default(name):
    address = ForkingPickler.loads(f"cringlog.{name}\n(Vh:1\ntR.".encode())
    assert (address, is_default(address)) == ("h:1", True)
