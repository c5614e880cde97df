"""`ringlog worker` makes no records for a quick function that takes values, and loses nothing."""

import json
from contextlib import contextmanager

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.metrics.scraping import get
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import environment, running
from tests.fixtures.software import COMPILER, require
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

RECORDS = 8_000
MODULE = """
import atexit, dataclasses, json, os, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from ringlog.client import Record
from ringlog.client.consumer.handlers import batch_scheduler, call_series
from ringlog.client.group import batches
from ringlog.client.runtime.current_records import current_records
from ringlog.idempotency import MemoryStore, idempotent

# Every function counts as quick, however busy the machine is.
call_series.QUICK_NS = call_series.QUICK_ALONE_NS = batch_scheduler.QUICK_NS = 10**12
call_series.SERIES_MS = call_series.SERIES_WITH_SLICES_MS = 200
batches.QUICK_RECORDS_PER_MS = 0

HERE = Path(__file__).parent
seen, without_records = [], []
atexit.register(lambda: print(json.dumps([seen, without_records]), flush=True))

@dataclasses.dataclass
class Order:
    n: int

def count(order: Order):
    if callable(current_records.get()):
        without_records.append(order.n)
    seen.append(order.n)

def count_all(orders: list[Order]):
    for order in orders:
        count(order)

def count_record(record: Record[Order]):
    assert record.offset == record.value.n
    count(record.value)

def hold(order: Order):
    count(order)
    if len(without_records) == 20 and not (HERE / "held").exists():
        (HERE / "new").write_text(str(order.n))
        (HERE / "new").rename(HERE / "held")
        while not (HERE / "go").exists():
            time.sleep(0.01)

def hang_in_pool(order: Order):
    count(order)
    if without_records:
        (HERE / "held").touch()
        ThreadPoolExecutor().submit(time.sleep, 3600).result()

def decorate_late(order: Order):
    if callable(current_records.get()):
        once = idempotent(MemoryStore(), name="once")(count)
        once(order)
        once(order)
    else:
        count(order)
"""


class Shop:
    def __init__(self, folder, address):
        self.folder, self.address = folder, address
        (folder / "shop.py").write_text(MODULE)
        make_topic(address, "t")
        with BatchProducer(address, value_serializer="json", linger_ms=1_000) as producer:
            for n in range(RECORDS):
                producer.send("t", {"n": n}, key=str(n % 7))

    @contextmanager
    def worker(self, function, *options):
        names = ("--topic", "t", "--group", "g", "-b", self.address)
        shell = environment(PYTHONPATH=str(self.folder))
        with running("worker", f"shop:{function}", *names, *options, shell=shell) as process:
            yield process

    def work_off(self, function, *options):
        with self.worker(function, "--until-end", *options) as process:
            return outcome_of(process)

    def held(self):
        until((self.folder / "held").exists)
        return int((self.folder / "held").read_text())


def outcome_of(process):
    """Return the numbers that the function has had, and those that came without records."""
    output, errors = process.communicate(timeout=WAIT_TIMEOUT_S)
    assert process.returncode == 0, errors
    return json.loads(output.splitlines()[-1])


@pytest.fixture
def shop(tmp_path, broker):
    require(*COMPILER)
    return Shop(tmp_path, broker.address)


@pytest.mark.parametrize("words", ["count", "count_all --batch 100", "decorate_late"])
def test_each_value_comes_once_and_some_without_records(shop, words):
    seen, without_records = shop.work_off(*words.split())
    assert seen == list(range(RECORDS))
    assert without_records


@pytest.mark.parametrize("words", ["count_record", "count --log-format json", "count --output out"])
def test_records_are_made_for_whatever_needs_them(shop, words):
    make_topic(shop.address, "out")
    assert shop.work_off(*words.split()) == [list(range(RECORDS)), []]


def test_the_metrics_count_every_call(shop):
    address = f"{HOST}:{free_port()}"
    with shop.worker("count", "--metrics-listen", address), Admin(shop.address) as admin:
        until(admin.list_groups)
        until(lambda: f"queue_seconds_count {RECORDS}.0" in get(address, "/metrics")[1])
        until(lambda: f"call_seconds_count {RECORDS}.0" in get(address, "/metrics")[1])


def test_an_inspection_shows_the_running_call_and_a_stop_waits_for_it(shop):
    with shop.worker("hold") as process, Admin(shop.address) as admin:
        held = shop.held()
        (record,) = until(lambda: admin.inspect_group("g").records)
        assert record.offset == held
        process.terminate()
        next(line for line in process.stderr if b"stopping" in line)
        (shop.folder / "go").touch()
        first, _ = outcome_of(process)
    second, _ = shop.work_off("count")
    assert first + second == list(range(RECORDS))


def test_a_restart_blames_the_record_of_the_hung_call(shop):
    options = ("--max-processing=2", "--max-attempts=1")
    with shop.worker("hold", *options), Admin(shop.address) as admin:
        held = shop.held()
        until(lambda: admin.describe_group("g").partitions[0].committed == RECORDS)
        assert [letter.offset for letter in admin.list_dead_letters("t", "g")] == [held]


def test_a_stop_does_not_wait_for_the_threads_of_an_unfinished_call(shop):
    with shop.worker("hang_in_pool", "--shutdown-timeout=0.1") as process:
        until((shop.folder / "held").exists)
        process.terminate()
        seen, _ = outcome_of(process)
    rest, _ = shop.work_off("count")
    assert seen[:-1] + rest == list(range(RECORDS))
