"""Clients cannot be copied or pickled."""

import copy
from collections.abc import Callable

import pytest

from ringlog import client


@pytest.mark.parametrize("name", ["Admin", "BatchProducer", "Consumer"])
@pytest.mark.parametrize("prefix", ["", "Async"])
@pytest.mark.parametrize("double", [copy.copy, copy.deepcopy])
def test_error_names_the_client_class(
    prefix: str, name: str, double: Callable[[object], object]
) -> None:
    with pytest.raises(TypeError, match=f"^{prefix}{name} cannot be copied"):
        double(getattr(client, prefix + name)())
