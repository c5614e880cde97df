"""`ringlog worker`, as a process."""

import os
import re
import signal
import sys
from contextlib import contextmanager
from http.client import HTTPConnection

import pytest

from ringlog.client import Admin, BatchProducer, Record
from ringlog.client.errors import InvalidArgument
from ringlog.envelope import Envelope
from ringlog.tools.cli.worker.function import load
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.mirror import Pair
from tests.fixtures.processes import environment, running
from tests.fixtures.waiting import WAIT_TIMEOUT_S, runs, until

MODULE = """
from __future__ import annotations
import asyncio, atexit, functools, os, re, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from ringlog.client import Record
from ringlog.envelope import Envelope

HERE = Path(__file__).parent

@dataclass
class Order:
    total: int

def note(name, text=""):
    with (HERE / name).open("a") as file:
        file.write(f"{text}\\n")

def begin(order):
    note("totals", order.total)
    note("started", os.getpid())
    if (HERE / "down").exists():
        raise ConnectionError("the database is down")
    if order.total < 0:
        raise ValueError("the total is negative")

def charge(order: Order) -> OnlyForTypeCheckers:
    begin(order)
    while (HERE / "hold").exists():
        time.sleep(0.01)
    note("done", order.total)

async def charge_async(order: Order):
    begin(order)
    while (HERE / "hold").exists():
        await asyncio.sleep(0.01)
    note("done", order.total)

def lifespan():
    note("done", "opened")
    yield
    note("done", "closed")

async def lifespan_async():
    note("done", "opened")
    yield
    note("done", "closed")

def text(value: str): note("done", value)
async def blocks_loop(order: Order): charge(order)
def holds_gil(order): re.match("(a+)+$", "a" * 99 + "b")
def in_pool(order: Order):
    atexit.register(note, "done", "flushed")
    ThreadPoolExecutor().submit(charge, order).result()
async def in_thread(order: Order): await asyncio.to_thread(in_pool, order)
def dies(order: Order):
    begin(order)
    os._exit(1)
def sleeps(order: Order):
    begin(order)
    time.sleep(order.total)
async def sleeps_async(order: Order): await asyncio.to_thread(sleeps, order)
def converts(order: Order):
    begin(order)
    if order.total:
        note("detached", subprocess.Popen(["sleep", "300"], start_new_session=True).pid)
        subprocess.run("sleep 300 & echo $$ $! > programs; wait", shell=True, cwd=HERE)
    note("done", order.total)
def leave(order): sys.exit(0)
async def leave_async(order): sys.exit(0)
def untyped(value): return value
def raw(record: Record): return record.value
def typed(record: Record[Order]): return record.offset
async def enveloped(envelope: Envelope): note("done", envelope.payload)
def two(first, second): ...
def unknown(order: Missing): ...
def generator(order): yield
class Service:
    async def __call__(self, order: Order, retries=1): ...
service = Service()
bound = functools.partial(charge_async)
"""
BOTH = pytest.mark.parametrize("function", ["charge", "charge_async"])


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with InProcessBroker(tmp_path_factory.mktemp("broker")) as broker:
        yield broker.address


class Shop:
    """A module of functions, with a topic and a group of its own."""

    def __init__(self, folder, address):
        self.folder, self.address, self.name = folder, address, folder.name
        (folder / "shop.py").write_text(MODULE)

    def send(self, *values):
        make_topic(self.address, self.name)
        with BatchProducer(self.address, value_serializer="json") as producer:
            for value in values:
                producer.send(self.name, value)

    @contextmanager
    def worker(self, function, *options):
        names = ("--topic", self.name, "--group", self.name, "-b", self.address)
        shell = environment(PYTHONPATH=str(self.folder))
        with running("worker", f"shop:{function}", *names, *options, shell=shell) as process:
            yield process

    def lines(self, name):
        path = self.folder / name
        return path.read_text().split() if path.exists() else []

    def dead_letters(self):
        with Admin(self.address) as admin:
            return sum(one.parked for one in admin.describe_group(self.name).partitions)


@pytest.fixture
def shop(tmp_path, address):
    return Shop(tmp_path, address)


def logged(process, pattern):
    for line in process.stderr:
        if found := re.search(pattern, line.decode()):
            return found
    raise AssertionError(f"the worker ended without logging {pattern!r}")


@pytest.fixture
def importable(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(MODULE)
    (tmp_path / "broken.py").write_text("import not_installed")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    sys.modules.pop("shop", None)


@pytest.mark.usefixtures("importable")
def test_annotation_chooses_the_argument():
    record = Record(value=b"x", offset=5)
    for name, result in {"untyped": b"x", "raw": b"x", "typed": 5}.items():
        assert load(f"shop:{name}").handler(None)(record) == result
    assert load("shop:raw").value_type is None
    for name in ("charge", "typed", "charge_async", "service", "bound"):
        function = load(f"shop:{name}")
        assert function.value_type is sys.modules["shop"].Order
        assert function.is_async == (name not in {"charge", "typed"})


@pytest.mark.usefixtures("importable")
@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("shop", "MODULE:FUNCTION"),
        ("nowhere.shop:charge", "no module 'nowhere.shop'"),
        ("broken:charge", "importing broken raised .*not_installed"),
        ("shop:nothing", "has no 'nothing'"),
        ("shop:Order", "not a function"),
        ("shop:two", "one argument"),
        ("shop:unknown", "annotation of shop:unknown.*'Missing'"),
        ("shop:generator", "generator"),
    ],
)
def test_unusable_function_is_refused(target, message):
    with pytest.raises(InvalidArgument, match=message):
        load(target)


@BOTH
def test_waits_for_the_topic_and_dead_letters_invalid_values(shop, function):
    with shop.worker(function, "--metrics-listen", "127.0.0.1:0") as process:
        port = int(logged(process, r":(\d+)/metrics")[1])
        logged(process, "waiting: .* does not exist")
        shop.send({"total": 1}, {"total": "many"}, {"total": 2})
        until(lambda: shop.lines("done") == ["1", "2"] and shop.dead_letters() == 1)

        def scrape():
            connection = HTTPConnection("127.0.0.1", port)
            connection.request("GET", "/metrics")
            with connection.getresponse() as response:
                return response.read().decode()

        until(lambda: "ringlog_worker_records_acked_total 2.0" in scrape(), scrape)
        assert "ringlog_worker_records_skipped_total 0.0" in scrape()
        assert re.search(r"ringlog_worker_call_seconds_count [23]\.0", scrape())
        (shop.folder / "hold").touch()
        with BatchProducer(shop.address) as producer:
            producer.send(shop.name, b'{"total": 3}')
        until(lambda: len(shop.lines("started")) == 3)
        process.terminate()
        logged(process, "stopping")
        (shop.folder / "hold").unlink()
        assert process.wait(WAIT_TIMEOUT_S) == 0
    with shop.worker(function, "--until-end") as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert shop.lines("done") == ["1", "2", "3"]


@BOTH
def test_call_that_outlasts_the_shutdown_timeout_is_redelivered(shop, function):
    shop.send({"total": 1})
    (shop.folder / "hold").touch()
    with shop.worker(function, "--shutdown-timeout", "200ms") as process:
        until(lambda: shop.lines("started"))
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_TIMEOUT_S) == 0
    (shop.folder / "hold").unlink()
    with shop.worker(function, "--until-end", "--processes", "2") as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert shop.lines("done") == ["1"]


def test_outage_uses_up_no_attempts(shop):
    shop.send(*({"total": total} for total in range(5)))
    (shop.folder / "down").touch()
    with shop.worker("charge", "--until-end", "--max-attempts", "3") as process:
        logged(process, "slowed down after .* the database is down")
        until(lambda: len(shop.lines("started")) > 5)
        (shop.folder / "down").unlink()
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert (sorted(shop.lines("done")), shop.dead_letters()) == (list("01234"), 0)


@BOTH
def test_outage_on_a_quiet_topic_dead_letters_nothing(shop, function):
    shop.send({"total": 1})
    (shop.folder / "down").touch()
    with shop.worker(function, "--until-end") as process:
        logged(process, "the database is down")
        until(lambda: len(shop.lines("started")) > 4)
        (shop.folder / "down").unlink()
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert (shop.lines("done"), shop.dead_letters()) == (["1"], 0)


def test_long_calls_can_be_allowed(shop):
    shop.send({"total": 1})
    options = ("--max-processing", "2h", "--processes", "1", "--until-end")
    with shop.worker("charge", *options) as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0
    with Admin(shop.address) as admin:
        assert admin.describe_group(shop.name).settings["max_processing_ms"] == 7_200_000


@pytest.mark.parametrize(
    "function",
    [
        "charge",
        "charge_async",
    ],
)
def test_lone_failing_record_is_dead_lettered_with_its_traceback(shop, function):
    shop.send({"total": -1})
    with shop.worker(function, "--until-end") as process:
        assert process.wait(WAIT_TIMEOUT_S) == 3  # nothing has succeeded
        assert b"slowed down" not in process.stderr.read()
    with Admin(shop.address) as admin:
        (letter,) = admin.list_dead_letters(shop.name, shop.name)
    assert (letter.attempts, letter.reason) == (4, "ValueError: the total is negative")
    assert f", in {function}\n" in letter.traceback


@BOTH
def test_calls_run_concurrently_but_not_for_the_same_key(shop, function):
    make_topic(shop.address, shop.name)
    with BatchProducer(shop.address, value_serializer="json") as producer:
        for total, key in enumerate("aabcd"):
            producer.send(shop.name, {"total": total}, key)
    (shop.folder / "hold").touch()
    with shop.worker(function, "--concurrency", "3", "--until-end") as process:
        until(lambda: len(shop.lines("started")) == 3)
        assert sorted(shop.lines("totals")) == ["0", "2", "3"]
        (shop.folder / "hold").unlink()
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert sorted(shop.lines("done")) == list("01234")


@pytest.mark.parametrize("mode", ["ordered", "exclusive", "shared"])
def test_mode_is_that_of_the_new_group(shop, mode):
    shop.send({"total": 1})
    with shop.worker("charge", "--mode", mode, "--until-end") as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0
    with Admin(shop.address) as admin:
        assert admin.describe_group(shop.name).settings["group_mode"] == mode
    assert shop.lines("done") == ["1"]


def test_processes_share_one_partition_in_shared_mode(shop):
    shop.send({"total": 0})
    (shop.folder / "hold").touch()
    with (
        shop.worker("charge", "--mode", "shared", "--processes", "2") as process,
        BatchProducer(shop.address) as producer,
    ):
        logged(process, "reading")
        logged(process, "reading")
        until(
            lambda: (
                producer.send(shop.name, b'{"total": 1}').result()
                and len(set(shop.lines("started"))) == 2
            )
        )
        (shop.folder / "hold").unlink()
        process.terminate()
        assert process.wait(WAIT_TIMEOUT_S) == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ["charge"],
        pytest.param(["charge_async"], marks=pytest.mark.long),
        pytest.param(["charge", "--processes", "1"], marks=pytest.mark.long),
    ],
    ids=" ".join,
)
def test_second_signal_exits_at_once_and_loses_nothing(shop, arguments):
    shop.send({"total": 1})
    (shop.folder / "hold").touch()
    with shop.worker(*arguments, "--shutdown-timeout", "1h") as process:
        (child,) = until(lambda: shop.lines("started"))
        process.terminate()
        logged(process, "stopping")
        # Signals that closely follow the first count as the same one.
        until(lambda: process.terminate() or process.poll() is not None)
        assert process.returncode != 0
        until(lambda: not runs(child))
    (shop.folder / "hold").unlink()
    with shop.worker("charge", "--until-end") as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert shop.lines("done") == ["1"]


def test_crashed_child_is_restarted_and_stopped_with_its_parent(shop):
    shop.send({"total": 1})
    (shop.folder / "hold").touch()
    with shop.worker("charge", "--processes", "1") as process:
        os.kill(int(until(lambda: shop.lines("started"))[0]), signal.SIGKILL)
        logged(process, "killed by signal 9; restarting")
        until(lambda: len(shop.lines("started")) == 2, timeout_s=90)
        process.terminate()
        logged(process, "stopping")
        (shop.folder / "hold").unlink()
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert shop.lines("done") == ["1"]
    assert not runs(shop.lines("started")[1])


@pytest.mark.parametrize("mode", [pytest.param("ordered", marks=pytest.mark.long), "shared"])
def test_job_that_kills_its_process_gets_max_attempts_calls(shop, mode):
    shop.send({"total": 1})
    with shop.worker("dies", "--processes", "1", "--max-attempts", "2", "--mode", mode) as process:
        until(lambda: shop.lines("started") and shop.dead_letters(), timeout_s=90)
        process.terminate()
        process.wait(WAIT_TIMEOUT_S)
    assert len(shop.lines("started")) == 2


def test_long_job_that_outlasts_two_workers_does_not_hold_up_others(shop):
    shop.send({"total": 3600})
    options = ("sleeps", "--mode", "shared", "--concurrency", "4")
    for starts in (1, 2):
        with shop.worker(*options) as process:
            until(lambda starts=starts: len(shop.lines("started")) == starts)
            process.kill()
    with shop.worker(*options) as process:
        until(lambda: len(shop.lines("started")) == 3)
        with BatchProducer(shop.address, value_serializer="json") as producer:
            for _ in range(20):
                producer.send(shop.name, {"total": 0})
        until(lambda: shop.lines("totals").count("0") == 20)
        with Admin(shop.address) as admin:
            until(lambda: admin.describe_group(shop.name).partitions[0].suspects == 1)
        process.kill()


def test_record_that_is_no_envelope_is_dead_lettered(shop):
    shop.send("plain")
    with BatchProducer(shop.address) as producer:
        producer.send(shop.name, **Envelope(source="a", type="b", payload=7).to_message())
    with shop.worker("enveloped", "--until-end") as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert (shop.lines("done"), shop.dead_letters()) == (["7"], 1)


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["leave"], 1, "sys.exit"),
        (["leave_async"], 1, "sys.exit"),
        (["nothing", "--processes", "1"], 2, "has no 'nothing'"),
    ],
)
def test_failure_has_an_exit_code(shop, arguments, code, message):
    shop.send(1)
    with shop.worker(*arguments) as process:
        logged(process, message)
        assert process.wait(WAIT_TIMEOUT_S) == code


def test_only_a_batch_job_gives_up_on_a_stopped_broker(tmp_path):
    with InProcessBroker(tmp_path / "data") as broker:
        shop = Shop(tmp_path, broker.address)
    with shop.worker("charge_async") as waiting, shop.worker("charge", "--until-end") as batch:
        logged(waiting, "waiting: ")
        waiting.terminate()
        assert (waiting.wait(WAIT_TIMEOUT_S), batch.wait(WAIT_TIMEOUT_S)) == (0, 4)


@pytest.mark.parametrize("suffix", ["", "_async"])
def test_lifespan_surrounds_the_jobs(shop, suffix):
    shop.send({"total": 1})
    with shop.worker(f"charge{suffix}", "--lifespan", f"shop:lifespan{suffix}") as process:
        until(lambda: "1" in shop.lines("done"))
        process.terminate()
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert shop.lines("done") == ["opened", "1", "closed"]


@pytest.mark.parametrize(
    ("options", "value", "warnings"),
    [([], '"a"', 1), (["--value-format=text"], '"a"', 0), (["--value-format=json"], "a", 0)],
)
def test_value_format(shop, options, value, warnings):
    shop.send("a", "a")
    with shop.worker("text", "--until-end", *options) as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0
        assert process.stderr.read().count(b"--value-format json") == warnings
    assert shop.lines("done") == [value] * 2


def test_new_settings_apply_beside_old_workers_and_outlast_their_restarts(shop):
    shop.send({"total": 1})
    options = ("--max-attempts=2", "--processes=1", "--pause-on=OSError")
    with shop.worker("charge", *options) as old:
        child = int(logged(old, r"\[(\d+)\] .*max_attempts=2")[1])
        changed = ("--max-attempts=9", "--max-processing=7", "--retry-backoff=1m")
        with shop.worker("charge", *changed, "--until-end") as new:
            assert new.wait(WAIT_TIMEOUT_S) == 0
        os.kill(child, signal.SIGTERM)
        assert logged(old, "max_attempts=.*")[0] == "max_attempts=9 and max_processing_ms=7000"
        with shop.worker("charge", "--mode=shared") as refused:
            alter = f"ringlog group alter -b {shop.address} {shop.name}"
            logged(refused, f"{alter} --config group_mode=shared")
            assert refused.wait(WAIT_TIMEOUT_S) == 3


@pytest.mark.parametrize(
    ("function", "started"),
    [
        ("charge", 6),
        pytest.param("charge_async", 6, marks=pytest.mark.long),
        ("blocks_loop", 1),
    ],
)
def test_worker_that_can_start_no_job_fails_its_health_check_and_exits(shop, function, started):
    shop.send(*[{"total": 1}] * 9)
    (shop.folder / "hold").touch()
    options = ("--concurrency=2", "--max-processing=1", "--metrics-listen=127.0.0.1:0")
    with shop.worker(function, *options) as process:
        port = int(logged(process, r":(\d+)/metrics")[1])

        def status():
            connection = HTTPConnection("127.0.0.1", port)
            connection.request("GET", "/healthz")
            with connection.getresponse() as response:
                return response.status

        until(lambda: status() == 503)
        logged(process, "exiting, because")
        assert process.wait(WAIT_TIMEOUT_S) == 1
    assert len(shop.lines("started")) == started


@pytest.mark.parametrize(
    ("function", "more"),
    [("sleeps", []), pytest.param("sleeps_async", ["--processes=1"], marks=pytest.mark.long)],
)
def test_one_call_at_a_time_restarts_instead_of_overlapping(shop, function, more):
    shop.send({"total": 3600}, {"total": 0})
    options = ("--max-processing=3", "--max-attempts=3", "--lifespan=shop:lifespan")
    with shop.worker(function, *options, "--retry-backoff=1h", *more) as process:
        until(lambda: "0" in shop.lines("totals"))
        assert shop.lines("done") == ["opened", "closed", "opened"]
        assert shop.lines("totals") == ["3600", "0"]
        process.terminate()
        assert process.wait(WAIT_TIMEOUT_S) == 0


def test_slow_call_may_finish_if_no_time_limit_was_chosen(shop):
    with (shop.folder / "shop.py").open("a") as module:  # makes the group's limit the default one
        module.write("from ringlog.tools.cli.worker import running\n")
        module.write("running.MAX_PROCESSING_MS = 1000\n")
    shop.send({"total": 9}, {"total": 0})
    settings = {"group_id": shop.name, "max_processing_ms": 1000, "max_attempts": 60}
    consumer_of(shop.address, shop.name, **settings).close()
    with shop.worker("sleeps", "--until-end", "--lifespan=shop:lifespan") as process:
        logged(process, "max_processing_ms=1000")
        until(lambda: "closed" in shop.lines("done"))
        assert shop.lines("totals") == ["9", "0"]


def test_restart_ends_the_programs_of_the_hung_call(shop):
    shop.send({"total": 1}, {"total": 0})
    with shop.worker("converts", "--max-processing=2", "--max-attempts=1"):
        try:
            assert until(lambda: shop.lines("done")) == ["0"]
            until(lambda: list(map(runs, shop.lines("programs"))) == [False, False])
            assert runs(*shop.lines("detached"))
        finally:
            for process in filter(runs, shop.lines("programs") + shop.lines("detached")):
                os.kill(int(process), signal.SIGKILL)


def test_call_that_holds_the_gil_ends_the_process(shop):
    shop.send(1)
    with shop.worker("holds_gil", "--max-processing=1") as process:
        assert process.wait(WAIT_TIMEOUT_S) == 1
        assert b"in holds_gil" in process.stderr.read()


@pytest.mark.parametrize("function", ["in_pool", "in_thread"])
def test_call_that_hangs_in_an_executor_does_not_prevent_the_exit(shop, function):
    shop.send({"total": 1})
    (shop.folder / "hold").touch()
    with shop.worker(function, "--shutdown-timeout=0.5", "--lifespan=shop:lifespan") as process:
        until(lambda: shop.lines("started"))
        process.terminate()
        assert process.wait(WAIT_TIMEOUT_S) == 0
    assert shop.lines("done") == ["opened", "closed", "flushed"]


def test_follows_a_switch_to_the_standby(tmp_path):
    with Pair(tmp_path) as pair:
        shop = Shop(tmp_path, pair.first.address)
        shop.send({"total": 1})
        with pair.mirror(), shop.worker("charge", "--standby-servers", pair.second.address):
            until(lambda: shop.lines("done"))
            pair.wait_for_copy(shop.name)
            pair.promote(pair.second)
            with BatchProducer(pair.second.address) as producer:
                producer.send(shop.name, b'{"total": 2}')
            until(lambda: "2" in shop.lines("done"))
