"""The reopening of a worker's lifespan, and the exit codes of `--until-end`."""

import signal
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from ringlog.client import BatchProducer
from ringlog.client.health import Health
from ringlog.tools.cli.worker import dead_connection, watchdog
from tests.features.worker.test_worker import address, logged, shop  # noqa: F401 fixtures
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

# ruff: noqa: F811 the fixtures are imported

DATABASE = """
import contextvars, signal

connection = contextvars.ContextVar("connection")

def server():
    return (HERE / "server").read_text()

def connect():
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # fails outside the main thread
    if server() == "down":
        note("events", "refused")
        sys.exit("cannot connect")
    token = connection.set(server())
    note("events", "opened")
    yield
    note("events", "closed")
    connection.reset(token)
    if server() == "down":
        raise KeyError("cannot say goodbye")

async def connect_async():
    while server() == "silent":
        note("events", "hanging")
        await asyncio.sleep(600)
    async with asyncio.TaskGroup():
        for _ in connect():
            yield

def connect_strictly():
    if server() == "down":
        note("events", "refused")
        raise ValueError("the server's address is unknown")
    yield from connect()

def store(number: int):
    if number < 0:
        note("events", "slow")
        while (HERE / "hold").exists():
            time.sleep(0.01)
        note("events", "finished")
    elif connection.get() != server():
        raise BrokenPipeError("the connection is closed")
    note("done", number)

def call_api(number: int):
    if server() != "first":
        note("events", "failed")
        raise ConnectionRefusedError
    note("done", number)

def store_after_failures(number: int):
    note("events", "called")
    if (HERE / "events").read_text().count("called") < 6:
        raise BrokenPipeError

def misspelled(number: int):
    if number < 100:
        prise

async def store_async(number: int): store(number)
def store_all(numbers: list[int]): [store(one) for one in numbers]
"""
REOPENS = ("--retry-backoff", "0.06", "--retry-backoff-max", "0.1")


def set_server(shop, name):
    (shop.folder / "next").write_text(name)
    (shop.folder / "next").replace(shop.folder / "server")


def send(shop, *numbers):
    with BatchProducer(shop.address, value_serializer="json") as producer:
        for number in numbers:
            producer.send(shop.name, number)


def page(port, path):
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


@pytest.fixture
def database(shop):
    with (shop.folder / "shop.py").open("a") as module:
        module.write(DATABASE)
    set_server(shop, "first")
    shop.send(0)
    return shop


@pytest.mark.parametrize(
    "words",
    [
        "store --lifespan shop:connect",
        "store --lifespan shop:connect --concurrency 4 --processes 1",
        "store_all --lifespan shop:connect --batch 5",
        "store_async --lifespan shop:connect_async --concurrency 4",
    ],
)
def test_a_paused_worker_replaces_its_dead_connection(database, words):
    with database.worker(*words.split(), *REOPENS) as process:
        until(lambda: database.lines("done"))
        set_server(database, "down")
        send(database, *range(1, 20))
        until(lambda: database.lines("events").count("refused") >= 2)
        set_server(database, "second")
        until(lambda: len(set(database.lines("done"))) == 20)
        process.terminate()
        assert process.wait(WAIT_TIMEOUT_S) == 0
    events = [one for one in database.lines("events") if one != "refused"]
    assert events == ["opened", "closed"] * 2
    assert database.dead_letters() == 0


def test_an_error_of_a_new_connection_reopens_nothing(database):
    set_server(database, "second")
    with database.worker("call_api", "--lifespan", "shop:connect", *REOPENS):
        until(lambda: database.lines("events").count("failed") >= 6)
        assert database.lines("events").count("opened") == 1


def test_a_job_never_reopens_its_lifespan(database):
    options = ("--lifespan", "shop:connect", "--until-end", *REOPENS)
    with database.worker("store_after_failures", *options) as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert database.lines("events") == ["opened", *["called"] * 6, "closed"]


def test_a_worker_that_has_only_made_dead_letters_is_not_ready(database):
    options = ("--max-attempts", "1", "--metrics-listen", "127.0.0.1:0")
    with database.worker("misspelled", *options) as process:
        get = partial(page, int(logged(process, r":(\d+)/metrics")[1]))
        send(database, *range(1, 10))
        until(lambda: get("/readyz")[1].startswith("failing"))
        assert (get("/readyz")[0], get("/healthz")[0]) == (503, 200)
        send(database, 100)
        until(lambda: get("/readyz") == (200, "ok\n"))


def test_no_record_is_blamed_for_a_lifespan_that_cannot_open(database):
    options = ("--lifespan", "shop:connect_strictly", "--max-attempts", "2")
    with database.worker("store", *options, *REOPENS):
        until(lambda: database.lines("done"))
        set_server(database, "down")
        send(database, 1)
        until(lambda: database.lines("events").count("refused") >= 4)
        set_server(database, "second")
        until(lambda: "1" in database.lines("done"))
    assert database.dead_letters() == 0


def test_the_lifespan_stays_open_while_a_call_is_running(database):
    (database.folder / "hold").touch()
    options = ("--lifespan", "shop:connect", "--concurrency", "3", "--max-processing", "4")
    with database.worker("store", *options, *REOPENS) as process:
        send(database, -1)
        until(lambda: "slow" in database.lines("events"))
        set_server(database, "second")
        send(database, *range(1, 20))
        logged(process, "not reopening the lifespan, because an earlier call is still running")
        (database.folder / "hold").unlink()
        until(lambda: len(set(database.lines("done"))) == 21)
    assert database.lines("events")[:5] == ["opened", "slow", "finished", "closed", "opened"]


def test_a_signal_ends_a_worker_whose_lifespan_hangs(database):
    with database.worker("store_async", "--lifespan", "shop:connect_async", *REOPENS) as process:
        until(lambda: database.lines("done"))
        set_server(database, "silent")
        send(database, *range(1, 20))
        until(lambda: "hanging" in database.lines("events"))
        process.terminate()
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert database.dead_letters() == 0


@pytest.mark.parametrize("options", [(), ("--processes", "1")])
@pytest.mark.parametrize(("error", "code", "dead"), [("NameError", 3, 10), ("TimeoutError", 4, 0)])
def test_a_job_that_fails_exits_with_an_error(shop, options, error, code, dead):
    with (shop.folder / "shop.py").open("a") as module:
        module.write(f"def fails(number: int):\n    raise {error}\n")
    shop.send(*range(10))
    limits = ("--until-end", "--max-pause=0.2", "--retry-backoff=0.01")
    with shop.worker("fails", *limits, *options) as process:
        assert process.wait(WAIT_TIMEOUT_S) == code
    assert shop.dead_letters() == dead


@pytest.mark.parametrize(
    ("words", "number"),
    [
        ("charge", signal.SIGTERM),
        ("charge_async", signal.SIGINT),
        ("charge --processes 1", signal.SIGTERM),
        ("in_pool", signal.SIGHUP),
    ],
)
@pytest.mark.usefixtures("no_ignored_signals")
def test_a_job_that_is_stopped_exits_with_the_signals_code(shop, words, number):
    (shop.folder / "hold").touch()
    shop.send({"total": 1}, {"total": 2})
    with shop.worker(*words.split(), "--until-end", "--shutdown-timeout", "0") as process:
        until(lambda: shop.lines("started"))
        process.send_signal(number)
        assert process.wait(WAIT_TIMEOUT_S) == 128 + number


@pytest.mark.long
def test_a_job_that_is_stopped_during_its_restart_exits_with_the_signals_code(shop):
    with (shop.folder / "shop.py").open("a") as module:
        module.write("import signal\ndef stops():\n    yield\n    signal.raise_signal(15)\n")
    shop.send({"total": 3600})
    options = ("--until-end", "--max-processing=1", "--max-attempts=20", "--lifespan=shop:stops")
    with shop.worker("sleeps", *options) as process:
        assert process.wait(WAIT_TIMEOUT_S) == 128 + signal.SIGTERM


CONNECTS_AT_IMPORT = """
from ringlog.tools.cli.worker import dead_connection, restart
dead_connection.FIRST_WAIT_S = restart.START_AGAIN_S = 0.2
if server() == "down":
    note("events", "refused")
    raise ConnectionRefusedError
note("events", "imported")
connected_to = server()

def store_in_module(number: int):
    if connected_to != server():
        raise BrokenPipeError("the connection is closed")
    note("done", number)
"""


def test_a_service_without_a_lifespan_restarts_until_its_import_connects(database):
    with (database.folder / "shop.py").open("a") as module:
        module.write(CONNECTS_AT_IMPORT)
    with database.worker("store_in_module", "--concurrency", "2") as process:
        until(lambda: database.lines("done"))
        set_server(database, "down")
        send(database, 1, 2, 3)
        until(lambda: database.lines("events").count("refused") >= 2)
        set_server(database, "second")
        until(lambda: {"1", "2", "3"} <= set(database.lines("done")))
        assert process.poll() is None
    assert database.lines("events").count("imported") == 2
    assert database.dead_letters() == 0


SLOW_BESIDE_A_DEAD_HOST = """
from ringlog.tools.cli.worker import dead_connection, running
dead_connection.FIRST_WAIT_S = 0.2
running.RESTART_CLOSE_S = 0.2
note("events", "imported")

def export(number: int):
    if number:
        raise BrokenPipeError("the connection is closed")
    note("events", "began")
    while not (HERE / "finish").exists():
        time.sleep(0.02)
    time.sleep(1)
    note("events", "ended")
"""


def test_a_restart_for_a_dead_connection_lets_running_calls_end(database):
    with (database.folder / "shop.py").open("a") as module:
        module.write(SLOW_BESIDE_A_DEAD_HOST)
    send(database, 1, 2, 3)
    with database.worker("export", "--concurrency", "2") as process:
        logged(process, "running calls end first")
        (database.folder / "finish").touch()
        until(lambda: database.lines("events").count("imported") == 2)
    assert database.lines("events")[:4] == ["imported", "began", "ended", "imported"]
    assert database.lines("events").count("began") == 1


def test_a_drivers_errors_restart_no_worker_that_only_waits_for_its_broker(monkeypatch):
    def health():
        asked.append(True)
        return Health("waiting", 0, "the group coordinator is not responding", "")

    asked, restarts = [], []
    consumer = SimpleNamespace(health=health, group_settings=dict, _has_failing_calls=False)
    connection = SimpleNamespace(is_due=True, restarts=0)
    monkeypatch.setattr(watchdog, "CHECK_S", 0.01)
    watching = watchdog.Watchdog(bool, connection, may_restart_hung=True).watching
    with watching(consumer, restarts.append):
        until(lambda: restarts or len(asked) > 4)
    assert restarts == []


def test_restarts_come_at_growing_intervals(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now_s)
    monkeypatch.setattr(dead_connection, "time", clock)
    due_s = []
    for restarts in range(3):
        now_s = 0
        connection = dead_connection.DeadConnection(restarts, ())
        while not connection.is_due:
            connection.note(BrokenPipeError())
            now_s += 5
        due_s.append(now_s)
    assert due_s == [60, 120, 240]
    for quiet_s, restarts in ((600, 2), (1_000, 0)):
        now_s += quiet_s
        connection.note(BrokenPipeError())
        assert (connection.restarts, connection.is_due) == (restarts, False)
