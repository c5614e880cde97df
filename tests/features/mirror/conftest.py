"""The fixtures of the mirror tests."""

import pytest

from ringlog.tools.cli import main
from tests.fixtures.clients import Clients
from tests.fixtures.mirror import Pair


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    """Let the mirror look for changes more often than it does in production."""
    monkeypatch.setattr("ringlog.services.mirror.run.STEP_S", 0.05)


@pytest.fixture
def pair(tmp_path):
    with Pair(tmp_path) as sites:
        yield sites


@pytest.fixture
def mirror_command(capfd):
    """A function that runs `ringlog mirror ...` and returns its exit code, stdout and stderr."""
    return lambda *words: (main(["mirror", *map(str, words)]), *capfd.readouterr())


@pytest.fixture(params=["blocking", "asyncio"])
def clients(request):
    made = Clients(request.param)
    yield made
    made.close()
