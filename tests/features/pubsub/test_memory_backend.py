"""The conformance suite on the memory backend."""

import pytest

from tests.features.pubsub.conformance import Conformance


class TestMemory(Conformance):
    lacks = frozenset({"restart", "server"})

    @pytest.fixture
    def config(self):
        return {"pubsub_backend": "memory"}
