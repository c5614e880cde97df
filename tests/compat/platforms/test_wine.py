"""What only a real Windows Python can show. The tests in `test_windows.py` run in Wine too."""

import os
import time

import pytest

from ringlog.testing import LocalBroker
from tests.compat.platforms.conftest import RINGLOG
from tests.compat.platforms.wine import windows_path
from tests.fixtures.paths import ROOT
from tests.repo.test_packaging import copy_tree

pytestmark = pytest.mark.peers


@pytest.fixture
def broker(wine):
    with LocalBroker() as running:
        running.create_topic("t")
        wine.use(running)
        yield running


def run_client_tests(wine, *options):
    wine.folder = ROOT
    module = "tests.compat.platforms.client_tests"
    code = f"import sys; from {module} import main; sys.exit(main(sys.argv[1:]))"
    assert " passed" in wine.run(code, "-q", "-p", "no:cacheprovider", *options)


@pytest.mark.timeout(3600)
def test_the_client_tests_pass(wine):
    # pyarrow takes its time zones from Windows' icu.dll, which Wine lacks.
    run_client_tests(wine, "-k", "not Berlin")


def test_the_modules_compile_and_work(windows_python, wine, broker, tmp_path):
    sources = copy_tree(tmp_path / "sources")
    windows_python.compile_modules(sources)
    wine.variables["PYTHONPATH"] = windows_path(sources)
    program = """
from ringlog import BatchProducer, Consumer, speedups

values = [{"number": number, "text": "é" * (number % 50)} for number in range(5000)]
with BatchProducer(value_serializer="json", compression="lz4", raise_on_failure=True) as producer:
    producer.send_many("t", values[:2500])
    for value in values[2500:]:
        producer.send("t", value, key=str(value["number"]))
handled = []
with Consumer("t", group_id="g", value_deserializer="json") as consumer:
    consumer.run(lambda record: handled.append(record.value), until_end=True)
assert handled == values
print(speedups.describe())
"""
    assert wine.run(program).startswith("compiled")


def test_pytest_runs_and_only_the_fixtures_fail(wine):
    tests = """
import ringlog.testing.servers
def test_plain(): pass
def test_with_a_broker(ringlog_broker): pass
"""
    (wine.folder / "test_app.py").write_text(tests)
    wine.variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # a build leaves its entry point in ROOT
    output = wine.run("import pytest; pytest.main(['-p', 'ringlog.testing.plugin'])")
    assert "1 passed, 1 error" in output
    assert "WSL" in output


def test_a_job_notices_a_rewrite_that_keeps_size_and_time(wine, broker):
    (folder := wine.folder / "daily files").mkdir()
    (delivery := folder / "a.csv").write_bytes(b"n,m\r\n1,1\r\na,bad,row\r\n")
    job = ("produce", "t", folder.name, "--format", "csv", "--job", "j", "--bad-rows", "bad.jsonl")
    for _ in range(2):
        wine.ringlog(*job, "--files-are", "deliveries", "--quiet")
    assert len(broker.records("t")) == 1
    assert len((wine.folder / "bad.jsonl").read_text().splitlines()) == 1
    stamp = """
from ringlog.storage.fs.cross_platform import status_with_change_time
status = status_with_change_time("daily files/a.csv")
print(status.st_size, status.st_mtime_ns, status.st_ino, status.st_ctime_ns)
"""
    before, status = wine.run(stamp).split(), delivery.stat()
    delivery.write_bytes(b"n,m\r\n2,2\r\na,bad,row\r\n")
    os.utime(delivery, ns=(status.st_atime_ns, status.st_mtime_ns))
    after = wine.run(stamp).split()
    assert before[:3] == after[:3]
    assert int(before[3]) < int(after[3])


def test_a_job_holds_back_a_row_that_may_be_cut_off(wine, broker):
    (wine.folder / "a.txt").write_text("one\ntw")
    os.utime(wine.folder / "a.txt", (time.time() + 600,) * 2)  # new, however slow the start
    words = ("produce", "t", "a.txt", "--job", "j", "--files-are", "deliveries")
    with wine.starting(RINGLOG, *words) as job:
        assert b"that row was not sent" in job.communicate()[1]


def test_a_file_can_be_rotated_while_a_job_reads_it(wine):
    (wine.folder / "app.log").write_text("line\n")
    program = """
import os
from ringlog.storage.fs.cross_platform import open_shared
with open_shared("app.log") as file:
    os.rename("app.log", "app.log.1")
    print(file.read())
"""
    assert wine.run(program).strip() == r"b'line\n'"


def test_exports(wine, broker):
    broker.produce("t", {"n": 1}, {"n": 2})
    wine.ringlog("export", "t", "rows.parquet")
    wine.ringlog("export", "t", "my table", "--format", "delta")
    read = "import deltalake; print(deltalake.DeltaTable('my table').to_pyarrow_table().num_rows)"
    assert wine.run(read).strip() == "2"
    while_open = """
import sys
from ringlog.tools.cli import main
with open("rows.parquet"):
    sys.exit(main(["export", "t", "rows.parquet", "--overwrite"]))
"""
    assert "no program has it open" in wine.run(while_open, status=1)


def test_local_times_in_1970(wine, broker):
    broker.produce("t", b"one")
    assert wine.ringlog("consume", "t", "--since", "1970-01-01", "--until-end") == "one\n"
    program = """
from datetime import datetime
from ringlog import Consumer
with Consumer() as consumer:
    print(len(list(consumer.replay("t", datetime(1970, 1, 1), datetime(4000, 1, 1)))))
"""
    assert wine.run(program).strip() == "1"


def test_keys_made_on_windows_work_on_linux(wine):
    wine.ringlog("keys", "init", "keys")
    for key in (wine.folder / "keys").iterdir():
        key.chmod(0o600)
    broker_key, admin_key = wine.folder / "keys/broker.key", wine.folder / "keys/admin.key"
    with LocalBroker(broker_key=broker_key, credentials=admin_key) as broker:
        wine.use(broker)
        wine.ringlog("topic", "create", "t")


def test_a_hung_worker_exits_with_an_error(wine, broker):
    (wine.folder / "app.py").write_text("import time\ndef hang(value: int): time.sleep(600)\n")
    broker.produce("t", 1)
    words = ("worker", "app:hang", "--topic", "t", "--group", "g", "--max-processing", "1s")
    assert "the worker must restart" in wine.ringlog(*words, status=1)


def test_gevent_and_celery_send(wine, broker):
    program = """
from gevent import monkey; monkey.patch_all()
from ringlog import BatchProducer
with BatchProducer() as producer:
    producer.send("t", b"green").result()
"""
    wine.run(program)
    assert [record.value for record in broker.records("t")] == [b"green"]
    program = """
import sys, kombu, ringlog.celery
with kombu.Connection(sys.argv[1]) as connection, connection.SimpleQueue("tasks") as queue:
    queue.put({"n": 1})
    print(queue.get(timeout=120).payload)
"""
    assert wine.run(program, f"ringlog://{broker.address}").strip() == "{'n': 1}"
