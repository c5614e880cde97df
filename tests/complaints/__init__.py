"""Tests that problems often reported for other brokers do not occur in ringlog."""
