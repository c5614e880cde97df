"""The private classes inside a `JsonSerializer` that release 0.8.0 has pickled can be loaded."""

from multiprocessing.reduction import ForkingPickler

import pytest


@pytest.mark.parametrize(
    ("module", "name"), [("json_writer", "JsonWriter"), ("value_comparison", "ReadBack")]
)
def test_a_class_is_found_under_its_pickled_name(module, name):
    stored = f"cringlog.client.runtime.{module}\n{name}\n.".encode()
    assert ForkingPickler.loads(stored).__name__ == name
