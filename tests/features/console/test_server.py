"""Tests of the console's request checks, its error pages and the `ringlog console` command."""

import logging
import re
import signal
import sys

import pytest

from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.console import console_for
from tests.fixtures.processes import running


def test_only_known_host_names_are_served(broker, browser_for):
    with console_for(broker.address, allowed_hosts=["Ops.test"]) as url, browser_for(url) as web:
        for host, status in [
            ("localhost:1", 200),
            ("[::1]:1", 200),
            ("ops.test", 200),
            ("other.test", 400),
            ("localhost.other.test", 400),
            ("[", 400),
        ]:
            assert web.get("/", headers={"Host": host}).status_code == status, host
        assert "default-src 'self'" in web.open("/").headers["content-security-policy"]


def test_a_change_needs_the_token_and_is_logged(browser, admin, caplog):
    caplog.set_level(logging.INFO, "ringlog.console")
    form = browser.open("/topics/orders/delete", confirm="orders")
    for token in ("", "wrong", "é"):
        assert form.submit(csrf_token=token).status == 403
    browser.headers["Sec-Fetch-Site"] = "same-site"
    assert form.submit().status == 403
    assert admin.list_topics() == ["orders"]
    browser.headers["Sec-Fetch-Site"] = "same-origin"
    assert form.submit().status == 200
    assert "127.0.0.1: Deleted topic orders." in caplog.messages


def test_read_only_hides_and_refuses_changes(broker, admin, browser_for):
    with console_for(broker.address, read_only=True) as url, browser_for(url) as web:
        page = web.open("/topics/orders")
        assert (page.links("Delete"), page.links("Send a record")) == ([], [])
        refused = web.open("/topics/orders/delete").submit(confirm="orders")
    assert (refused.status, "read-only" in refused.text) == (403, True)
    assert admin.list_topics() == ["orders"]


def test_a_stopped_broker_gives_a_clear_page_until_it_returns(tmp_path, browser_for):
    with InProcessBroker(tmp_path) as broker:
        address, port = broker.address, broker.endpoint.port
    with console_for(address, timeout_ms=1000) as url, browser_for(url) as web:
        for path in ("/", "/topics/orders", "/dead-letters"):
            page = web.open(path)
            assert page.status == 503
            assert "The cluster is not responding" in page.text
            assert str(port) in page.text
        with InProcessBroker(tmp_path, listen=address):
            web.wait_for("/", "Healthy")


def test_command_explains_what_it_cannot_do(broker, capsys, monkeypatch):
    def error_of(listen, *options):
        assert main(["console", "-b", broker.address, "--listen", listen, *options]) != 0
        return capsys.readouterr().err

    assert "is not HOST:PORT" in error_of("8080")
    assert "--insecure" in error_of("0.0.0.0:0")
    assert "takes no --credentials" in error_of("127.0.0.1:0", "--credentials", "admin.key")
    assert "or neither" in error_of("127.0.0.1:0", "--tls-key", "a")
    assert "--tls-key: " in error_of("127.0.0.1:0", "--tls-key", "a", "--tls-certificate", "b")
    assert "another process is listening" in error_of(broker.address)
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert "pip install 'jinja2>=3.1' 'starlette" in error_of("127.0.0.1:0")


@pytest.mark.cluster
def test_command_serves_until_it_is_interrupted(broker, admin, browser_for):
    with running("console", "--listen", "127.0.0.1:0", "-b", broker.address) as process:
        (url,) = re.findall(r"http://\S+", process.stdout.readline().decode())
        with browser_for(url) as web, web.stream("GET", "/topics/orders/tail/events") as tail:
            assert tail.status_code == 200
            web.open("/new-topic").submit(name="audit", partitions="1")
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 130
        (line,) = process.stderr.read().decode().strip().splitlines()
    assert line.endswith("Created topic audit with 1 partition.")
