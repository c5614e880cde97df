"""Fixtures for tests of the backend-independent code, which run on the memory backend."""

import uuid

import pytest

from ringlog.pubsub import get_pubsub


@pytest.fixture
def memory(tmp_path):
    with get_pubsub(pubsub_backend="memory", pubsub_state_dir=str(tmp_path)) as connection:
        yield connection


@pytest.fixture
def topic():
    return f"flow:tg:{uuid.uuid4().hex}"
