"""Read a broker's metrics listener as Prometheus does."""

import http.client
import re
from contextlib import closing

from prometheus_client.parser import text_string_to_metric_families

from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


def metrics_address(broker):
    return until(lambda: re.search(r"metrics on http://(\S+)/metrics", broker.log()))[1]


def get(address, path, method="GET", headers=None):
    """Return the status and the text of a page."""
    with closing(http.client.HTTPConnection(str(address), timeout=WAIT_TIMEOUT_S)) as connection:
        connection.request(method, path, headers=headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()


class Scrape:
    """One scrape. `scrape("records_in_total", topic="t")` is a value, or None without a series."""

    def __init__(self, address):
        status, text = get(address, "/metrics")
        assert status == 200, text
        self.samples = [one for row in text_string_to_metric_families(text) for one in row.samples]

    def __call__(self, name, **labels):
        wanted = (f"ringlog_{name}", labels)
        return next((one.value for one in self.samples if (one.name, one.labels) == wanted), None)

    def label_values(self, label):
        return {one.labels[label] for one in self.samples if label in one.labels}


def scrape_when(address, name, value, **labels):
    """Return the first scrape in which a series has this value."""
    return until(
        lambda: (scrape := Scrape(address))(name, **labels) == value and scrape,
        lambda: f"{name} is {value}, not {Scrape(address)(name, **labels)}",
    )
