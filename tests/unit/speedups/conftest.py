"""These tests need the C extension."""

import pytest

from tests.fixtures.software import COMPILER, require


@pytest.fixture(autouse=True)
def compiler():
    require(*COMPILER)
