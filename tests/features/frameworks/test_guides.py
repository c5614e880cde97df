"""The guides to Django and Flask work as printed, on a real PostgreSQL."""

import re
import shlex
import subprocess
import sys
from contextlib import contextmanager

import pytest

from ringlog.client import Admin, BatchProducer
from tests.fixtures.clients import make_topic
from tests.fixtures.paths import ROOT
from tests.fixtures.postgres import django_database, query
from tests.fixtures.processes import environment
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

SETTINGS = """
SECRET_KEY, ROOT_URLCONF, ALLOWED_HOSTS = "test", "mysite.urls", ["testserver"]
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "accounts"]
INSTALLED_APPS += ["ringlog.django"]
LOGGING = {"version": 1}
"""
URLS = """
from django.urls import path
from accounts import views
urlpatterns = [path("sign-up/", views.sign_up)]
"""
SIGN_UP = "from django.test import Client; Client().post('/sign-up/', {'name': %r})"
ASYNC_HANDLER = """
async def welcome_async(user_id: int) -> None:
    print("welcome", (await User.objects.aget(id=user_id)).username)
"""


class Project:
    """A folder with the files of a guide."""

    def __init__(self, folder, page, **variables):
        self.folder = folder
        self.guide = (ROOT / page).read_text()
        self.variables = environment(PYTHONUNBUFFERED="1", **variables)
        for text, name in re.findall(r"```python\n(# ([\w/]+\.py).*?)```", self.guide, re.DOTALL):
            self.write(name, text)
        self.worker = re.search(r"\$ (ringlog worker .*)", self.guide)[1]

    def write(self, name, text):
        (self.folder / name).parent.mkdir(exist_ok=True)
        with (self.folder / name).open("a") as file:
            file.write(text)

    def run(self, line, code=0):
        """Run `python -m LINE`, and return all of its output."""
        with self.running(line) as process:
            assert process.wait(WAIT_TIMEOUT_S) == code, self.output()
        return self.output()

    @contextmanager
    def running(self, line, log="output"):
        with (self.folder / log).open("w") as file:
            process = subprocess.Popen(
                [sys.executable, "-m", *shlex.split(line)],
                cwd=self.folder,
                env=self.variables,
                stdout=file,
                stderr=file,
            )
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def output(self, log="output"):
        return (self.folder / log).read_text()

    def printed_after(self, command):
        """Return the lines that the guide shows as the output of a command."""
        text = self.guide.partition(f"$ {command}\n")[2].partition("```")[0]
        lines = re.sub(r"(?m)^.*\[\d+\] ", "", text).splitlines()  # without times and process ids
        return [line for line in lines if line != "..."]


@pytest.fixture
def mysite(tmp_path, postgres, broker):
    project = Project(
        tmp_path,
        "docs/guides/django.md",
        DJANGO_SETTINGS_MODULE="mysite.settings",
        RINGLOG_BOOTSTRAP_SERVERS=broker.address,
    )
    databases = {"default": django_database(postgres.new_database())}
    project.write("mysite/settings.py", f"{SETTINGS}DATABASES = {databases}\n")
    project.write("mysite/urls.py", URLS)
    project.write("accounts/__init__.py", "")
    project.write("accounts/handlers.py", ASYNC_HANDLER)
    make_topic(broker.address, "users")
    return project


def sign_up(project, name):
    project.run(f"django shell -c {shlex.quote(SIGN_UP % name)}")
    project.run("django ringlog_relay --until-end")


@pytest.mark.parametrize("function", ["welcome", "welcome_async"])
def test_djangos_worker_goes_on_after_a_restart_of_the_database(mysite, postgres, broker, function):
    mysite.run("django migrate")
    sign_up(mysite, "anna")
    with mysite.running(mysite.worker.replace(":welcome", f":{function}"), "worker"):
        until(lambda: "welcome anna" in mysite.output("worker"))
        assert all(line in mysite.output("worker") for line in mysite.printed_after(mysite.worker))
        postgres.stop()
        with BatchProducer(broker.address) as producer:
            producer.send("users", b"1")
        until(lambda: "OperationalError" in mysite.output("worker"))
        postgres.start()
        until(lambda: mysite.output("worker").count("welcome anna") == 2)


def test_child_processes_set_django_up_too(mysite):
    mysite.run("django migrate")
    sign_up(mysite, "anna")
    assert "welcome anna" in mysite.run(f"{mysite.worker} --processes 1 --until-end")


def test_djangos_test_passes_and_leaves_the_shells_cluster_alone(mysite, broker):
    output = mysite.run("django test --noinput")
    assert "welcome anna" in output
    assert "Ran 1 test" in output
    with Admin(broker.address) as admin:
        assert admin.list_groups() == []


def test_mistakes_in_djangos_set_up_name_their_remedy(mysite):
    assert "needs --django" in mysite.run(mysite.worker.replace(" --django", ""), code=2)
    mysite.variables["DJANGO_SETTINGS_MODULE"] = "nowhere"
    assert "No module named 'nowhere'" in mysite.run(mysite.worker, code=2)
    del mysite.variables["DJANGO_SETTINGS_MODULE"]
    assert "needs the variable DJANGO_SETTINGS_MODULE" in mysite.run(mysite.worker, code=2)


def test_flasks_worker_goes_on_after_a_duplicate_and_a_restart(tmp_path, postgres, broker):
    url = postgres.new_database()
    project = Project(
        tmp_path,
        "docs/guides/flask.md",
        DATABASE_URL=url.replace("postgresql", "postgresql+psycopg"),
        RINGLOG_BOOTSTRAP_SERVERS=broker.address,
    )
    make_topic(broker.address, "sign-ups")
    with (
        project.running(f"{project.worker} --retry-backoff 0.1 --reopen-lifespan"),
        BatchProducer(broker.address) as producer,
    ):
        for name in ("anna", "anna", "ben"):
            producer.send("sign-ups", f"{name}@example.com")
        until(lambda: "will become a dead letter" in project.output())
        assert all(line in project.output() for line in project.printed_after(project.worker))
        until(lambda: query(url, "SELECT count(*) FROM subscriber") == [2])
        postgres.stop()
        producer.send("sign-ups", "cora@example.com")
        until(lambda: "OperationalError" in project.output())
        postgres.start()
        until(lambda: query(url, "SELECT count(*) FROM subscriber") == [3])
    assert "AssertionError" not in project.output()
