"""Shared pytest configuration: Hypothesis profiles, the cluster marker, ZooKeeper, clients.

`gate` keeps the property tests within their budget; `thorough` is the 20,000-example run of
`tools/test --thorough`; `unshrunk` is `gate` for `tests.mutation`, which needs no smallest example.
"""

import contextlib
import gc
import os
import signal
import uuid
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings

from ringlog.tools.launch.ports import keep_to_share
from ringlog.tools.launch.signals import ASKED_TO_END, children_tied
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import Clients
from tests.fixtures.registries import Registries
from tests.fixtures.zookeeper import ZooKeeperChroot, ZooKeeperProcess

settings.register_profile(
    "gate",
    max_examples=150,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("thorough", max_examples=20_000, deadline=None)
settings.register_profile(
    "unshrunk", settings.get_profile("gate"), phases=[Phase.explicit, Phase.generate]
)
settings.load_profile("gate")

# A shell without job control starts what stands before `&` with Ctrl-C ignored, and that is
# inherited: by no process that a test starts, and interrupts.
signal.signal(signal.SIGINT, signal.default_int_handler)

# tools/test runs shares of a stage at once, and says which one this is: 1/2 or 2/2.
if _named := os.environ.get("TEST_SHARE"):
    _number, _count = map(int, _named.split("/"))
    keep_to_share(_number - 1, _count)
elif _worker := os.environ.get("PYTEST_XDIST_WORKER"):  # gw0, gw1, ...: the same within a stage
    keep_to_share(int(_worker[2:]), int(os.environ["PYTEST_XDIST_WORKER_COUNT"]))

_CLUSTER = Path(__file__).parent / "cluster"


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and tests stay to the end: the garbage collector need not go through them again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark all of tests/cluster `cluster`, so that no test there falls between the stages."""
    for item in items:
        if _CLUSTER in item.path.parents:
            item.add_marker(pytest.mark.cluster)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Brokers and ZooKeepers have sessions of their own: a run that is killed would leave them."""
    with children_tied() if item.get_closest_marker("cluster") else contextlib.nullcontext():
        return (yield)


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    """A new broker with default settings, running in this process."""
    with InProcessBroker(tmp_path) as running:
        yield running


@pytest.fixture(scope="session")
def shared_zookeeper(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZooKeeperProcess]:
    """One ZooKeeper for all tests of this process that ask for it, started with the first."""
    with ZooKeeperProcess(tmp_path_factory.mktemp("zookeeper")) as server:
        yield server


@pytest.fixture
def zookeeper(shared_zookeeper: ZooKeeperProcess) -> ZooKeeperChroot:
    """An empty chroot of its own in the shared ZooKeeper. No test may kill that server."""
    name = f"test-{uuid.uuid4().hex}"
    return ZooKeeperChroot(shared_zookeeper, shared_zookeeper.make_chroot(name))


@pytest.fixture
def own_zookeeper(tmp_path: Path) -> Iterator[ZooKeeperProcess]:
    """A ZooKeeper that this test may kill, wipe and restore."""
    with ZooKeeperProcess(tmp_path / "zookeeper") as server:
        yield server


@pytest.fixture
def registries(zookeeper: ZooKeeperChroot) -> Iterator[Registries]:
    """Opens broker registries in a chroot that already has a cluster id."""
    with Registries(zookeeper.hosts) as made:
        made.fetch()
        yield made


@pytest.fixture
def no_turn_by_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """For who counts rounds of the loop: a busy machine would add some."""
    for module in ("producer", "consumer"):
        monkeypatch.setattr(f"ringlog.client.aio.{module}.clock_s", float)


@pytest.fixture
def no_ignored_signals() -> Iterator[None]:
    """What `nohup` has tests ignore is inherited by what they start, and stays ignored there."""
    before = {number: signal.signal(number, signal.SIG_DFL) for number in ASKED_TO_END}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture(params=["blocking", "asyncio"])
def clients(request: pytest.FixtureRequest) -> Iterator[Clients]:
    """Clients of both kinds, one after the other."""
    made = Clients(request.param)
    yield made
    made.close()
