"""Batches, child processes, totals and the log of `ringlog worker`."""

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from tests.features.worker.test_worker import Shop
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

FUNCTIONS = """
import multiprocessing

def store(orders: list[Order]):
    for order in orders:
        begin(order)
    while (HERE / "hold").exists():
        time.sleep(0.01)
    for order in orders:
        note("done", order.total)

async def store_async(records: list[Record[Order]]): store([one.value for one in records])

def store_slowly(orders: list[Order]):
    time.sleep(3600 * (Order(3) in orders))
    store(orders)

def with_pool(number: int):
    with multiprocessing.get_context("fork").Pool(2) as pool:
        pool.apply_async(time.sleep, [3600])
        note("done", pool.apply(abs, [number]))

async def with_pool_async(number: int): with_pool(number)

def quote(value): raise ValueError(value)
"""


@pytest.fixture
def shop(tmp_path, broker):
    made = Shop(tmp_path, broker.address)
    with (tmp_path / "shop.py").open("a") as module:
        module.write(FUNCTIONS)
    return made


def log_of(process, code=0, timeout_s=WAIT_TIMEOUT_S):
    log = process.communicate(timeout=timeout_s)[1].decode()
    assert process.returncode == code, log
    return log


@pytest.mark.parametrize(("function", "more"), [("store", []), ("store_async", ["--processes=1"])])
def test_batches_store_the_good_values_and_end_with_totals(shop, function, more):
    shop.send(*({"total": total} for total in (0, 1, -1, 2, "invalid", 3, 4)))
    with shop.worker(function, "--batch=4", "--max-attempts=1", "--until-end", *more) as process:
        last = log_of(process).splitlines()[-1]
    assert shop.lines("done") == list("01234")
    assert "reached the end: this process acked 5 records, rejected 1 and had 1 failed" in last
    assert "dead-lettered 2 in all" in last


@pytest.mark.parametrize(
    ("function", "totals", "code"),
    [("charge", (1, -1), 0), ("charge_async", (1, -1), 0), ("charge", (-1, -1), 3)],
)
def test_the_processes_of_a_job_fail_only_if_none_has_succeeded(shop, function, totals, code):
    options = ("--processes=2", "--max-attempts=1", "--until-end")
    with Admin(shop.address) as admin:
        admin.create_topic(shop.name, 2)
        with BatchProducer(shop.address, value_serializer="json") as producer:
            for partition, total in enumerate(totals):
                producer.send(shop.name, {"total": total}, partition=partition)
        # This member stays until both processes have joined, so each gets one record.
        with Consumer(shop.name, group_id=shop.name, bootstrap_servers=shop.address) as member:
            until(lambda: len(member.assignment) == 2)
            with shop.worker(function, *options) as process:
                until(lambda: len(admin.describe_group(shop.name).members) == 3)
                member.close()
                log = log_of(process, code)
    assert len(set(shop.lines("started"))) == 2
    assert ("2 of 2 records failed" in log) == bool(code)


def test_sigterm_finishes_the_batch_and_says_that_records_are_left(shop):
    shop.send(*({"total": total} for total in range(9)))
    (shop.folder / "hold").touch()
    with shop.worker("store", "--batch=3", "--batch-wait=1m", "--until-end") as process:
        until(lambda: shop.lines("started"))
        process.terminate()
        until(lambda: b"stopping" in process.stderr.readline())
        (shop.folder / "hold").unlink()
        log = log_of(process, code=143)
    assert len(shop.lines("done")) == len(shop.lines("started"))
    assert f"stopped before the end: this process acked {len(shop.lines('done'))} records" in log


def test_only_the_record_that_hangs_a_batch_is_dead_lettered(shop):
    shop.send(*({"total": total} for total in range(8)))
    options = ("--batch=8", "--max-processing=1", "--max-attempts=2", "--until-end")
    with shop.worker("store_slowly", *options) as process:
        log_of(process, timeout_s=200)
    assert sorted(shop.lines("done")) == list("0124567")
    assert shop.dead_letters() == 1


def test_a_function_for_one_value_is_refused_with_batch(shop):
    with shop.worker("charge", "--batch=5") as process:
        assert "must take a list" in log_of(process, code=2)


@pytest.mark.parametrize("function", ["with_pool", "with_pool_async"])
def test_a_job_can_terminate_its_own_processes(shop, function):
    shop.send(*range(8))
    with shop.worker(function, "--until-end") as process:
        assert "reached the end" in log_of(process)
    assert shop.lines("done") == list("01234567")


def test_a_record_cannot_forge_lines_or_escapes(shop):
    with (shop.folder / "shop.py").open("a") as module:  # each entry is then written twice
        module.write("import logging\n")
        module.write("logging.getLogger('ringlog').addHandler(logging.StreamHandler())\n")
    shop.send("\x1b[31mred\nFORGED\rFORGED\u2028FORGED")
    with shop.worker("quote", "--max-attempts=1", "--until-end", "--no-pause-on-outage") as process:
        log = log_of(process)
    assert "\\x1b[31mred" in log
    assert "\x1b" not in log
    assert not [line for line in log.splitlines() if line.startswith("FORGED")]


AUDIT = """
import logging
logging.getLogger({logger!r}).addHandler(logging.FileHandler(HERE / "audit", encoding="utf-8"))
def audit(text: object): logging.getLogger("audit").warning(text)
"""


@pytest.mark.parametrize("logger", ["audit", ""])
def test_the_applications_entries_are_unchanged_in_its_own_handlers(shop, logger):
    with (shop.folder / "shop.py").open("a") as module:
        module.write(AUDIT.format(logger=logger))
    shop.send("it\x92s\nlate")
    with shop.worker("audit", "--until-end") as process:
        assert "\x92" not in log_of(process)
    assert "it\x92s\nlate\n" in (shop.folder / "audit").read_text(encoding="utf-8")
