"""The guide's programs work as printed, and the benchmark has all its cases."""

import re
import shlex

import pytest

from ringlog.tools.bench.jobs import outbox as benchmark
from tests.features.outbox.shop import Process
from tests.fixtures.paths import ROOT

pytestmark = pytest.mark.cluster

GUIDE = (ROOT / "docs/guides/outbox.md").read_text()
SETTINGS = """
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "ringlog.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": __file__ + ".db"}}
"""
SIGN_UP = (
    "import views; from django.test import RequestFactory;"
    "views.sign_up(RequestFactory().post('/', {'name': 'anna'}))"
)


@pytest.fixture
def python(tmp_path, local):
    """Runs Python beside the guide's files."""
    for text, name in re.findall(r"```python\n(# (\w+\.py).*?)```", GUIDE, re.DOTALL):
        (tmp_path / name).write_text(text)
    (tmp_path / "settings.py").write_text(SETTINGS)
    variables = {
        "PYTHONPATH": str(tmp_path),
        "DJANGO_SETTINGS_MODULE": "settings",
        "DATABASE_URL": f"sqlite:///{tmp_path}/shop.db",
        "ASYNC_DATABASE_URL": f"sqlite+aiosqlite:///{tmp_path}/shop.db",
        "RINGLOG_BOOTSTRAP_SERVERS": local.address,
    }

    def run(*arguments):
        with Process(tmp_path / "log", arguments, **variables) as process:
            assert process.exit_code() == 0, process.log

    return run


def printed(pattern):
    return shlex.split(re.search(pattern, GUIDE)[1])


def test_django(python, local):
    local.create_topic("users")
    python("-m", "django", "migrate")
    python("-m", "django", "shell", "-c", SIGN_UP)
    python("-m", "django", *printed(r"\$ python manage.py (.*)"))
    assert [(one.key, one.value) for one in local.records("users")] == [(b"1", b'{"name":"anna"}')]


@pytest.mark.parametrize("handler", ["billing", "async_billing"])
def test_sqlalchemy(python, local, handler):
    local.create_topic("invoices")
    relay = ["-m", *printed(r"\$ (ringlog outbox .*)")]
    create = "shop.Base.metadata.create_all(shop.engine)"
    python("-c", f"import {handler}, shop; {create}; shop.place(1, 7)")
    python(*relay)
    python("-m", *printed(rf"# {handler}.py; (.*)"), "--until-end")
    python(*relay)
    assert [record.value for record in local.records("invoices")] == [b'{"total":12}']


def test_benchmark(postgres, tmp_path):
    url = postgres.new_database().replace("postgresql:", "postgresql+psycopg:")
    rows = benchmark.measure(tmp_path, url, records=100, seconds=0.3).rows
    assert list(rows) == ["100 rows", "10 beside a long transaction"]
    assert all(len(row) == 5 and min(row.values()) > 0 for row in rows.values())
