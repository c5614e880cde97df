"""Choose the variants of a test that the gate runs. Each simulated second costs CPU time."""

import pytest


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


BOTH_FORMS = pytest.mark.parametrize("form", ["async run", "async batches"])
RUN_IN_GATE = pytest.mark.parametrize("form", ["async run", long("async batches")])
BATCHES_IN_GATE = pytest.mark.parametrize("form", [long("async run"), "async batches"])
