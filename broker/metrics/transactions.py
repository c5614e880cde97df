"""The metrics of the transactions that this broker coordinates."""

from collections.abc import Iterator

from ringlog.broker.core import BrokerCore
from ringlog.broker.metrics.catalogue import Sample


def transaction_samples(core: BrokerCore) -> Iterator[Sample | None]:
    """Yield the number of unfinished transactions, and the age of the oldest."""
    ages_ms = [one.age_ms for one in core.transactions.unfinished()]
    yield Sample("transactions_unfinished", len(ages_ms))
    yield Sample("transaction_age_seconds", max([0, *ages_ms]) / 1000)
