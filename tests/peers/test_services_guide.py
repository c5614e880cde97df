"""The guide to services works as printed, from an installed wheel. Run with `tools/test peers`."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import contextmanager, suppress

import httpx
import pytest

from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.repo.test_packaging import copy_tree, install, run

pytestmark = pytest.mark.peers

GUIDE = (ROOT / "docs/guides/services.md").read_text()
DJANGO_PROJECT = {
    "settings.py": """
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["127.0.0.1"], "wsgi"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
""",
    # The worker's module is the one that the manual of 0.8.0 showed.
    "jobs.py": """
import django
django.setup()

from django.contrib.auth.models import User
from django.db import close_old_connections

def welcome(user_id: int) -> None:
    close_old_connections()  # as Django does for each request
    print("welcome", User.objects.get(id=user_id).username)
""",
    "views.py": """
from django.contrib.auth.models import User
from django.db import transaction
from django.http import HttpResponse
from ringlog.client import BatchProducer

producer = BatchProducer(value_serializer="json")

@transaction.atomic
def sign_up(request):
    user = User.objects.create(username=request.POST["name"])
    transaction.on_commit(lambda: producer.send_and_wait("users", user.id, timeout=2))
    return HttpResponse()
""",
    "wsgi.py": """
from django.core.wsgi import get_wsgi_application
from django.urls import path
application = get_wsgi_application()
import views
views.producer.send_and_wait("started", 1, timeout=30)  # so that it is connected at the fork
urlpatterns = [path("", views.sign_up)]
""",
}
POOL = """
import multiprocessing, sys
from ringlog.client import BatchProducer

producer = BatchProducer(value_serializer="json")

def task(number):
    producer.send("numbers", number)
    producer.flush()

if __name__ == "__main__":
    producer.send("numbers", 9)
    with multiprocessing.get_context(sys.argv[1]).Pool(2) as pool:
        pool.map(task, range(9))
    producer.close()
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    install(copy_tree(folder / "source"), folder / "site")
    return folder / "site"


class Project:
    """A folder with the guide's files, whose programs use the wheel and the test's broker."""

    def __init__(self, folder, site, address):
        self.folder = folder
        self.variables = {
            "PYTHONPATH": str(site),
            "PYTHONUNBUFFERED": "1",
            "RINGLOG_BOOTSTRAP_SERVERS": address,
            "DJANGO_SETTINGS_MODULE": "settings",
        }
        folder.mkdir()
        for text, name in re.findall(r"```python\n(# (\w+\.py).*?)```", GUIDE, re.DOTALL):
            (folder / name).write_text(text)

    def run(self, line):
        return run(sys.executable, "-m", *shlex.split(line), cwd=self.folder, **self.variables)

    @contextmanager
    def running(self, line):
        words, variables = [sys.executable, "-m", *shlex.split(line)], os.environ | self.variables
        options = {"cwd": self.folder, "env": variables, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(words, **options) as process:
            try:
                yield process
            finally:
                process.terminate()
                process.wait(WAIT_TIMEOUT_S)


@pytest.fixture
def project(tmp_path, site, broker):
    return Project(tmp_path / "project", site, broker.address)


def post(port, path, **options):
    def attempt():
        with suppress(httpx.ConnectError):
            url = f"http://{HOST}:{port}{path}"
            return httpx.post(url, trust_env=False, timeout=WAIT_TIMEOUT_S, **options)

    return until(attempt, "the web server").status_code


def test_its_test_passes(project, site):
    assert "2 passed" in project.run("pytest --basetemp pytest")
    assert str(site) in run(
        sys.executable,
        "-c",
        "import ringlog; print(ringlog)",
        cwd=project.folder,
        **project.variables,
    )


def test_fastapi_and_the_worker_charge_orders_now_and_later(project):
    create, serve, work = re.search(r"```sh\n(.*?)```", GUIDE, re.DOTALL)[1].splitlines()
    project.run(create)
    port = free_port()
    with (
        project.running(f"{serve.removesuffix('&')} --host {HOST} --port {port}"),
        project.running(work) as worker,
    ):
        assert post(port, "/orders", json={"total": "many"}) == 422
        assert post(port, "/orders", json={"total": 12}) == 200
        assert post(port, "/orders?delay_ms=500", json={"total": 30}) == 200
        assert [worker.stdout.readline() for _ in range(2)] == ["charged 12\n", "charged 30\n"]


def test_plain_route(project, broker):
    make_topic(broker.address, "refunds")
    port = free_port()
    with project.running(f"uvicorn refunds:app --host {HOST} --port {port}"):
        assert post(port, "/refunds/7") == 200
    with consumer_of(broker.address) as consumer:
        assert [one.value for one in consumer.replay("refunds")] == [b"7"]


def test_django_sends_under_preloading_gunicorn_and_runs_in_a_worker(project, broker):
    for name, text in DJANGO_PROJECT.items():
        (project.folder / name).write_text(text)
    for topic in ("users", "started"):
        make_topic(broker.address, topic)
    project.run("django migrate")
    port = free_port()
    serve = f"gunicorn --preload --workers 2 --no-control-socket --bind {HOST}:{port} wsgi"
    with project.running(serve):
        assert [post(port, "/", data={"name": name}) for name in ("ann", "bo")] == [200, 200]
    work = "ringlog worker jobs:welcome --topic users --group mail"
    assert project.run(f"{work} --until-end") == "welcome ann\nwelcome bo\n"


@pytest.mark.parametrize("start", ["fork", "forkserver", "spawn"])
def test_pool_stores_each_record_once(project, broker, start):
    make_topic(broker.address, "numbers")
    (project.folder / "pool.py").write_text(POOL)
    project.run(f"pool {start}")
    with consumer_of(broker.address) as consumer:
        assert sorted(int(one.value) for one in consumer.replay("numbers")) == list(range(10))
