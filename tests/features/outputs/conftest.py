"""The fixtures of the transaction tests."""

from tests.features.transactions.native.conftest import address, pipeline

__all__ = ["address", "pipeline"]
