"""A console on a real HTTP server, and a small client that follows its links and forms."""

import html
import re

import httpx
import pytest

from ringlog.client import Admin
from tests.fixtures.console import console_for
from tests.fixtures.waiting import until


class Page:
    """A response, with its visible text."""

    def __init__(self, http, response):
        self.http, self.url, self.status = http, response.url, response.status_code
        self.html, self.headers = response.text, response.headers
        self.text = " ".join(html.unescape(re.sub(r"<[^>]*>", " ", self.html)).split())

    def links(self, label):
        found = re.findall(rf'<a [^>]*href="([^"]*)"[^>]*>\s*{re.escape(label)}\s*</a>', self.html)
        return [html.unescape(href) for href in found]

    def follow(self, label, index=0):
        assert self.links(label), f"no link {label!r} in: {self.text}"
        return Page(self.http, self.http.get(self.links(label)[index]))

    def submit(self, **fields):
        """Send the page's form, with its hidden fields."""
        hidden = re.findall(r'<input type="hidden" name="([^"]*)" value="([^"]*)"', self.html)
        data = {name: html.unescape(value) for name, value in hidden} | fields
        return Page(self.http, self.http.post(self.url, data=data))


class Browser(httpx.Client):
    def __init__(self, url, **options):
        super().__init__(
            base_url=url, follow_redirects=True, trust_env=False, timeout=60, **options
        )

    def open(self, path, /, **query):
        return Page(self, self.get(path, params=query or None))

    def wait_for(self, path, text):
        """Open a page until it shows `text`. Lists show the last sample of the cluster."""
        until(lambda: text in self.open(path).text, lambda: (text, self.open(path).text))
        return self.open(path)


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as client:
        client.create_topic("orders", 2)
        yield client


@pytest.fixture
def browser_for():
    return Browser


@pytest.fixture
def browser(broker, admin):
    with console_for(broker.address) as url, Browser(url) as client:
        yield client
